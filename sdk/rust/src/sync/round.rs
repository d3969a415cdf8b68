//! The rounds of a sync. A *round* saves everything that a provider lists, and deletes the rows of everything else.
//!
//! `Syncer::round` calls [`run`]. Each execution of the flow deals with a few pages, and passes its [`Position`] to
//! the next with `continue_as`. A *pass* is one listing of all pages.
//!
//! After its first pass, a round usually knows that no row has been deleted (see `listing.rs`). Otherwise it finds out
//! which by mark and sweep. It writes a *mark* for each listed key, a record in the host's key-value store, and has the
//! host delete the marks of earlier rounds. A row without one is *missing*, unless its webhook arrived after the round
//! began. Pages can shift while they are read, so missing rows are deleted only once another pass has found none of
//! them.

use std::collections::BTreeSet;
use std::mem;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::listing::{Bundle, Checksum, Listing, Summary};
use super::table::{BATCH_KEYS_MAX, Change, Entry, Kind, Table, Target, fingerprint, into_batches};
use super::{PagedSync, SyncPage, SyncProgress, SyncReport};
use crate::encode::write_json;
use crate::records::is_mass_deletion;
use crate::{Context, Failure, Record, RecordPage, Round, clock, log};

/// How often a round lists everything in search of the records that it has missed.
const PASSES_MAX: u32 = 4;
/// This many pages of a pass get an execution each, so that a new connection shows its rows and progress at once.
const SINGLE_PAGES: u64 = 10;
/// Afterwards, an execution lists further pages until it reaches one of these, which are far below a run's limits.
const EXECUTION_PAGES_MAX: usize = 20;
const EXECUTION_JOURNAL_BYTES_MAX: usize = 1 << 20;
const EXECUTION_MS_MAX: i64 = 5_000;
/// How many pages in a row may repeat the cursor or the keys of the one before.
const REPEATED_PAGES_MAX: u32 = 10;
/// A provider that filters after paging can have many empty pages in a row.
const EMPTY_PAGES_MAX: u32 = 1_000;
/// For how long rounds revisit a deletion. After that, only webhooks look it up.
const DELETION_LIFETIME_MS: i64 = 7 * 86_400_000;
/// How many rows one execution compares, and how many summaries it marks.
const COMPARED_ROWS_MAX: usize = 1_000;
const MARKED_SUMMARIES_MAX: usize = 10;
const REPORTED_RECORDS_MAX: usize = 100;
/// If this many records are skipped and none is saved, the round fails, because the pack is probably at fault.
const SUSPECT_SKIPS_MIN: u64 = 10;

