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
//! A round finds the keys that the provider has dropped by mark and sweep. The host notes every write of a record, even
//! one of identical bytes. After its first listing, the round has the host delete the `seen` entries that nobody has
//! written since the round began. A row that is left without a `seen` entry is *missing*. If another listing does not
//! bring it back, the round records its deletion.
//!
//! The host recognizes a sync's statements by the steps on entries around them (`host/wasm/src/syncs.rs`).
//!
//! `sync.rs` calls this for webhooks, and `round.rs` for rounds.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{PagedSync, SkippedRecord};
use crate::decode::read_json;
use crate::encode::write_json;
use crate::{Context, Failure, Record, StepErrorKind, WriteRecords, log};

/// A change writes three records, and the host accepts at most 1,000 in one atomic write.
pub(super) const BATCH_KEYS_MAX: usize = 250;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The host's limits for a record.
const KEY_BYTES_MAX: usize = 512;
const VALUE_BYTES_MAX: usize = 256 << 10;
/// A row must be readable again, and leave room for what surrounds it within the 127 levels that the host parses.
const ROW_LEVELS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 64;
/// How often one key is tried while other runs keep changing it. Each time, one of those has succeeded.
const ATTEMPTS_MAX: usize = 100;
/// How long the provider's listing may lag behind its webhooks. If it still has a lower version after that, the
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
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    /// When the webhook arrived, or the round began.
    pub(super) at: i64,
    /// A hash of the row of a key that exists. It shows whether the row has changed, without reading the row.
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
    /// Set in a `gone` entry once a round has deleted the row from the table. Each round deletes the rows of the
    /// entries without it, in case the run that recorded the deletion failed before it reached the table. After a
    /// week, the entry moves to `past`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) done: bool,
}

