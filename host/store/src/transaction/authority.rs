//! Checks that a delivery's namespace and generation exist (its authority rows).

use std::collections::HashSet;

use forebay_core::model::names::{Namespace, PackName};
use forebay_core::model::pack::GenerationNumber;

use crate::engine::connection::Connection;
use crate::engine::dialect::{Engine, Lock};
use crate::engine::row::FromColumns;
use crate::engine::statement::sorted;
use crate::engine::statement::{ReadBatch, Statement};
use crate::error::StoreError;

static NAMESPACES: Statement = Statement::lock(
    "(name)",
    "SELECT namespace.name FROM requested {join} namespace ON namespace.name = requested.name",
    Lock::Share,
);

/// Also locks the pack row, which serializes materialization with activation.
static GENERATIONS: Statement = Statement::lock(
    "(pack, number)",
    "SELECT generation.pack, generation.number FROM requested {join} pack ON pack.name = requested.pack \
     {join} generation ON generation.pack = requested.pack AND generation.number = requested.number",
    Lock::Share,
);

/// Namespaces and generations known to exist. These rows are never deleted.
///
/// The single SQLite writer caches them across transactions. On a shared database, every transaction reads and locks
/// them again.
#[derive(Default)]
pub(crate) struct Authority {
    namespaces: HashSet<Namespace>,
    generations: HashSet<(PackName, GenerationNumber)>,
}

impl Authority {
    /// Returns an authority that covers `keys`. Cached rows are reused only on SQLite.
    pub(crate) async fn refresh(
        self,
        connection: &mut Connection<'_>,
        keys: &[(&Namespace, &PackName, GenerationNumber)],
    ) -> Result<Self, sqlx::Error> {
        let mut authority = if connection.engine() == Engine::Sqlite { self } else { Self::default() };
        if keys.iter().any(|&(namespace, pack, number)| authority.check(namespace, pack, number).is_err()) {
            let namespaces = keys.iter().map(|&(namespace, ..)| namespace.clone()).collect();
            let generations = keys.iter().map(|&(_, pack, number)| (pack.clone(), number)).collect();
            let loaded = Self::load(connection, namespaces, generations).await?;
            authority.namespaces.extend(loaded.namespaces);
            authority.generations.extend(loaded.generations);
        }
        Ok(authority)
    }

    pub(crate) async fn load(
        connection: &mut Connection<'_>,
        namespaces: HashSet<Namespace>,
        generations: HashSet<(PackName, GenerationNumber)>,
    ) -> Result<Self, sqlx::Error> {
        let mut reads = ReadBatch::new(connection.engine());
        let namespaces = reads.push(&NAMESPACES, sorted(namespaces), |values, name| {
            values.push(&name);
        });
        let generations = reads.push(&GENERATIONS, sorted(generations), |values, (pack, number)| {
            values.push(&pack).push(number);
        });
        let results = reads.fetch(connection).await?;
        Ok(Self {
            namespaces: results.decode(namespaces, FromColumns::read)?.into_iter().collect(),
            generations: results.decode(generations, FromColumns::read)?.into_iter().collect(),
        })
    }

    pub(crate) fn check(
        &self,
        namespace: &Namespace,
        pack: &PackName,
        generation: GenerationNumber,
    ) -> Result<(), StoreError> {
        if !self.namespaces.contains(namespace) {
            return Err(StoreError::Rejected(format!("namespace `{namespace}` not found")));
        }
        if !self.generations.contains(&(pack.clone(), generation)) {
            return Err(StoreError::Rejected(format!("pack `{pack}` has no generation {generation}")));
        }
        Ok(())
    }
}