/// The input of the flow, to which a round adds its position.
#[derive(Serialize, Deserialize)]
struct Input<C> {
    sync: Option<Position<C>>,
    /// The author's own input.
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// The state of a round, which each execution passes to the next.
#[derive(Serialize, Deserialize)]
struct Position<C> {
    /// The host's number for the round. Its sweep spares the records that have been written since it began.
    round: Round,
    /// `false` if an SDK without marks began the round. That round starts again, or all its rows would be missing.
    #[serde(default)]
    uses_marks: bool,
    /// When the round began, in milliseconds since the Unix epoch. All of its changes get this time.
    at: i64,
    phase: Phase,
    cursor: Option<C>,
    /// The last key that a phase after [`Phase::List`] has dealt with.
    after: Option<String>,
    pass: Pass,
    passes: u32,
    /// How many rows were missing after the previous pass, if that pass listed as many records as it should.
    missing: Option<u64>,
    /// Whether a record has been listed without a key. Any missing row may then be its own.
    #[serde(default)]
    has_keyless: bool,
    report: SyncReport,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Phase {
    /// Saves the provider's pages.
    List,
    /// Compares the listed keys with those of the rows.
    Compare,
    /// Marks the listed keys, and removes the marks of earlier rounds.
    Sweep,
    /// Counts the missing rows.
    Count,
    /// Records that the missing rows are gone.
    Mark,
    /// Deletes all rows that are gone.
    Delete,
    End,
}

/// One listing of all pages.
#[derive(Default, Serialize, Deserialize)]
struct Pass {
    pages: u64,
    /// The number of records, with duplicates.
    listed: u64,
    total: Option<u64>,
    /// The fingerprint of the previous page's keys.
    keys: Option<String>,
    /// How many pages in a row have repeated the cursor or the keys of the one before.
    stalled: u32,
    /// The fingerprint of an earlier cursor. If that cursor comes up again, the pages form a cycle.
    landmark: Option<String>,
    /// How many of the stored rows the round has seen.
    found: u64,
    /// How many are missing.
    missing: u64,
    #[serde(default)]
    listing: Listing,
    /// The checksum of the stored rows that have been compared.
    #[serde(default)]
    compared: Checksum,
}

pub(super) async fn run<S: PagedSync>(mut table: Table<'_, S>) -> Result<(), Failure> {
    let ctx = table.ctx;
    let Some(flow) = ctx.flow() else {
        return Err(Failure::reject("a round needs one of the pack's `flows`: use `ctx.continue_as`"));
    };
    let input: Option<Input<S::Cursor>> = if ctx.event().body.is_empty() { None } else { ctx.event().json()? };
    let Input { sync, rest } = input.unwrap_or_else(|| Input { sync: None, rest: Map::new() });
    let mut position = match sync {
        Some(position) if position.uses_marks => position,
        _ => Position::begin(ctx).await?,
    };
    let confirmed = rest.get("confirm_deletions").and_then(Value::as_u64).unwrap_or(0);
    match position.phase {
        Phase::List => position.list(&mut table).await?,
        Phase::Compare => position.compare(&table).await?,
        Phase::Sweep => position.sweep(&table).await?,
        Phase::Count => position.count(&table, confirmed).await?,
        Phase::Mark => position.mark(&table).await?,
        Phase::Delete | Phase::End => position.delete(&mut table).await?,
    }
    position.report.skipped += table.skipped.len() as u64;
    position.report.reasons.append(&mut table.skipped);
    position.report.reasons.truncate(REPORTED_RECORDS_MAX);
    ctx.progress(&SyncProgress {
        pass: position.passes,
        pages: position.pass.pages,
        records: position.pass.listed,
        skipped: position.report.skipped,
        total: position.pass.total,
    })?;
    if position.phase == Phase::End {
        return end(ctx, &position.report);
    }
    ctx.continue_as(flow, &Input { sync: Some(position), rest })
}

fn end(ctx: &Context, report: &SyncReport) -> Result<(), Failure> {
    let SyncReport { saved, deleted, skipped, complete, unconfirmed, .. } = *report;
    if saved + deleted == 0 && skipped >= SUSPECT_SKIPS_MIN {
        let reason = report.reasons.first().map_or("", |first| first.reason.as_str());
        return Err(Failure::Reject(format!(
            "the round has skipped all of its {skipped} records, the first because: {reason}"
        )));
    }
    let suffix = match unconfirmed {
        Some(rows) => format!(", {rows} deletions need confirmation"),
        None if complete => String::new(),
        None => ", incomplete".to_owned(),
    };
    ctx.note(format!("saved {saved}, deleted {deleted}, skipped {skipped}{suffix}"));
    ctx.set_result(report)
}

impl<C: Serialize> Position<C> {
    async fn begin(ctx: &Context) -> Result<Self, Failure> {
        Ok(Self {
            round: ctx.records().begin_round().await?,
            uses_marks: true,
            // A webhook of the same millisecond counts as later.
            at: clock::now().as_millis() - 1,
            phase: Phase::List,
            cursor: None,
            after: None,
            pass: Pass { listing: Listing::first(), ..Pass::default() },
            passes: 1,
            missing: None,
            has_keyless: false,
            report: SyncReport::default(),
        })
    }

