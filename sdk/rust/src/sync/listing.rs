//! Applies the pages of a round's listing, with as little work on records as their changes allow.
//!
//! Each batch of a listing has a [`Summary`]. A round *seals* the summaries if the records equal its listing, and no
//! other run has changed them meanwhile. It does so by writing `sync:NAME/seal` together with the sync's revision (see
//! `table.rs`), which gives the two the same version. Any later change breaks the seal by writing the revision alone.
//! Neither changes its bytes for that, so the records' change feed gets nothing.
//!
//! While the seal holds, a batch that equals its summary goes straight to the table, which repairs rows that others
//! have changed. A round that finds nothing new thus reads and writes no record of a key, and writes no summary.
//!
//! After any other listing, the round compares the [`Checksum`] of the listed keys with that of the stored rows. If the
//! two are equal, no row is missing. Otherwise the round marks the keys in the summaries, and sweeps the rest.

use std::collections::BTreeSet;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::PagedSync;
use super::table::{Batch, Change, Decision, Entry, Found, Guard, Table, Target, fingerprint, hash, into_targets};
use crate::Failure;

/// A sum of the hashes of keys, which does not depend on their order.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checksum(u64);

impl Checksum {
    /// Every reader of JSON holds a number below this exactly.
    const MODULUS: u64 = 1 << 48;

    pub(super) fn with_key(self, key: &str) -> Self {
        self.plus(Self(hash(&key)))
    }

    fn plus(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0) % Self::MODULUS)
    }
}

/// The record `sync:NAME/page/NUMBER`, which describes one batch of the last listing.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    /// A hash of the batch's keys, versions and rows.
    digest: String,
    pub(super) keys: Vec<String>,
    /// The checksum of those of the keys that have a row.
    checksum: Checksum,
}

/// Consecutive batches that share their steps. Together they are no larger than one batch may be, and they have no key
/// in common. Each keeps its own summary, so the next round can bundle them differently.
pub(super) struct Bundle<T> {
    all: Batch<T>,
    keys: BTreeSet<String>,
    parts: Vec<Part>,
}

/// One batch of a bundle.
struct Part {
    digest: String,
    length: usize,
}

impl<T> Default for Bundle<T> {
    fn default() -> Self {
        Self { all: Batch::default(), keys: BTreeSet::new(), parts: Vec::new() }
    }
}

impl<T> Bundle<T> {
    pub(super) fn can_take(&self, batch: &Batch<T>) -> bool {
        self.all.has_room(batch) && !batch.changes.iter().any(|change| self.keys.contains(&change.key))
    }

    pub(super) fn push(&mut self, batch: Batch<T>) {
        let content = Vec::from_iter(batch.changes.iter().map(|it| (&it.key, it.version, it.digest())));
        self.parts.push(Part { digest: fingerprint(&content), length: content.len() });
        self.keys.extend(batch.changes.iter().map(|change| change.key.clone()));
        self.all.append(batch);
    }
}

/// What a listing passes from one page to the next. By default, it neither relies on the seal nor seals.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Listing {
    batches: u64,
    /// The checksum of the listed keys that have a row.
    pub(super) checksum: Checksum,
    /// Whether all batches have equalled sealed summaries.
    is_unchanged: bool,
    /// Whether every usable copy has won, and no other run has changed the records.
    may_seal: bool,
    /// Whether a copy has disputed an entry, which takes another pass to settle.
    #[serde(default)]
    pub(super) has_disputes: bool,
    /// The version of the revision that the listing has last read or written.
    revision: Option<u64>,
}

impl Listing {
    /// Returns the listing with which a round begins.
    pub(super) fn first() -> Self {
        Self { is_unchanged: true, may_seal: true, ..Self::default() }
    }

    /// Applies those of a bundle's changes that are not out of date, and returns how many the table has accepted.
    pub(super) async fn apply<S: PagedSync>(
        &mut self,
        table: &mut Table<'_, S>,
        Bundle { all: Batch { changes, .. }, parts, .. }: Bundle<S::Row>,
    ) -> Result<u64, Failure> {
        if parts.is_empty() {
            return Ok(0);
        }
        let first = self.batches;
        self.batches += parts.len() as u64;
        let summary_keys = Vec::from_iter((first..self.batches).map(|number| table.summary_key(number)));
        let usable = Vec::from_iter(changes.iter().map(|change| change.row.is_some()));
        let winners = if self.match_sealed(table, &parts, &summary_keys).await? {
            into_targets(changes, &usable)
        } else {
            self.record(table, changes, parts, summary_keys).await?
        };
        let count = winners.len();
        self.may_seal &= count == usable.iter().filter(|is_usable| **is_usable).count();
        let refused = table.write(winners, self.revision).await?;
        Ok((count - refused.len()) as u64)
    }

