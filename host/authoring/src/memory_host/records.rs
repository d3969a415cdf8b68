//! The records or the states of a test's tenant, by [scope](StorageScope), and the steps that use them.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::record::{
    Reach, Record, RecordCall, RecordRange, decide_writes, read_response, round_response,
};
use forebay_core::model::time::Timestamp;

/// In the methods, `scopes` are those that a run [sees](AccountStamp::visible_scopes), its own first.
#[derive(Default)]
pub(crate) struct ScopedRecords {
    /// What each scope has under a key, in the order of writing.
    rows: BTreeMap<String, Vec<Row>>,
    /// The number of the latest round.
    last_round: u64,
}

struct Row {
    scope: StorageScope,
    record: Record,
    /// The round in which it was last written.
    round: u64,
}

impl ScopedRecords {
    pub(super) fn get(&self, scopes: &[StorageScope], key: &str) -> Option<&Record> {
        Some(&latest(self.rows.get(key)?, scopes)?.record)
    }

    /// Writes or deletes a record.
    pub(crate) fn set(&mut self, scopes: &[StorageScope], key: String, record: Option<Record>) {
        let rows = self.rows.entry(key).or_default();
        let replaced = if record.is_some() { &scopes[..1] } else { scopes };
        rows.retain(|row| !replaced.contains(&row.scope));
        rows.extend(record.map(|record| Row { scope: scopes[0].clone(), record, round: self.last_round }));
    }

    /// Returns all records in the order of their keys.
    pub(crate) fn visible(&self, scopes: &[StorageScope]) -> Vec<(&String, &Record)> {
        self.rows.iter().filter_map(|(key, rows)| Some((key, &latest(rows, scopes)?.record))).collect()
    }

    /// Returns the rows of a page, and the next one if there is one, which shows that more follow.
    fn page(
        &self,
        scopes: &[StorageScope],
        RecordRange { prefix, after, limit }: &RecordRange,
    ) -> Vec<(&String, &Row)> {
        let range = self.rows.range(after.as_ref().unwrap_or(prefix).max(prefix).clone()..);
        let range =
            range.filter(|(key, _)| Some(*key) != after.as_ref()).take_while(|(key, _)| key.starts_with(prefix));
        range.filter_map(|(key, rows)| Some((key, latest(rows, scopes)?))).take(*limit as usize + 1).collect()
    }

    /// Carries out a step of the run with this `stamp`. `call` is the step's body.
    pub(super) fn call(
        &mut self,
        stamp: &AccountStamp,
        id: MessageId,
        call: &[u8],
        bytes_max: u64,
        now: Timestamp,
    ) -> StepOutcome {
        let (call, reach) = RecordCall::decode(call).expect("the host has written the call");
        let mut scopes = stamp.visible_scopes();
        let own = match reach {
            Reach::Visible => stamp.scope(),
            Reach::Tenant => StorageScope::Tenant,
            Reach::Connection(ref id) => StorageScope::Connection(id.clone()),
        };
        match scopes.iter().position(|scope| *scope == own) {
            Some(index) if reach != Reach::Tenant => scopes.swap(0, index),
            _ => scopes = vec![own],
        }
        let scopes = &scopes;
        let found: Vec<(&String, &Record)> = match &call {
            RecordCall::Get(keys) => {
                BTreeSet::from_iter(keys).into_iter().filter_map(|key| Some((key, self.get(scopes, key)?))).collect()
            }
            RecordCall::List(range) => {
                self.page(scopes, range).into_iter().map(|(key, row)| (key, &row.record)).collect()
            }
            RecordCall::BeginRound => {
                self.last_round += 1;
                return Ok(round_response(self.last_round));
            }
            RecordCall::Delete { range, .. } | RecordCall::Count { range, .. } => {
                let found =
                    Vec::from_iter(self.page(scopes, range).into_iter().map(|(key, row)| (key.clone(), row.round)));
                let (response, deleted) = call.decide_deletion(&found, self.last_round, bytes_max)?;
                for key in deleted {
                    self.set(scopes, key, None);
                }
                return Ok(response);
            }
            RecordCall::Write(writes) => {
                let version_of = |key: &str| Some(self.get(scopes, key)?.version);
                let (response, changes) = decide_writes(writes.clone(), version_of, id, now);
                for (key, record) in changes {
                    self.set(scopes, key, record);
                }
                return Ok(response);
            }
        };
        let sizes = Vec::from_iter(found.iter().map(|&(key, record)| (key.clone(), record.value.len() as u64)));
        let count = call.count_returned(&sizes, bytes_max)?;
        let records = Vec::from_iter(found[..count].iter().map(|&(key, record)| (key.clone(), record.clone())));
        Ok(read_response(&records, (count < found.len()).then(|| found[count - 1].0.as_str())))
    }
}

fn latest<'a>(rows: &'a [Row], scopes: &[StorageScope]) -> Option<&'a Row> {
    rows.iter().rfind(|row| scopes.contains(&row.scope))
}
