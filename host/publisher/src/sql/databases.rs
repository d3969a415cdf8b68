//! Tries the SQL statements that packs declare on their databases. This happens at an *activation*, when a
//! version of a pack is chosen to handle new events, and when an operator sets a destination.
//!
//! Only a rejection counts against a statement. A database that is missing, down or slow gives a note, because an outage
//! must hold up neither a rollback nor a fix. A call that its database rejects later just waits.

use std::sync::Arc;

use forebay_core::model::destination::Destinations;
use forebay_core::model::names::{DestinationName, PackName};
use forebay_core::model::pack::Manifest;
use forebay_core::model::statements::GenerationStatements;
use forebay_platform::env;
use forebay_sql::destination::{CallError, Session, Statement};
use forebay_store::StoreError;
use futures_util::future::join_all;
use tokio::time::timeout_at;

use super::{CHECK_TIMEOUT, SqlDestination, statements};
use crate::Publisher;
use crate::destinations::DestinationRegistry;

/// The SQL destinations of a host, for the code that activates packs.
#[derive(Clone)]
pub struct Databases {
    /// Has their settings and logins.
    pub registry: DestinationRegistry,
    /// Connects to them.
    pub publisher: Publisher,
}

/// The result of [`Databases::prepare`].
#[derive(Debug, Default)]
pub struct Preparation {
    /// Why statements cannot run.
    pub rejections: Vec<String>,
    /// Why statements could not be tried.
    pub notes: Vec<String>,
}

impl Databases {
    /// Returns the destinations, with every change that has been stored.
    ///
    /// # Errors
    ///
    /// Fails if the stored destinations cannot be read.
    pub async fn destinations(&self) -> Result<Arc<Destinations>, StoreError> {
        self.registry.latest(&self.publisher).await
    }

    /// Has each database parse the statements of a manifest, on one further connection and without executing any.
    pub async fn prepare(&self, manifest: &Manifest, destinations: &Destinations) -> Preparation {
        let statements = GenerationStatements::of(manifest);
        let databases = manifest.destinations.iter().filter(|declared| !declared.statements.is_empty());
        let results = join_all(databases.map(|declared| self.prepare_on(&declared.name, &statements, destinations)));
        let mut total = Preparation::default();
        for Preparation { rejections, notes } in results.await {
            total.rejections.extend(rejections);
            total.notes.extend(notes);
        }
        total
    }

    async fn prepare_on(
        &self,
        name: &DestinationName,
        statements: &GenerationStatements,
        destinations: &Destinations,
    ) -> Preparation {
        let note = |reason: &str| format!("the statements for `{name}` have not all been tried: {reason}");
        let found = destinations.get_arc(name).and_then(|destination| Some((destination, destination.sql()?)));
        let Some((destination, target)) = found else {
            let reason = format!("it is not a database yet. Run `forebay destination set {name} url=postgres://…`");
            return Preparation { rejections: Vec::new(), notes: vec![note(&reason)] };
        };
        let mut rejections = Vec::new();
        let mut parsed = Vec::new();
        for statement in statements.on(name) {
            match statements::parse(statement, target) {
                Ok(valid) => parsed.push((statement.name.clone(), valid)),
                Err(error) => rejections.push(error.to_string()),
            }
        }
        let context = Arc::clone(&self.publisher.sql);
        // A detached adapter opens a connection of its own, so the check does not wait behind the destination's calls.
        let adapter =
            SqlDestination::detached(context, self.registry.tenants().clone(), Arc::clone(destination), target);
        let tried = timeout_at(env::deadline(CHECK_TIMEOUT), adapter.try_all(&parsed, &mut rejections)).await;
        let obstacle = tried.unwrap_or_else(|_| Some("the database does not answer".to_owned()));
        Preparation {
            rejections: rejections.iter().map(|rejection| format!("on `{name}`, {rejection}")).collect(),
            notes: obstacle.iter().map(|reason| note(reason)).collect(),
        }
    }
}

impl SqlDestination {
    /// Has the server parse `statements`, and returns the reason if it could not judge all of them.
    ///
    /// Its objections go into `rejections`, so that the caller keeps them even if this times out.
    async fn try_all(&self, statements: &[(String, Statement)], rejections: &mut Vec<String>) -> Option<String> {
        let mut pooled = match self.pool.connect().await {
            Ok(pooled) => pooled,
            Err(error) => return Some(format!("cannot connect: {}", error.explain())),
        };
        let mut obstacle = None;
        for (name, statement) in statements {
            match pooled.session.check(statement).await {
                Ok(()) => {}
                // Only this error is the server's verdict on the statement. Any other one leaves the question open.
                Err(error @ (CallError::Misconfigured(_) | CallError::Denied(_))) => {
                    rejections.push(format!("statement `{name}`: {error}"));
                }
                Err(error) => obstacle = obstacle.or(Some(format!("statement `{name}`: {error}"))),
            }
        }
        obstacle
    }

    /// Returns what would make the calls of a pack's `statements` wait.
    pub(super) async fn check_pack(
        &self,
        session: &mut Session,
        pack: &PackName,
        statements: &GenerationStatements,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for statement in statements.on(&self.pool.destination.name) {
            let name = &statement.name;
            // A statement runs with the destination's login, so an admin must approve its text, unless the destination
            // trusts the whole pack.
            if !self.target.trusted_packs.contains(pack) && !statements.approved().contains(statement) {
                problems.push(format!("in pack `{pack}`, statement `{name}` is not approved"));
                continue;
            }
            let checked = match statements::parse(statement, &self.target) {
                Ok(parsed) => session.check(&parsed).await.map_err(|error| format!("statement `{name}`: {error}")),
                Err(error) => Err(error.to_string()),
            };
            problems.extend(checked.err().map(|problem| format!("in pack `{pack}`, {problem}")));
        }
        problems
    }
}
