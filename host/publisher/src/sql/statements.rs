//! Finds the statement that a call names, in the generation that its run is on.
//!
//! A generation's manifest declares named SQL statements. A statement runs with the destination's login, so an admin
//! must *approve* its text, unless the destination trusts the whole pack.
//!
//! A stored call has only the statement's name, and each attempt looks that up. So a run keeps its generation's text
//! through a deploy. And a drain to another generation also corrects the calls that are already queued. Every call
//! passes through here, which makes this the one place that keeps unapproved text from running, however a run came by
//! its generation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{DestinationName, PackName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::sql::SqlTarget;
use forebay_core::model::statements::{GenerationStatements, PackStatement};
use forebay_sql::destination::{Family, InvalidStatement, Statement};
use forebay_store::{RunGeneration, Store, StoreError};
use parking_lot::Mutex;

/// Number of generations whose statements stay in memory. The size of a manifest bounds those of each.
const GENERATIONS_MAX: usize = 128;

/// The statements of the generations that have made calls, by the digest of the pack file.
pub(crate) struct StatementCache {
    store: Store,
    generations: Mutex<BTreeMap<[u8; 32], Arc<GenerationStatements>>>,
}

/// A statement that a call may run, and the generation that has it.
pub(super) struct FoundStatement {
    pub(super) statement: Statement,
    pack: PackName,
    generation: Arc<GenerationStatements>,
}

/// Why a call has no statement to run.
#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("the call's run has been deleted, so its statement is no longer known")]
    NoRun,
    #[error("failed to load the call's statement")]
    Store(#[from] StoreError),
    #[error(
        "{generation} has no statement `{name:.63}` for this destination: add it to pack.toml, and drain the run to that"
    )]
    Missing { generation: String, name: String },
    #[error(
        "statement `{name}` of {generation} is not approved: install its pack file again to see and approve the text"
    )]
    Unapproved { generation: String, name: String },
    #[error(transparent)]
    Unfit(#[from] UnfitStatement),
}

/// Why a destination cannot run a statement, whatever its server would say.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnfitStatement {
    #[error("statement `{0}` {1}")]
    Invalid(String, InvalidStatement),
    #[error("statement `{0}` has a `key`, which needs receipts: raise the destination's `receipt_days`")]
    NeedsReceipts(String),
}

impl StatementCache {
    pub(crate) fn new(store: Store) -> Self {
        Self { store, generations: Mutex::default() }
    }

    /// Returns the statement `name` that `run` may execute on a destination.
    pub(super) async fn find(
        &self,
        run: Option<WorkItemId>,
        destination: &DestinationName,
        target: &SqlTarget,
        name: &str,
    ) -> Result<FoundStatement, LookupError> {
        let generation = self.store.packs().generation_of_run(run.ok_or(LookupError::NoRun)?).await?;
        let RunGeneration { pack, number, digest } = generation.ok_or(LookupError::NoRun)?;
        let select = |generation: Arc<GenerationStatements>| {
            let statement = select_statement(&generation, destination, target, name, &pack, number)?;
            Ok(FoundStatement { statement, pack: pack.clone(), generation })
        };
        let cached = self.generations.lock().get(&digest).cloned();
        match cached.map(select) {
            // An admin may have approved it since it was loaded.
            None | Some(Err(LookupError::Unapproved { .. })) => {}
            Some(result) => return result,
        }
        let statements = Arc::new(self.store.packs().statements(&pack, digest).await?);
        let mut generations = self.generations.lock();
        // The keys are hashes, so this evicts an arbitrary entry.
        if generations.len() >= GENERATIONS_MAX {
            generations.pop_first();
        }
        generations.insert(digest, Arc::clone(&statements));
        drop(generations);
        select(statements)
    }

    /// Returns those of `names` that the statement's destination may have had, or have in a later generation.
    ///
    /// Nothing records that a destination has been renamed. But a name on which the same generation, or another active
    /// pack, uses the statement's scope is a destination in its own right, which applies each business key too. The
    /// exception is a name to or from which some pack has moved that scope, and the other pack has yet to follow.
    pub(super) async fn other_names(
        &self,
        found: &FoundStatement,
        destination: &DestinationName,
        mut names: Vec<DestinationName>,
    ) -> Result<Vec<DestinationName>, StoreError> {
        let Some(scope) = found.statement.key_scope() else { return Ok(Vec::new()) };
        let uses_scope = |generation: &GenerationStatements, name: &DestinationName| {
            generation.on(name).any(|statement| statement.definition.key_scope.as_deref() == Some(scope))
        };
        names.retain(|name| !uses_scope(&found.generation, name));
        if names.is_empty() {
            return Ok(names);
        }
        let active = self.store.packs().active_statements().await?;
        let is_used_by_another = |name: &DestinationName| {
            active.iter().any(|(pack, generation)| *pack != found.pack && uses_scope(generation, name))
        };
        if names.iter().any(is_used_by_another) {
            let generations = self.store.packs().all_statements().await?;
            let packs_only_on = |name: &DestinationName, other: &DestinationName| {
                let matching =
                    generations.iter().filter(|(_, each)| uses_scope(each, name) && !uses_scope(each, other));
                BTreeSet::from_iter(matching.map(|(pack, _)| pack))
            };
            names.retain(|name| {
                !is_used_by_another(name)
                    || !packs_only_on(name, destination).is_disjoint(&packs_only_on(destination, name))
            });
        }
        Ok(names)
    }
}

/// Returns the statement `name` among those of generation `number` of `pack`, if it is approved or the pack is trusted.
fn select_statement(
    statements: &GenerationStatements,
    destination: &DestinationName,
    target: &SqlTarget,
    name: &str,
    pack: &PackName,
    number: GenerationNumber,
) -> Result<Statement, LookupError> {
    let Some(statement) = statements.on(destination).find(|statement| statement.name == name) else {
        return Err(LookupError::Missing { generation: format!("{pack}@{number}"), name: name.to_owned() });
    };
    if !target.trusted_packs.contains(pack) && !statements.approved().contains(statement) {
        return Err(LookupError::Unapproved { generation: format!("{pack}@{number}"), name: name.to_owned() });
    }
    Ok(parse(statement, target)?)
}

/// Parses a statement in the dialect of its destination.
pub(super) fn parse(statement: &PackStatement, target: &SqlTarget) -> Result<Statement, UnfitStatement> {
    let PackStatement { name, definition, .. } = statement;
    let family = Family::of_url(&target.url).expect("the URL has been validated");
    let parsed = Statement::parse(name, definition, family);
    let parsed = parsed.map_err(|error| UnfitStatement::Invalid(name.clone(), error))?;
    // A `key` makes a statement apply only once for the same values. That relies on receipts.
    if target.receipts.is_none() && !definition.key.is_empty() {
        return Err(UnfitStatement::NeedsReceipts(name.clone()));
    }
    Ok(parsed)
}
