//! Applies the changes of a sync to its records, and then to the application's table.
//!
//! Webhooks and *rounds* (full listings of the provider's data) change the same keys concurrently. The host's key-value
//! *records* have conditional writes, so they decide which change is the newest, and the table then follows. Each key
//! has up to four records, of which the last three are its *entries*:
//!
//! - `NAME/KEY` has the row.
//! - `sync:NAME/seen/KEY` has the version, time and digest of a row that exists.
//! - `sync:NAME/gone/KEY` has the version and time of a deletion.
//! - `sync:NAME/past/KEY` has those of a deletion that rounds no longer revisit. It stays, because a webhook can be
//!   arbitrarily late. It counts only for webhooks, and only while the key has no other entry.
//!
//! A round does not write the entry of a key that it finds unchanged. Instead, `sync:NAME/seen` has the start of the
//! last complete round, which has confirmed every row.
//!
//! Every change also writes the sync's *revision*, a record whose version shows in one read whether any key has changed.
//! It is `sync:NAME/seen/`, the entry of the empty key, which no row can have. An SDK that does not keep it up to date
//! therefore sweeps it away in its first round, and nothing relies on it afterwards.
//!
//! The host recognizes a sync's statements by the steps on entries around them (`host/wasm/src/syncs.rs`).
//!
//! `sync.rs` calls this for webhooks, and `listing.rs` for the pages of a round.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{PagedSync, SkippedRecord};
use crate::decode::read_json;
use crate::encode::write_json;
use crate::{Context, Failure, Record, StepErrorKind, WriteRecords, log};

/// A change writes three records, and the host accepts at most 1,000 in one atomic write.
pub(super) const BATCH_KEYS_MAX: usize = 250;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The keys of a batch must fit in one record, even if JSON takes six bytes for each of theirs.
const BATCH_KEY_BYTES_MAX: usize = 40_000;
/// The host's limits for a record.
const KEY_BYTES_MAX: usize = 512;
const VALUE_BYTES_MAX: usize = 256 << 10;
/// A row must be readable again, and leave room for what surrounds it within the 127 levels that the host parses.
const ROW_LEVELS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 64;
/// How often one key is tried while other runs keep changing it. Each time, one of those has succeeded.
const ATTEMPTS_MAX: usize = 100;
/// How long the provider's listing may lag behind its webhooks. If it has only a lower version after that, the
/// provider itself has gone back to that version, so the listing wins.
const LISTING_LAG_MS_MAX: i64 = 15 * 60_000;
/// The SQLSTATE of a call whose parameters are not those of its statement. No record is to blame for that.
const WRONG_PARAMETERS: &str = "07001";
const REPORTED_CHARACTERS_MAX: usize = 300;

/// What is known about a key. It has such a record under `seen` while it exists, and under `gone` after its deletion.
///
/// Its `version` is the provider's. The `version` of the `Record` around it is the host's, for conditional writes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(default, deserialize_with = "read_version", skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    /// When the webhook arrived, or the round began.
    pub(super) at: i64,
    /// A hash of the row of a key that exists. It shows whether the row has changed, without reading the row.
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
    /// Set in a `seen` entry when a round lists a lower version. That may be a stale duplicate, so the round lists
    /// again. The stored version clears this if it is listed too. Otherwise the lower one wins in the next pass.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    disputed: bool,
    /// Set in a `gone` entry once a round has deleted the row from the table, and has counted that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) done: bool,
}

/// The TypeScript SDK also stores fractions and larger numbers. Those count as unknown.
fn read_version<'de, D: Deserializer<'de>>(input: D) -> Result<Option<i64>, D::Error> {
    Ok(Value::deserialize(input)?.as_i64())
}

impl Entry {
    /// Returns an entry that has only a time.
    pub(super) fn at(at: i64) -> Self {
        Self { at, ..Self::default() }
    }