impl Entry {
    /// Returns the entry of a deletion without a version.
    pub(super) fn deleted_at(at: i64) -> Self {
        Self { at, ..Self::default() }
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
}

pub(super) struct Row<T> {
    value: T,
    digest: String,
    bytes: usize,
}

/// What the table should have for a key. Without a row, that is nothing.
pub(super) struct Target<T> {
    pub(super) key: String,
    pub(super) row: Option<Row<T>>,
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
    pub(super) skipped: Vec<SkippedRecord>,
}

impl<'a, S: PagedSync> Table<'a, S> {
    pub(super) fn new(ctx: &'a Context, definition: &'a S) -> Result<Self, Failure> {
        let name = definition.name();
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
        if !is_plain || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(Failure::reject("the name of a sync must have 1 to 64 letters, digits, `_` and `-`"));
        }
        let seen = format!("sync:{name}/seen/");
        let gone = format!("sync:{name}/gone/");
        let past = format!("sync:{name}/past/");
        Ok(Self { ctx, definition, rows: format!("{name}/"), seen, gone, past, skipped: Vec::new() })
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
            Ok(row) => Some(Change { key, kind, version, at, row: Some(row) }),
            Err(failure) => {
                self.skip(Some(&key), &failure.to_string());
                // A listed key must still be marked as seen, or the round would delete its stored row.
                (kind == Kind::Listed).then_some(Change { key, kind, version, at, row: None })
            }
        }
    }

    /// Applies those of the changes that are not out of date, and returns how many the table has accepted.
    pub(super) async fn apply(&mut self, changes: Vec<Change<S::Row>>) -> Result<usize, Failure> {
        let mut count = 0;
        for batch in into_batches(changes) {
            let winners = self.record(batch).await?;
            count += self.write(winners).await?.len();
        }
        Ok(count)
    }

    /// Stores those of the changes that are not out of date in the records, and returns them.
    pub(super) async fn record(&self, changes: Vec<Change<S::Row>>) -> Result<Vec<Target<S::Row>>, Failure> {
        let mut targets = Vec::new();
        // A stack of the batches that are left, each with the number of its next attempt.
        let mut pending = vec![(changes, 1)];
        while let Some((mut changes, attempt)) = pending.pop() {
            if let Some(winners) = self.try_record(&changes).await? {
                let won = changes.into_iter().filter(|change| winners.contains(&change.key));
                targets.extend(won.map(|change| Target { key: change.key, row: change.row }));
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

    /// Returns the keys whose changes are stored, or `None` if another run has changed one of the entries meanwhile.
    async fn try_record(&self, changes: &[Change<S::Row>]) -> Result<Option<BTreeSet<String>>, Failure> {
        let of_webhooks = changes.iter().filter(|change| matches!(change.kind, Kind::Edited | Kind::Deleted));
        let past_keys = Vec::from_iter(of_webhooks.map(|change| self.past_key(&change.key)));
        let entries = self.read_entries(changes.iter().map(|change| change.key.as_str()), past_keys).await?;
        let records = self.ctx.records();
        let mut winners = BTreeSet::new();
        let mut writes = Vec::new();
        for change in changes {
            let [row_key, seen_key, gone_key] = self.record_keys(&change.key);
            // As the condition of a write, version 0 means that the record must not exist.
            let seen_version = entries.get(&seen_key).map_or(0, |it| it.version);
            let gone_version = entries.get(&gone_key).map_or(0, |it| it.version);
            let seen = entries.get(&seen_key).map(|it| &it.value);
            let past = entries.get(&self.past_key(&change.key)).filter(|_| seen.is_none());
            let gone = entries.get(&gone_key).or(past).map(|it| &it.value);
            if !change.wins(seen, gone) {
                if change.kind == Kind::Listed && gone.is_none() {
                    // The change has lost, but the provider still has the key. Rewriting the entry unchanged saves it
                    // from the round's sweep, after which the key would count as missing.
                    writes.push(records.put(seen_key, &seen.cloned().unwrap_or_default()).if_version(seen_version));
                    writes.push(records.delete(gone_key).if_version(0));
                }
                continue;
            }
            winners.insert(change.key.clone());
            let entry = change.entry(seen, gone);
            let (row, seen, gone) = match &change.row {
                Some(row) => {
                    (records.put(row_key, &row.value), records.put(seen_key, &entry), records.delete(gone_key))
                }
                None => (records.delete(row_key), records.delete(seen_key), records.put(gone_key, &entry)),
            };
            writes.extend([row, seen.if_version(seen_version), gone.if_version(gone_version)]);
        }
        Ok(self.try_write(writes).await?.then_some(winners))
    }

    /// Writes records, and returns `false` if one of them has another version than required.
    pub(super) async fn try_write(&self, writes: Vec<WriteRecords<'a>>) -> Result<bool, Failure> {
        if writes.is_empty() {
            return Ok(true);
        }
        match self.ctx.records().write(writes).await {
            Ok(_) => Ok(true),
            Err(failure) if failure.is_conflict() => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Saves and deletes rows until they agree with the records, and returns the keys that the table has accepted.
    pub(super) async fn write(&mut self, mut targets: Vec<Target<S::Row>>) -> Result<BTreeSet<String>, Failure> {
        let mut accepted = BTreeSet::from_iter(targets.iter().map(|target| target.key.clone()));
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
            targets = self.find_overtaken(&targets).await?;
        }
        for target in targets {
            refusals.insert(target.key, "it changes faster than it can be saved".to_owned());
        }
        for (key, reason) in refusals {
            accepted.remove(&key);
            self.skip(Some(&key), &reason);
        }
        Ok(accepted)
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
            let may_differ = match entries.get(&seen_key).map(|seen| seen.value.digest.as_ref()) {
                Some(digest) => digest.is_some() && digest != row.as_ref().map(|row| &row.digest),
                None => row.is_some(),
            };
            if entries.contains_key(&gone_key) {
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
        let found: Vec<Record<Box<RawValue>>> = self.ctx.records().get_many(self.record_keys(key)).await?;
        let found = BTreeMap::from_iter(found.into_iter().map(|record| (record.key, record.value)));
        let (Some(json), Some(entry)) = (found.get(&row_key), found.get(&seen_key)) else {
            // Without any record, the key has been cleared. A row without an entry has only been missed by a round.
            return Ok((!found.contains_key(&row_key)).then(|| Target { key: key.to_owned(), row: None }));
        };
        let entry: Entry = read_json("the entry", entry.get().as_bytes())?;
        let value = read_json("the row", json.get().as_bytes())?;
        let row = Row { value, digest: entry.digest.unwrap_or_default(), bytes: json.get().len() };
        Ok(Some(Target { key: key.to_owned(), row: Some(row) }))
    }

    /// Reads the `seen` and `gone` entries of `keys`, and the records `others`.
    async fn read_entries(
        &self,
        keys: impl Iterator<Item = &str>,
        others: Vec<String>,
    ) -> Result<BTreeMap<String, Record<Entry>>, Failure> {
        let entry_keys = keys.flat_map(|key| [format!("{}{key}", self.seen), format!("{}{key}", self.gone)]);
        let keys = Vec::from_iter(entry_keys.chain(others));
        if keys.is_empty() {
            return Ok(BTreeMap::new());
        }
        let found: Vec<Record<Entry>> = self.ctx.records().get_many(keys).await?;
        Ok(found.into_iter().map(|record| (record.key.clone(), record)).collect())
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
    /// Decides whether this is newer than what is known about its key.
    fn wins(&self, seen: Option<&Entry>, gone: Option<&Entry>) -> bool {
        // A listed record whose row is unusable must not replace the stored row.
        if self.kind == Kind::Listed && self.row.is_none() {
            return false;
        }
        let Some(known) = seen.or(gone) else { return true };
        let order = compare(self.version, known.version);
        match self.kind {
            // The round found this key missing because it had no entry. If it has one now, another run has saved or
            // deleted it since, and that is newer than the round's listing.
            Kind::Missing => false,
            Kind::Deleted => order.is_ge(),
            // At equal versions, a deletion stands, and otherwise the later change wins.
            Kind::Edited => order.is_gt() || (order.is_eq() && gone.is_none() && self.at >= known.at),
            Kind::Listed if order.is_gt() => true,
            // Versions cannot decide here, so a round wins if it began after the stored change. If it began earlier,
            // its pages may come from a snapshot that predates that change.
            Kind::Listed if order.is_eq() || gone.is_some() => self.at >= known.at,
            // The listing has a lower version. It is probably stale, unless the stored change is old.
            Kind::Listed => self.at - LISTING_LAG_MS_MAX >= known.at,
        }
    }

    /// Returns the entry that replaces these.
    fn entry(&self, seen: Option<&Entry>, gone: Option<&Entry>) -> Entry {
        let digest = self.row.as_ref().map(|row| row.digest.clone());
        let mut entry = Entry { version: self.version, at: self.at, digest, done: false };
        if self.row.is_none()
            && let Some(gone) = gone
        {
            // A repeated deletion must not weaken the first. One without a version blocks every later webhook, so it
            // stays without one.
            entry.version = gone.version.and(self.version);
            entry.at = entry.at.max(gone.at);
        }
        if self.kind == Kind::Listed
            && let Some(seen) = seen
            && seen.digest == entry.digest
            && seen.version == entry.version
        {
            // Keep the old time, so that the entry's bytes stay the same. The records' *change feed* is the API through
            // which an application follows changes to them. It omits identical writes, and would otherwise get every
            // key in every round.
            entry.at = seen.at;
        }
        entry
    }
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

/// The hash may change with the compiler. That costs one change of each entry, and nothing else.
pub(super) fn fingerprint(value: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// Keeps the newest change of each key, and groups those into batches that fit in one write of records. They stay in
/// the provider's order.
///
/// Only a page of a round can have a key twice, since a webhook brings a single change. A change without a row is then
/// never a deletion, but a listed record whose row is unusable, so any usable copy is preferred whatever its version.
fn into_batches<T>(changes: Vec<Change<T>>) -> Vec<Vec<Change<T>>> {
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
    let mut batches: Vec<Vec<Change<T>>> = Vec::new();
    let mut total = 0;
    for change in newest {
        let bytes = change.row.as_ref().map_or(0, |row| row.bytes);
        total += bytes;
        match batches.last_mut() {
            Some(last) if last.len() < BATCH_KEYS_MAX && total <= BATCH_BYTES_MAX => last.push(change),
            _ => {
                batches.push(vec![change]);
                total = bytes;
            }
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