    /// Ends the listing after its last page. Returns `true` if it equals the sealed one, so that no row is missing.
    pub(super) async fn finish<S: PagedSync>(&mut self, table: &Table<'_, S>) -> Result<bool, Failure> {
        let records = table.ctx.records();
        let found = table.get(vec![table.revision_key().to_owned(), table.seal.clone()]).await?;
        self.note_revision(table, &found);
        if self.is_unchanged && is_sealed(table, &found) && found.value(&table.seal)? == Some(self.batches) {
            return Ok(true);
        }
        // This breaks the seal before a summary goes.
        records.put(table.seal.as_str(), &self.batches).await?;
        let mut after = self.batches.checked_sub(1).map(|last| table.summary_key(last));
        loop {
            let surplus = records.list::<IgnoredAny>(table.summaries.as_str()).after(after).await?;
            table.try_write(surplus.records.into_iter().map(|record| records.delete(record.key)).collect()).await?;
            after = surplus.next;
            if after.is_none() {
                return Ok(false);
            }
        }
    }

    /// Seals the summaries if it may. The caller must have found that the checksums agree.
    pub(super) async fn seal<S: PagedSync>(&self, table: &Table<'_, S>) -> Result<(), Failure> {
        if self.may_seal
            && let Some(revision) = self.revision
        {
            let seal = table.ctx.records().put(table.seal.as_str(), &self.batches);
            table.try_write(vec![table.revise().if_version(revision), seal]).await?;
        }
        Ok(())
    }

    /// Returns whether the batches equal their summaries, and the seal holds.
    async fn match_sealed<S: PagedSync>(
        &mut self,
        table: &Table<'_, S>,
        parts: &[Part],
        summary_keys: &[String],
    ) -> Result<bool, Failure> {
        if !self.is_unchanged {
            return Ok(false);
        }
        let found = table.get([summary_keys, &[table.revision_key().to_owned(), table.seal.clone()]].concat()).await?;
        self.note_revision(table, &found);
        self.is_unchanged = is_sealed(table, &found);
        let mut checksum = self.checksum;
        for (part, key) in parts.iter().zip(summary_keys) {
            match found.value::<Summary>(key)? {
                Some(summary) if summary.digest == part.digest => checksum = checksum.plus(summary.checksum),
                _ => self.is_unchanged = false,
            }
        }
        if self.is_unchanged {
            self.checksum = checksum;
        }
        Ok(self.is_unchanged)
    }

    /// Stores the batches' summaries and those of their changes that are not out of date, and returns those.
    async fn record<S: PagedSync>(
        &mut self,
        table: &Table<'_, S>,
        mut changes: Vec<Change<S::Row>>,
        parts: Vec<Part>,
        summary_keys: Vec<String>,
    ) -> Result<Vec<Target<S::Row>>, Failure> {
        for change in &mut changes {
            change.may_settle = !self.has_disputes;
        }
        let others = [summary_keys.as_slice(), &[table.revision_key().to_owned()]].concat();
        let found = table.read_entries(changes.iter().map(|change| change.key.as_str()), others).await?;
        let revision = self.note_revision(table, &found);
        let Decision { won, mut writes, has_disputes } = table.decide(&changes, &found, Guard::Revision)?;
        self.has_disputes |= has_disputes;

        let mut summaries = Vec::new();
        let mut rest = changes.iter().zip(&won);
        for (Part { digest, length }, summary_key) in parts.into_iter().zip(summary_keys) {
            let mut summary = Summary { digest, keys: Vec::new(), checksum: Checksum::default() };
            for (Change { key, .. }, has_won) in rest.by_ref().take(length) {
                if *has_won || found.value::<Entry>(&table.seen_key(key))?.is_some_and(|seen| seen.has_row()) {
                    summary.checksum = summary.checksum.with_key(key);
                }
                summary.keys.push(key.clone());
            }
            self.checksum = self.checksum.plus(summary.checksum);
            if found.value::<Summary>(&summary_key)?.as_ref() != Some(&summary) {
                summaries.push((summary_key, summary));
            }
        }
        let records = table.ctx.records();
        let put_summaries = || summaries.iter().map(|(key, summary)| records.put(key.as_str(), summary));
        writes.extend(put_summaries());
        if !writes.is_empty() {
            writes.push(table.revise().if_version(revision));
            self.revision = table.try_write(writes).await?;
        }
        if self.revision.is_some() {
            return Ok(into_targets(changes, &won));
        }

        // Another run has got in between. Conditions on single keys succeed even if such runs keep coming.
        self.may_seal = false;
        let recorded = table.record(changes).await?;
        records.write(put_summaries().chain([table.revise()])).await?;
        Ok(recorded)
    }

    fn note_revision<S: PagedSync>(&mut self, table: &Table<'_, S>, found: &Found) -> u64 {
        let version = found.version(table.revision_key());
        self.may_seal &= self.revision.replace(version).is_none_or(|known| known == version);
        version
    }
}

fn is_sealed<S: PagedSync>(table: &Table<'_, S>, found: &Found) -> bool {
    let version = found.version(&table.seal);
    version != 0 && version == found.version(table.revision_key())
}
