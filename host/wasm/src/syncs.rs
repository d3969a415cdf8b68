//! Recognizes the steps of the SDKs' sync helpers. The host refuses their statements if those would mix the
//! rows of two connections, and gives a sync that the tenant runs the records of its connection.
//!
//! A helper calls the pack's own `save` and `delete`, whose statements look like any other. It does so only between two
//! steps on its records under `sync:NAME/`, in every release of both SDKs:
//!
//! | It opens with | and closes with |
//! |---|---|
//! | A write under `seen/`, a read under `page/`, or a listing of `gone/` | The read that checks for a later change |
//! | A read of `clear` | The deletion of the whole prefix |

use forebay_core::model::pack::Manifest;
use forebay_core::model::step::{StepRequest, SyncPurpose};
use http::Method;
use serde::Deserialize;

use crate::Invocation;
use crate::contract::steps::Step;

/// Number of syncs that are told apart while they are open. A flow's further ones go unnoticed.
const OPEN_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;

/// The syncs that are between those two steps, by name.
#[derive(Default)]
pub(super) struct OpenSyncs {
    open: Vec<(String, SyncPurpose)>,
    /// Whether this execution continues a round of the tenant that looks for missing rows. It lists them before it uses
    /// any key that names its sync.
    lists_rows: bool,
}

/// What a round passes to its next execution.
#[derive(Deserialize)]
struct RoundInput<'a> {
    #[serde(borrow)]
    sync: Option<Position<'a>>,
}

#[derive(Deserialize)]
struct Position<'a> {
    phase: &'a str,
}

impl OpenSyncs {
    pub(super) fn new(Invocation { event, connection, .. }: Invocation<'_>, manifest: &Manifest) -> Self {
        let lists_rows = connection.is_none()
            && manifest.has_flow(&event.route)
            && matches!(
                serde_json::from_slice(&event.body),
                Ok(Some(RoundInput { sync: Some(Position { phase: "compare" | "count" | "mark" }) }))
            );
        Self { open: Vec::new(), lists_rows }
    }

    /// Returns `true` if the step may be one of a helper on its records. Any flow can begin a round.
    pub(super) fn uses_records(&self, step: &Step) -> bool {
        let is_entry = |key: &str| {
            split(key).is_some_and(|(_, rest)| {
                let kind = rest.split_once('/').map_or(rest, |(kind, _)| kind);
                matches!(kind, "seen" | "gone" | "past" | "page" | "seal" | "clear" | "")
            })
        };
        let is_rows = |name: &str| {
            self.lists_rows || self.open.iter().any(|(open, purpose)| open == name && *purpose == SyncPurpose::Clear)
        };
        match step {
            Step::GetRecords(keys) => keys.iter().any(|key| is_entry(key)),
            Step::WriteRecords(writes) => writes.iter().any(|write| is_entry(&write.key)),
            Step::ListRecords(range) => is_entry(&range.prefix) || range.prefix.strip_suffix('/').is_some_and(is_rows),
            Step::DeleteRecords((range, _)) => is_entry(&range.prefix),
            Step::BeginRound => true,
            _ => false,
        }
    }

    /// Notes a step that the guest starts.
    pub(super) fn observe(&mut self, step: &Step) {
        match step {
            Step::WriteRecords(writes) => {
                let mut entries = writes.iter().filter_map(|write| split(&write.key));
                if let Some((name, _)) = entries.find(|(_, rest)| rest.starts_with("seen/")) {
                    self.open(name, SyncPurpose::Update);
                }
            }
            Step::ListRecords(range) => {
                if let Some((name, "gone/")) = split(&range.prefix) {
                    self.open(name, SyncPurpose::Update);
                }
            }
            Step::GetRecords(keys) => match keys.first().and_then(|key| split(key)) {
                Some((name, "clear")) => {
                    self.close(name);
                    self.open(name, SyncPurpose::Clear);
                }
                Some((name, rest)) if rest.starts_with("page/") => self.open(name, SyncPurpose::Update),
                Some((name, _)) => self.close(name),
                None => {}
            },
            Step::DeleteRecords((range, _)) => {
                if let Some((name, _)) = split(&range.prefix) {
                    self.close(name);
                }
            }
            _ => {}
        }
    }

    /// Returns what a sync executes this request for, if it is a statement that writes.
    pub(super) fn purpose_of(&self, request: &StepRequest, manifest: &Manifest) -> Option<SyncPurpose> {
        let (_, purpose) = self.open.iter().max_by_key(|(_, purpose)| *purpose == SyncPurpose::Clear)?;
        let statement = manifest.statement(request.destination.as_ref()?, &request.path);
        (statement.is_some() && request.method == Method::POST).then_some(*purpose)
    }

    fn open(&mut self, name: &str, purpose: SyncPurpose) {
        if self.open.len() < OPEN_MAX && self.open.iter().all(|(open, _)| open != name) {
            self.open.push((name.to_owned(), purpose));
        }
    }

    fn close(&mut self, name: &str) {
        self.open.retain(|(open, _)| open != name);
    }
}

/// Splits a key of the form `sync:NAME/REST`.
fn split(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix("sync:")?.split_once('/').filter(|(name, _)| name.len() <= NAME_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::steps::{RecordRange, RecordWrite};

    #[test]
    fn sync_is_open_only_while_it_changes_its_table() {
        let get = |key: &str| Step::GetRecords(vec![key.to_owned()]);
        let write =
            |key: &str| Step::WriteRecords(vec![RecordWrite { key: key.to_owned(), value: None, version: None }]);
        let range = |prefix: &str| RecordRange { prefix: prefix.to_owned(), after: None, limit: 1 };
        let mut syncs = OpenSyncs::default();
        for (step, expected) in [
            (write("a/1"), None),
            (get("sync:a/seen/1"), None),
            (write("sync:a/seen/1"), Some(SyncPurpose::Update)),
            (get("sync:b/seen/1"), Some(SyncPurpose::Update)),
            (get("sync:a/seen/1"), None),
            (Step::ListRecords(range("sync:a/gone/")), Some(SyncPurpose::Update)),
            (get("sync:a/seen/1"), None),
            (get("sync:a/page/1"), Some(SyncPurpose::Update)),
            (get("sync:a/seen/"), None),
            (write("sync:a/gone/1"), None),
            (get("sync:a/clear"), Some(SyncPurpose::Clear)),
            (write("sync:a/seen/1"), Some(SyncPurpose::Clear)),
            (Step::DeleteRecords((range("sync:a/"), None)), None),
        ] {
            syncs.observe(&step);
            assert_eq!(syncs.open.first().map(|(_, purpose)| *purpose), expected, "{step:?}");
        }
    }
}