    /// Returns `false` for the entry that an earlier SDK gave a key that was only listed with unusable rows.
    pub(super) fn has_row(&self) -> bool {
        self.digest.is_some()
    }
}

/// A round finds a key `Listed` or `Missing`. The other two come from webhooks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Listed,
    Missing,
    Edited,
    Deleted,
}

/// What a webhook or a round has learned about one key.
pub(super) struct Change<T> {
    pub(super) key: String,
    pub(super) kind: Kind,
    pub(super) version: Option<i64>,
    pub(super) at: i64,
    /// `None` for a deletion, and for a listed record whose row is unusable.
    pub(super) row: Option<Row<T>>,
    /// Whether a listed copy wins against a `disputed` entry. It must not in the pass that has raised the dispute.
    pub(super) may_settle: bool,
}

pub(super) struct Row<T> {
    value: T,
    digest: String,
    /// The size of its JSON, or 0 if it has been read back from its record.
    bytes: usize,
}

/// What the table should have for a key. Without a row, that is nothing.
pub(super) struct Target<T> {
    pub(super) key: String,
    pub(super) row: Option<Row<T>>,
}

/// Changes of distinct keys that fit in one write of records.
pub(super) struct Batch<T> {
    pub(super) changes: Vec<Change<T>>,
    row_bytes: usize,
    key_bytes: usize,
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self { changes: Vec::new(), row_bytes: 0, key_bytes: 0 }
    }
}

impl<T> Batch<T> {
    fn of(change: Change<T>) -> Self {
        let row_bytes = change.row.as_ref().map_or(0, |row| row.bytes);
        Self { row_bytes, key_bytes: change.key.len(), changes: vec![change] }
    }

    pub(super) fn has_room(&self, other: &Self) -> bool {
        self.changes.len() + other.changes.len() <= BATCH_KEYS_MAX
            && self.row_bytes + other.row_bytes <= BATCH_BYTES_MAX
            && self.key_bytes + other.key_bytes <= BATCH_KEY_BYTES_MAX
    }

    pub(super) fn append(&mut self, other: Self) {
        self.changes.extend(other.changes);
        self.row_bytes += other.row_bytes;
        self.key_bytes += other.key_bytes;
    }
}

/// What a write of changes is conditional on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Guard {
    /// The entries of each key.
    Entries,
    /// The revision of the whole sync.
    Revision,
}

/// What becomes of a batch of changes.
pub(super) struct Decision<'a> {
    /// For each change, whether the table must follow it.
    pub(super) won: Vec<bool>,
    pub(super) writes: Vec<WriteRecords<'a>>,
    /// Whether one of the writes sets [`Entry::disputed`].
    pub(super) has_disputes: bool,
}

/// Records of any kind that one step has read, by key.
pub(super) struct Found(BTreeMap<String, Record<Box<RawValue>>>);

impl Found {
    /// Returns 0 if the record does not exist, which is also what that means in the condition of a write.
    pub(super) fn version(&self, key: &str) -> u64 {
        self.0.get(key).map_or(0, |record| record.version)
    }

    pub(super) fn value<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, Failure> {
        self.0.get(key).map(|record| read_json("a record of the sync", record.value.get().as_bytes())).transpose()
    }
}

/// Applies changes for one run, and collects the records that it has had to skip.
pub(super) struct Table<'a, S> {
    pub(super) ctx: &'a Context,
    pub(super) definition: &'a S,
    /// The prefixes of the rows, and of the three kinds of entries.
    pub(super) rows: String,
    pub(super) seen: String,
    pub(super) gone: String,
    past: String,
    /// The key of the record with the start of the last complete round.
    pub(super) confirmed: String,
    /// The prefix of the marks of `round.rs`. It shares the seal's name, because hosts know a sync's records by name.
    pub(super) marks: String,
    /// The key of the seal and the prefix of the summaries, which `listing.rs` explains.
    pub(super) seal: String,
    pub(super) summaries: String,
    pub(super) skipped: Vec<SkippedRecord>,
}

