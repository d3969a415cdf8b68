//! Parsing and reporting for batch operations, which cancel, replay or redrive a list of runs or messages.
//!
//! A handler narrows the request's IDs with [`Batch::confine`] and [`Batch::retain`], applies its operation to those
//! that remain, and responds with [`Batch::summarize`]. An ID that is refused does not fail the request: it is reported
//! as *skipped*, with its error.
//!
//! To act on all matches of a search, a client runs the search, sorts the results by their `position` (the order in
//! which they were queued), and sends the IDs in batches. The client does the sorting, because no index of a shared
//! database has that order. Every request is thus bounded, and the host keeps no job state.

use std::fmt::Display;

use forebay_api::{self as api, BATCH_IDS_MAX};
use forebay_store::RowId;
use serde::Deserialize;
use serde_json::json;
use utoipa::ToSchema;

use crate::confinement::check_change_rights;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::operation::{Content, JsonContent};
use crate::scope::Caller;

/// The request body of a batch operation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ids<Id> {
    pub(crate) ids: Vec<Id>,
}

impl<Id: ToSchema> JsonContent for Ids<Id> {
    fn content() -> Content {
        let ids = json!({"type": "array", "items": Id::schema(), "minItems": 1, "maxItems": BATCH_IDS_MAX});
        Content::inline(json!({
            "title": format!("{}s", Id::name()),
            "description": "The subjects of a batch operation.",
            "type": "object",
            "properties": {"ids": ids},
            "required": ["ids"],
            "additionalProperties": false,
        }))
    }
}

/// A batch that is confined to the caller's tenant.
pub(crate) struct Batch<Id> {
    /// The IDs that the caller may act on, in order.
    pub(crate) ids: Vec<Id>,
    /// The others, with the reason.
    skipped: Vec<api::Skipped>,
}

impl<Id: Display + Copy> Batch<Id> {
    /// Skips the IDs of other tenants, and the IDs that belong to a run or a pack that the caller may not change.
    pub(crate) async fn confine(
        deps: &AdminDeps,
        caller: &Caller,
        Ids { ids }: Ids<Id>,
        row: fn(Id) -> RowId,
    ) -> Result<Self, ApiError> {
        if !(1..=BATCH_IDS_MAX).contains(&ids.len()) {
            return Err(ApiError::Invalid(format!("`ids` must contain 1 to {BATCH_IDS_MAX} IDs")));
        }
        // An operator of all tenants may change any row, so the owners need not be read.
        if caller.is_operator() {
            return Ok(Self { ids, skipped: Vec::new() });
        }
        let rows: Vec<_> = ids.iter().copied().map(row).collect();
        let owners = deps.store.queries().owners(&rows).await?;
        let rights = check_change_rights(deps, caller, &rows).await?;
        let mut batch = Self { ids: Vec::new(), skipped: Vec::new() };
        for ((id, owner), allowed) in ids.into_iter().zip(owners).zip(rights) {
            if caller.tenant.is_some() && owner != caller.tenant {
                // A tenant must not learn that another tenant's row exists.
                batch.skipped.push(skipped(id, &deps.not_found(row(id))));
                continue;
            }
            match allowed {
                Ok(()) => batch.ids.push(id),
                Err(error) => batch.skipped.push(skipped(id, &error)),
            }
        }
        Ok(batch)
    }

    /// Also skips the IDs for which `check` fails with a client error. Any other error fails the request.
    pub(crate) async fn retain<Check>(mut self, check: impl Fn(Id) -> Check) -> Result<Self, ApiError>
    where
        Check: Future<Output = Result<(), ApiError>>,
    {
        for id in std::mem::take(&mut self.ids) {
            match check(id).await {
                Ok(()) => self.ids.push(id),
                Err(error) if error.code().status_code().is_client_error() => self.skipped.push(skipped(id, &error)),
                Err(error) => return Err(error),
            }
        }
        Ok(self)
    }

    /// Returns the result of the batch. `check` turns an item's outcome into the reason why it was skipped.
    pub(crate) fn summarize<Outcome>(
        self,
        outcomes: Vec<Outcome>,
        mut check: impl FnMut(Id, Outcome) -> Result<(), ApiError>,
    ) -> api::BatchResult {
        let mut result = api::BatchResult { applied: 0, skipped: self.skipped };
        for (id, outcome) in self.ids.into_iter().zip(outcomes) {
            match check(id, outcome) {
                Ok(()) => result.applied += 1,
                Err(error) => result.skipped.push(skipped(id, &error)),
            }
        }
        result
    }
}

fn skipped(id: impl Display, error: &ApiError) -> api::Skipped {
    api::Skipped { id: id.to_string(), error: error.detail() }
}