    async fn list<S: PagedSync<Cursor = C>>(&mut self, table: &mut Table<'_, S>) -> Result<(), Failure> {
        let mut bundle = Bundle::default();
        let has_next = self.list_pages(table, &mut bundle).await;
        // The pages before a failure are saved too. But the host only repeats a request that no other step has followed.
        if !matches!(has_next, Err(Failure::RetryStep { .. })) {
            self.report.saved += self.pass.listing.apply(table, bundle).await?;
        }
        self.has_keyless |= table.skipped.iter().any(|skipped| skipped.key.as_deref().is_none_or(str::is_empty));
        if has_next? {
            return Ok(());
        }
        self.cursor = None;
        if self.pass.listing.finish(table).await? {
            self.keep_rows();
        } else {
            self.phase =
                if self.passes == 1 && !self.pass.listing.has_disputes { Phase::Compare } else { Phase::Sweep };
        }
        Ok(())
    }

    /// Lists as many pages as this execution has room for, and returns whether another follows.
    async fn list_pages<S: PagedSync<Cursor = C>>(
        &mut self,
        table: &mut Table<'_, S>,
        bundle: &mut Bundle<S::Row>,
    ) -> Result<bool, Failure> {
        let steps = &table.ctx.steps;
        let ends_at = clock::now().as_millis() + EXECUTION_MS_MAX;
        for _ in 0..EXECUTION_PAGES_MAX {
            if !self.list_page(table, bundle).await? {
                return Ok(false);
            }
            // An execution's output and its log have limits too.
            let has_output = steps.has_new_output.get() || !table.skipped.is_empty();
            let is_full =
                steps.journal_bytes.get() >= EXECUTION_JOURNAL_BYTES_MAX || clock::now().as_millis() >= ends_at;
            if self.pass.pages <= SINGLE_PAGES || has_output || is_full {
                break;
            }
        }
        Ok(true)
    }

    /// Adds the next page to `bundle`, which is applied whenever it is full. Returns whether another page follows.
    async fn list_page<S: PagedSync<Cursor = C>>(
        &mut self,
        table: &mut Table<'_, S>,
        bundle: &mut Bundle<S::Row>,
    ) -> Result<bool, Failure> {
        let SyncPage { records, next, total } = table.definition.page(table.ctx, self.cursor.as_ref()).await?;
        // Some providers give a total of 0 beyond the last page. The total can also change between pages, and the
        // lowest one counts.
        if self.pass.pages == 0 || !records.is_empty() {
            self.pass.total = self.pass.total.into_iter().chain(total).min();
        }
        self.pass.pages += 1;
        self.pass.listed += records.len() as u64;
        let changes =
            Vec::from_iter(records.into_iter().filter_map(|record| table.read(record, Kind::Listed, self.at)));
        let keys = BTreeSet::from_iter(changes.iter().map(|change| change.key.clone()));
        for batch in into_batches(changes) {
            if !bundle.can_take(&batch) {
                self.report.saved += self.pass.listing.apply(table, mem::take(bundle)).await?;
            }
            bundle.push(batch);
        }

        let next_json = write_json(&next)?;
        if matches!(next_json.as_str(), "null" | "\"\"") {
            return Ok(false);
        }
        self.pass.turn_page(&write_json(&self.cursor)?, &next_json, &keys)?;
        self.cursor = next;
        Ok(true)
    }

    /// Adds the next page of rows to their checksum, and after the last one compares that with the listing's.
    async fn compare<S: PagedSync>(&mut self, table: &Table<'_, S>) -> Result<(), Failure> {
        for row in self.next_records::<IgnoredAny>(table.ctx, &table.rows, COMPARED_ROWS_MAX).await? {
            self.pass.compared = self.pass.compared.with_key(&row.key[table.rows.len()..]);
        }
        if self.after.is_some() {
            return Ok(());
        }
        if self.pass.compared == self.pass.listing.checksum {
            self.pass.listing.seal(table).await?;
            self.keep_rows();
        } else {
            self.phase = Phase::Sweep;
        }
        Ok(())
    }

