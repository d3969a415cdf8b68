//! Parsing and reporting for batch operations.
//!
//! A bulk operation is a search followed by batches of IDs, sorted by `position`. The client does the sorting, because no
//! index of a shared database is in source order. Every request is thus bounded, and the host keeps no job state.

use std::fmt::Display;
use std::str::FromStr;

use axum::extract::rejection::BytesRejection;
use bytes::Bytes;
use forebay_core::model::ids::ParseIdError;
use forebay_store::RowId;

use super::AdminDeps;
use super::error::ApiError;
use super::parameters::parse_json;
use super::scope::Caller;
use super::wire::{self, BATCH_IDS_MAX};

/// A parsed [`wire::Batch`].
pub(super) struct Batch<Id> {
    /// The IDs that the caller may act on, in order.
    pub(super) ids: Vec<Id>,
    /// The others, reported as not found.
    skipped: Vec<wire::Skipped>,
}

impl<Id: FromStr<Err = ParseIdError> + Display + Copy> Batch<Id> {
    /// Parses a request body, and sets aside the IDs outside the caller's tenant.
    pub(super) async fn parse(
        deps: &AdminDeps,
        caller: &Caller,
        body: Result<Bytes, BytesRejection>,
        row: fn(Id) -> RowId,
    ) -> Result<Self, ApiError> {
        let wire::Batch { ids } = parse_json(body)?;
        if !(1..=BATCH_IDS_MAX).contains(&ids.len()) {
            return Err(ApiError::Invalid(format!("`ids` must contain 1 to {BATCH_IDS_MAX} IDs")));
        }
        let ids: Result<Vec<Id>, _> = ids.iter().map(|id| id.parse()).collect();
        let ids = ids.map_err(|error| ApiError::Invalid(format!("`ids`: {error}")))?;
        if caller.tenant.is_none() {
            return Ok(Self { ids, skipped: Vec::new() });
        }
        let rows: Vec<_> = ids.iter().copied().map(row).collect();
        let mut batch = Self { ids: Vec::new(), skipped: Vec::new() };
        for (owner, id) in deps.store.owners(&rows).await?.into_iter().zip(ids) {
            if owner == caller.tenant {
                batch.ids.push(id);
            } else {
                batch.skipped.push(skipped(id, &deps.row_not_found(row(id))));
            }
        }
        Ok(batch)
    }

    /// Returns the result of the batch. `check` turns an item's outcome into the single-item operation's error.
    pub(super) fn summarize<Outcome, T>(
        self,
        outcomes: Vec<Outcome>,
        check: impl Fn(Id, Outcome) -> Result<T, ApiError>,
    ) -> wire::BatchResult {
        let mut result = wire::BatchResult { applied: 0, skipped: self.skipped };
        for (id, outcome) in self.ids.into_iter().zip(outcomes) {
            match check(id, outcome) {
                Ok(_) => result.applied += 1,
                Err(error) => result.skipped.push(skipped(id, &error)),
            }
        }
        result
    }
}

fn skipped(id: impl Display, error: &ApiError) -> wire::Skipped {
    wire::Skipped { id: id.to_string(), error: error.detail() }
}