impl<'a, S: PagedSync> Table<'a, S> {
    pub(super) fn new(ctx: &'a Context, definition: &'a S) -> Result<Self, Failure> {
        let name = definition.name();
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
        if !is_plain || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(Failure::reject("the name of a sync must have 1 to 64 letters, digits, `_` and `-`"));
        }
        let [seen, gone, past, confirmed, marks, seal, summaries] =
            ["seen/", "gone/", "past/", "seen", "seal/", "seal", "page/"].map(|kind| format!("sync:{name}/{kind}"));
        let rows = format!("{name}/");
        Ok(Self { ctx, definition, rows, seen, gone, past, confirmed, marks, seal, summaries, skipped: Vec::new() })
    }

    /// Returns the key, or reports why it is unusable.
    pub(super) fn check_key(&mut self, key: Option<String>) -> Option<String> {
        let reason = match key.as_deref() {
            None => "it has no key",
            Some(text) if text.is_empty() || text.contains('\0') => "its key is empty or has U+0000",
            Some(text) if self.seen.len() + text.len() > KEY_BYTES_MAX => "its key is too long",
            Some(_) => return key,
        };
        self.skip(key.as_deref(), reason);
        None
    }

    /// Turns a record of the provider into a change, and reports what is unusable about it.
    pub(super) fn read(&mut self, record: S::Record, kind: Kind, at: i64) -> Option<Change<S::Row>> {
        let key = self.check_key(self.definition.key(&record))?;
        let version = self.definition.version(&record);
        match self.definition.row(record).and_then(measure) {
            Ok(row) => Some(Change { row: Some(row), ..Change::new(key, kind, version, at) }),
            Err(failure) => {
                self.skip(Some(&key), &failure.to_string());
                // A listed key must still be marked, or the round would delete its stored row.
                (kind == Kind::Listed).then(|| Change::new(key, kind, version, at))
            }
        }
    }

    /// Stores those of the changes that are not out of date in the records, and returns them.
    pub(super) async fn record(&self, changes: Vec<Change<S::Row>>) -> Result<Vec<Target<S::Row>>, Failure> {
        let mut targets = Vec::new();
        // A stack of the batches that are left, each with the number of its next attempt.
        let mut pending = vec![(changes, 1)];
        while let Some((mut changes, attempt)) = pending.pop() {
            if let Some(won) = self.try_record(&changes).await? {
                targets.extend(into_targets(changes, &won));
            } else if changes.len() > 1 {
                // Split the batch, so that a key that changes all the time does not hold up the others.
                let second = changes.split_off(changes.len() / 2);
                pending.extend([(second, 1), (changes, 1)]);
            } else if attempt < ATTEMPTS_MAX {
                pending.push((changes, attempt + 1));
            } else {
                return Err(Failure::Reject(format!(
                    "other runs have changed a record of the sync {ATTEMPTS_MAX} times while this one tried to"
                )));
            }
        }
        Ok(targets)
    }

    /// Returns which changes are stored, or `None` if another run has changed one of the entries meanwhile.
    async fn try_record(&self, changes: &[Change<S::Row>]) -> Result<Option<Vec<bool>>, Failure> {
        let of_webhooks = changes.iter().filter(|change| matches!(change.kind, Kind::Edited | Kind::Deleted));
        let others = Vec::from_iter(of_webhooks.flat_map(|it| [self.past_key(&it.key), self.confirmed.clone()]));
        let found = self.read_entries(changes.iter().map(|change| change.key.as_str()), others).await?;
        let Decision { won, mut writes, .. } = self.decide(changes, &found, Guard::Entries)?;
        if !writes.is_empty() {
            writes.push(self.revise());
        }
        Ok(self.try_write(writes).await?.and(Some(won)))
    }

    /// Returns for each change whether it is newer than its entries, and the writes that store those that are.
    pub(super) fn decide(
        &self,
        changes: &[Change<S::Row>],
        found: &Found,
        guard: Guard,
    ) -> Result<Decision<'a>, Failure> {
        let records = self.ctx.records();
        let confirmed_at = found.value::<Entry>(&self.confirmed)?.map_or(0, |round| round.at);
        let mut has_disputes = false;
        let mut won = Vec::new();
        let mut writes = Vec::new();
        for change in changes {
            let [row_key, seen_key, gone_key] = self.record_keys(&change.key);
            let [seen_version, gone_version] = [&seen_key, &gone_key].map(|key| found.version(key));
            let seen: Option<Entry> = found.value(&seen_key)?;
            let mut gone: Option<Entry> = found.value(&gone_key)?;
            if seen.is_none() && gone.is_none() {
                gone = found.value(&self.past_key(&change.key))?;
            }
            if gone.is_none() && seen.as_ref().is_some_and(|seen| change.repeats(seen)) {
                // The run that recorded this copy may have failed before it reached the table.
                won.push(true);
                continue;
            }
            let wins = change.wins(seen.as_ref(), gone.as_ref(), confirmed_at);
            won.push(wins);
            let entry = match &change.row {
                _ if !wins => {
                    let Some(seen) = seen.filter(|seen| change.disputes(seen)) else { continue };
                    has_disputes = true;
                    Entry { disputed: true, ..seen }
                }
                Some(row) => {
                    writes.push(records.put(row_key, &row.value));
                    Entry { version: change.version, digest: Some(row.digest.clone()), ..Entry::at(change.at) }
                }
                None => {
                    writes.extend([
                        records.delete(row_key),
                        records.delete(seen_key).if_version(seen_version),
                        records.put(gone_key, &change.deletion(gone.as_ref())).if_version(gone_version),
                    ]);
                    continue;
                }
            };
            writes.push(records.put(seen_key, &entry).if_version(seen_version));
            if gone_version != 0 || guard == Guard::Entries {
                writes.push(records.delete(gone_key).if_version(gone_version));
            }
        }
        Ok(Decision { won, writes, has_disputes })
    }

    /// Returns the write of the revision.
    pub(super) fn revise(&self) -> WriteRecords<'a> {
        self.ctx.records().put(self.revision_key(), &Entry::default())
    }

    /// Writes records and returns their version, or `None` if one of them has another version than required.
    pub(super) async fn try_write(&self, writes: Vec<WriteRecords<'a>>) -> Result<Option<u64>, Failure> {
        if writes.is_empty() {
            return Ok(Some(0));
        }
        match self.ctx.records().write(writes).await {
            Ok(version) => Ok(Some(version)),
            Err(failure) if failure.is_conflict() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Saves and deletes rows until they agree with the records, and returns the keys that the table has refused.
    ///
    /// `revision` is a version of the revision at which the targets were current. While it stays, no entry is read.
    pub(super) async fn write(
        &mut self,
        mut targets: Vec<Target<S::Row>>,
        revision: Option<u64>,
    ) -> Result<BTreeSet<String>, Failure> {
        let mut refusals = BTreeMap::new();
        for _ in 0..ATTEMPTS_MAX {
            if targets.is_empty() {
                break;
            }
            for target in &targets {
                refusals.remove(&target.key);
            }
            let (saves, deletions): (Vec<_>, Vec<_>) = targets.iter().partition(|target| target.row.is_some());
            self.send(&deletions, &mut refusals).await?;
            self.send(&saves, &mut refusals).await?;
            // Another run may have recorded a change and written its row meanwhile, which this one has just overwritten.
            targets = if self.is_at(revision).await? { Vec::new() } else { self.find_overtaken(&targets).await? };
        }
        for target in targets {
            refusals.insert(target.key, "it changes faster than it can be saved".to_owned());
        }
        for (key, reason) in &refusals {
            self.skip(Some(key), reason);
        }
        Ok(refusals.into_keys().collect())
    }

    /// Returns whether the revision exists, and has this version.
    async fn is_at(&self, revision: Option<u64>) -> Result<bool, Failure> {
        let Some(version @ 1..) = revision else { return Ok(false) };
        let stored = self.ctx.records().get::<IgnoredAny>(self.revision_key()).await?;
        Ok(stored.is_some_and(|stored| stored.version == version))
    }

    /// Sends either saves or deletions. A refused call has changed nothing, so its halves are tried on their own.
    async fn send(&self, targets: &[&Target<S::Row>], refusals: &mut BTreeMap<String, String>) -> Result<(), Failure> {
        let mut pending = vec![targets];
        while let Some(part) = pending.pop() {
            let Some(first) = part.first() else { continue };
            let result = if first.row.is_some() {
                let rows = Vec::from_iter(part.iter().filter_map(|target| target.row.as_ref()).map(|row| &row.value));
                self.definition.save(self.ctx, &rows).await
            } else {
                let keys = Vec::from_iter(part.iter().map(|target| target.key.as_str()));
                self.definition.delete(self.ctx, &keys).await
            };
            let Err(failure) = result else { continue };
            if !is_refusal(&failure) {
                return Err(failure);
            }
            if part.len() == 1 {
                refusals.insert(first.key.clone(), failure.to_string());
            } else {
                let (left, right) = part.split_at(part.len() / 2);
                pending.extend([right, left]);
            }
        }
        Ok(())
    }

    /// Returns the current targets of the keys whose records no longer agree with `written`.
    async fn find_overtaken(&self, written: &[Target<S::Row>]) -> Result<Vec<Target<S::Row>>, Failure> {
        let entries = self.read_entries(written.iter().map(|target| target.key.as_str()), Vec::new()).await?;
        let mut targets = Vec::new();
        for Target { key, row } in written {
            let [_, seen_key, gone_key] = self.record_keys(key);
            let may_differ = match entries.value::<Entry>(&seen_key)? {
                Some(seen) => seen.has_row() && seen.digest.as_ref() != row.as_ref().map(|row| &row.digest),
                None => row.is_some(),
            };
            if entries.version(&gone_key) != 0 {
                if row.is_some() {
                    targets.push(Target { key: key.clone(), row: None });
                }
            } else if may_differ {
                // One at a time, because several rows can exceed the size of a response.
                targets.extend(self.read_target(key).await?);
            }
        }
        Ok(targets)
    }

    async fn read_target(&self, key: &str) -> Result<Option<Target<S::Row>>, Failure> {
        let [row_key, seen_key, _] = self.record_keys(key);
        let found = self.get(self.record_keys(key).into()).await?;
        let (Some(value), Some(entry)) = (found.value(&row_key)?, found.value::<Entry>(&seen_key)?) else {
            // Without any record, the key has been cleared. An earlier SDK may have left a row without an entry.
            return Ok((found.version(&row_key) == 0).then(|| Target { key: key.to_owned(), row: None }));
        };
        let row = Row { value, digest: entry.digest.unwrap_or_default(), bytes: 0 };
        Ok(Some(Target { key: key.to_owned(), row: Some(row) }))
    }

    /// Reads the records `others`, and the `seen` and `gone` entries of `keys`.
    pub(super) async fn read_entries(
        &self,
        keys: impl Iterator<Item = &str>,
        mut others: Vec<String>,
    ) -> Result<Found, Failure> {
        others.extend(keys.flat_map(|key| [self.seen_key(key), format!("{}{key}", self.gone)]));
        self.get(others).await
    }

    pub(super) async fn get(&self, keys: Vec<String>) -> Result<Found, Failure> {
        let found = if keys.is_empty() { Vec::new() } else { self.ctx.records().get_many(keys).await? };
        Ok(Found(found.into_iter().map(|record| (record.key.clone(), record)).collect()))
    }

    pub(super) fn revision_key(&self) -> &str {
        &self.seen
    }

    /// The number is padded, so that the keys are in order.
    pub(super) fn summary_key(&self, number: u64) -> String {
        format!("{}{number:09}", self.summaries)
    }

    pub(super) fn seen_key(&self, key: &str) -> String {
        format!("{}{key}", self.seen)
    }

    pub(super) fn mark_key(&self, key: &str) -> String {
        format!("{}{key}", self.marks)
    }

    pub(super) fn past_key(&self, key: &str) -> String {
        format!("{}{key}", self.past)
    }

    pub(super) fn record_keys(&self, key: &str) -> [String; 3] {
        [&self.rows, &self.seen, &self.gone].map(|prefix| format!("{prefix}{key}"))
    }

    fn skip(&mut self, key: Option<&str>, reason: &str) {
        let key = key.map(shorten);
        let reason = shorten(reason);
        let subject = key.as_ref().map_or_else(|| "a record".to_owned(), |key| format!("{key:?}"));
        log::warn(format!("the sync `{}` has skipped {subject}: {reason}", self.definition.name()));
        self.skipped.push(SkippedRecord { key, reason });
    }
}

impl<T> Change<T> {
    /// Returns a change without a row.
    pub(super) fn new(key: String, kind: Kind, version: Option<i64>, at: i64) -> Self {
        Self { key, kind, version, at, row: None, may_settle: false }
    }

    /// Decides whether this is newer than what is known about its key. The last complete round began at `confirmed_at`.
    fn wins(&self, seen: Option<&Entry>, gone: Option<&Entry>, confirmed_at: i64) -> bool {
        // A listed record whose row is unusable must not replace the stored row.
        if self.kind == Kind::Listed && self.row.is_none() {
            return false;
        }
        let Some(known) = seen.or(gone) else { return true };
        let order = compare(self.version, known.version);
        match self.kind {
            Kind::Missing => gone.is_none() && self.at >= known.at,
            Kind::Deleted => order.is_ge(),
            // At equal versions, a deletion stands, and otherwise the later change wins.
            Kind::Edited => order.is_gt() || (order.is_eq() && gone.is_none() && self.at >= known.at.max(confirmed_at)),
            Kind::Listed if order.is_gt() => true,
            // Versions cannot decide here, so a round wins if it began after the stored change. If it began earlier,
            // its pages may come from a snapshot that predates that change.
            Kind::Listed if order.is_eq() || gone.is_some() => self.at >= known.at,
            Kind::Listed => known.disputed && self.may_settle,
        }
    }

    pub(super) fn digest(&self) -> Option<&str> {
        self.row.as_ref().map(|row| row.digest.as_str())
    }

    fn is_listed_row(&self) -> bool {
        self.kind == Kind::Listed && self.row.is_some()
    }

    /// Returns whether a round lists the stored copy, whose entry can then stay as it is.
    fn repeats(&self, seen: &Entry) -> bool {
        self.is_listed_row()
            && !seen.disputed
            && seen.version == self.version
            && seen.digest.as_deref() == self.digest()
    }

    /// Returns whether a round lists a lower version, although it has had time to catch up with the stored one.
    fn disputes(&self, seen: &Entry) -> bool {
        self.is_listed_row() && compare(self.version, seen.version).is_lt() && self.at - LISTING_LAG_MS_MAX >= seen.at
    }

    /// Returns the entry of this deletion, which must not weaken an `earlier` one. A deletion without a version blocks
    /// every later webhook, so it stays without one.
    fn deletion(&self, earlier: Option<&Entry>) -> Entry {
        match earlier {
            Some(gone) => Entry { version: gone.version.and(self.version), ..Entry::at(self.at.max(gone.at)) },
            None => Entry { version: self.version, ..Entry::at(self.at) },
        }
    }
}

/// Returns the targets of the changes that have `won`.
pub(super) fn into_targets<T>(changes: Vec<Change<T>>, won: &[bool]) -> Vec<Target<T>> {
    let winners = changes.into_iter().zip(won).filter(|(_, has_won)| **has_won);
    winners.map(|(Change { key, row, .. }, _)| Target { key, row }).collect()
}

/// An unknown version is neither older nor newer than any other.
fn compare(left: Option<i64>, right: Option<i64>) -> Ordering {
    left.zip(right).map_or(Ordering::Equal, |(left, right)| left.cmp(&right))
}

/// Adds the digest and the size of its JSON to a row, or fails if the row is too large or too deeply nested.
fn measure<T: Serialize>(value: T) -> Result<Row<T>, Failure> {
    let json = write_json(&value)?;
    if json.len() > VALUE_BYTES_MAX {
        return Err(Failure::Reject(format!("its row exceeds {VALUE_BYTES_MAX} bytes")));
    }
    if count_levels(&json) > ROW_LEVELS_MAX {
        return Err(Failure::Reject(format!("its row is nested more than {ROW_LEVELS_MAX} levels deep")));
    }
    Ok(Row { value, digest: fingerprint(&json), bytes: json.len() })
}

/// Returns how deeply the arrays and objects of valid JSON are nested.
fn count_levels(json: &str) -> usize {
    let mut level = 0_usize;
    let mut deepest = 0;
    let mut is_in_string = false;
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => {
                bytes.next();
            }
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' if !is_in_string => {
                level += 1;
                deepest = deepest.max(level);
            }
            b']' | b'}' if !is_in_string => level = level.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

/// The hash may change with the compiler. The next round then writes every record once.
pub(super) fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

pub(super) fn fingerprint(value: &impl Hash) -> String {
    format!("{:016x}", hash(value))
}

/// Keeps the newest change of each key, and groups those into batches that fit in one write of records. They stay in
/// the provider's order.
///
/// Only a page of a round can have a key twice, since a webhook brings a single change. A change without a row is then
/// never a deletion, but a listed record whose row is unusable, so any usable copy is preferred whatever its version.
pub(super) fn into_batches<T>(changes: Vec<Change<T>>) -> Vec<Batch<T>> {
    let mut newest: Vec<Change<T>> = Vec::new();
    let mut indexes: BTreeMap<String, usize> = BTreeMap::new();
    for change in changes {
        let index = *indexes.entry(change.key.clone()).or_insert(newest.len());
        let Some(other) = newest.get_mut(index) else {
            newest.push(change);
            continue;
        };
        if other.row.is_none() || (change.row.is_some() && compare(change.version, other.version).is_ge()) {
            *other = change;
        }
    }
    let mut batches: Vec<Batch<T>> = Vec::new();
    for single in newest.into_iter().map(Batch::of) {
        match batches.last_mut() {
            Some(last) if last.has_room(&single) => last.append(single),
            _ => batches.push(single),
        }
    }
    batches
}

/// Returns whether the destination has refused a call because of one of its rows.
///
/// The status 409 means a violated constraint, and 422 an invalid value.
fn is_refusal(failure: &Failure) -> bool {
    // The destination may be an API, whose errors need not be JSON.
    let body = failure.response().and_then(|response| response.json::<Value>().ok()).unwrap_or_default();
    matches!(failure, Failure::Step { kind: StepErrorKind::Status(409 | 422), .. }) && body["code"] != WRONG_PARAMETERS
}

fn shorten(text: &str) -> String {
    text.chars().take(REPORTED_CHARACTERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::measure;

    #[test]
    fn row_that_is_nested_too_deeply_is_unusable() {
        let nest = |levels: usize| (0..levels).fold(json!("\"[{\\"), |inner, _| Value::Array(vec![inner]));
        assert!(measure(nest(100)).is_ok());
        assert!(measure(vec![nest(99), nest(99)]).is_ok());
        let reason = measure(vec![nest(0), nest(100)]).err().map(|failure| failure.to_string()).unwrap_or_default();
        assert!(reason.contains("its row is nested more than 100 levels deep"), "{reason}");
    }
}