    /// Marks the keys of the next summaries, and after the last ones sweeps the marks of earlier rounds.
    async fn sweep<S: PagedSync>(&mut self, table: &Table<'_, S>) -> Result<(), Failure> {
        let records = table.ctx.records();
        for summary in self.next_records::<Summary>(table.ctx, &table.summaries, MARKED_SUMMARIES_MAX).await? {
            records.write(summary.value.keys.iter().map(|key| records.put(table.mark_key(key), &0))).await?;
        }
        if self.after.is_none() {
            records.sweep(table.marks.as_str(), self.round).confirm_deletions(u64::MAX).finish().await?;
            self.phase = Phase::Count;
        }
        Ok(())
    }

    /// Ends the search for missing rows, and deletes none of those that it has found.
    fn keep_rows(&mut self) {
        self.report.complete = self.pass.is_whole() && self.pass.missing == 0;
        if !self.report.complete {
            log::warn("the listings are short or disagree: missing rows are kept");
        }
        self.phase = Phase::Delete;
    }

    /// `confirmed` is the input's `confirm_deletions`.
    async fn count<S: PagedSync>(&mut self, table: &Table<'_, S>, confirmed: u64) -> Result<(), Failure> {
        let (found, missing) = self.find_missing(table).await?;
        self.pass.found += found;
        self.pass.missing += missing.len() as u64;
        if self.after.is_some() {
            return Ok(());
        }

        // Pages shift, so one pass can miss a record that exists. Another pass must find none of the missing ones.
        // An unchanged count of missing rows shows that this pass has found none of them.
        let Pass { total, found, missing, .. } = self.pass;
        let is_whole = self.pass.is_whole();
        let is_last = self.passes >= PASSES_MAX;
        // A duplicate can take the place of a missed record, so the distinct rows must reach the total too. The last
        // pass does without that, because the provider's total may count the duplicates.
        let has_all = is_whole && (found >= total.unwrap_or(0) || is_last);
        let is_agreed = has_all && missing > 0 && self.missing == Some(missing);
        if is_agreed && (self.has_keyless || is_mass_deletion(found, missing)) && missing > confirmed {
            self.report.unconfirmed = Some(missing);
            let input = format!(r#"{{"confirm_deletions": {missing}}}"#);
            let keys = if self.has_keyless { ", and some keys" } else { "" };
            log::warn(format!(
                "the listings lack {missing} rows{keys}: to delete the rows, start a round with the input {input}"
            ));
            self.phase = Phase::Delete;
        } else if is_agreed {
            self.report.complete = true;
            self.phase = Phase::Mark;
        } else if (missing == 0 && !self.pass.listing.has_disputes) || is_last {
            self.keep_rows();
        } else {
            // Begin another pass. It saves every row again, so the report starts afresh.
            self.missing = is_whole.then_some(missing);
            self.pass = Pass::default();
            self.passes += 1;
            self.report = SyncReport::default();
            self.phase = Phase::List;
        }
        Ok(())
    }

    async fn mark<S: PagedSync>(&mut self, table: &Table<'_, S>) -> Result<(), Failure> {
        let (_, missing) = self.find_missing(table).await?;
        let changes = missing.into_iter().map(|key| Change::new(key, Kind::Missing, None, self.at));
        table.record(changes.collect()).await?;
        if self.after.is_none() {
            self.phase = Phase::Delete;
        }
        Ok(())
    }

    /// Deletes the table's rows for the next page of `gone` entries, which record deletions. Every round does so,
    /// because the run that recorded one may have failed before it reached the table, and a delayed statement may have
    /// saved the row again.
    async fn delete<S: PagedSync>(&mut self, table: &mut Table<'_, S>) -> Result<(), Failure> {
        let ctx = table.ctx;
        let prefix_bytes = table.gone.len();
        let expired_before = self.at - DELETION_LIFETIME_MS;
        let entries: Vec<Record<Entry>> = self.next_records(ctx, &table.gone, BATCH_KEYS_MAX).await?;
        let targets = entries.iter().map(|record| Target { key: record.key[prefix_bytes..].to_owned(), row: None });
        let refused = table.write(targets.collect(), None).await?;
        let records = ctx.records();
        let mut writes = Vec::new();
        for Record { key, version, value: mut entry } in entries {
            let row_key = &key[prefix_bytes..];
            if refused.contains(row_key) {
                continue;
            }
            let was_done = mem::replace(&mut entry.done, true);
            if entry.at < expired_before {
                writes.push(records.delete(key.as_str()).if_version(version));
                writes.push(records.put(table.past_key(row_key), &entry));
            } else if !was_done {
                writes.push(records.put(key.as_str(), &entry).if_version(version));
            }
            if !was_done {
                self.report.deleted += 1;
                writes.push(records.delete(table.mark_key(row_key)));
            }
        }
        // After a conflict, the next round counts these deletions again.
        table.try_write(writes).await?;
        if self.after.is_none() {
            if self.report.complete {
                records.put(table.confirmed.as_str(), &Entry::at(self.at)).await?;
            }
            self.phase = Phase::End;
        }
        Ok(())
    }

    /// Looks through the next page of rows. Returns how many the round has listed or a later webhook has saved, and the
    /// keys of the others.
    async fn find_missing<S: PagedSync>(&mut self, table: &Table<'_, S>) -> Result<(u64, Vec<String>), Failure> {
        let rows: Vec<Record<IgnoredAny>> = self.next_records(table.ctx, &table.rows, BATCH_KEYS_MAX).await?;
        let keys = rows.iter().map(|row| &row.key[table.rows.len()..]);
        let found =
            table.get(keys.clone().flat_map(|key| [table.mark_key(key), table.seen_key(key)]).collect()).await?;
        let mut missing = Vec::new();
        for key in keys.filter(|key| found.version(&table.mark_key(key)) == 0) {
            if found.value::<Entry>(&table.seen_key(key))?.is_none_or(|seen| seen.at <= self.at) {
                missing.push(key.to_owned());
            }
        }
        Ok(((rows.len() - missing.len()) as u64, missing))
    }

    /// Returns the next page of records under `prefix`. After the last page, `self.after` is `None`.
    async fn next_records<T: DeserializeOwned>(
        &mut self,
        ctx: &Context,
        prefix: &str,
        limit: usize,
    ) -> Result<Vec<Record<T>>, Failure> {
        let list = ctx.records().list::<T>(prefix).after(self.after.take()).limit(limit as u32);
        let RecordPage { records, next } = list.await?;
        self.after = next;
        Ok(records)
    }
}

impl Pass {
    /// Returns whether it has as many records as the provider's total. Only then is it evidence that a row is gone.
    fn is_whole(&self) -> bool {
        self.listed >= self.total.unwrap_or(0)
    }

    /// Notes the step from one cursor to the next, as JSON, and fails if the listing would never end.
    fn turn_page(&mut self, cursor: &str, next: &str, page_keys: &BTreeSet<String>) -> Result<(), Failure> {
        let landmark = Some(fingerprint(&next));
        let keys = Some(fingerprint(page_keys));
        let is_same_cursor = next == cursor;
        self.stalled = if is_same_cursor || keys == self.keys { self.stalled + 1 } else { 0 };
        let stalled_max = if page_keys.is_empty() && !is_same_cursor { EMPTY_PAGES_MAX } else { REPEATED_PAGES_MAX };
        if self.stalled >= stalled_max || (!is_same_cursor && landmark == self.landmark) {
            return Err(Failure::Reject(format!(
                "the listing repeats itself after {} pages: check the `next` of its pages",
                self.pages
            )));
        }
        // Moving the landmark at each power of two finds a cycle of any length (Brent's algorithm).
        if self.pages.is_power_of_two() {
            self.landmark = landmark;
        }
        self.keys = keys;
        Ok(())
    }
}
