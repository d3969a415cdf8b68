//! Checks that a delivery's namespace and generation exist (its authority rows).

use std::collections::HashSet;

use forebay_core::model::names::{Namespace, PackName};
use forebay_core::model::pack::GenerationNumber;

use crate::engine::connection::Connection;
use crate::engine::row::FromColumns;
use crate::engine::statement::sorted;
use crate::engine::statement::{ReadBatch, Statement};
use crate::error::StoreError;

static NAMESPACES: Statement = Statement::select(
    "(name)",
    "SELECT namespace.name FROM requested {join} namespace ON namespace.name = requested.name",
);

static GENERATIONS: Statement = Statement::select(
    "(pack, number)",
    "SELECT generation.pack, generation.number FROM requested \
     {join} generation ON generation.pack = requested.pack AND generation.number = requested.number",
);

/// Namespaces and generations known to exist.
///
/// These rows are never deleted, so they are cached and never locked. An activation need not wait for deliveries either:
/// a generation is served for as long as it has unfinished work, whenever that work commits.
#[derive(Default)]
pub(crate) struct Authority {
    namespaces: HashSet<Namespace>,
    generations: HashSet<(PackName, GenerationNumber)>,
}

impl Authority {
    /// Reads the rows for `keys`, unless all of them are cached.
    pub(crate) async fn refresh(
        &mut self,
        connection: &mut Connection<'_>,
        keys: &[(&Namespace, &PackName, GenerationNumber)],
    ) -> Result<(), sqlx::Error> {
        if keys.iter().any(|&(namespace, pack, number)| self.check(namespace, pack, number).is_err()) {
            let namespaces = keys.iter().map(|&(namespace, ..)| namespace.clone()).collect();
            let generations = keys.iter().map(|&(_, pack, number)| (pack.clone(), number)).collect();
            let loaded = Self::load(connection, namespaces, generations).await?;
            self.namespaces.extend(loaded.namespaces);
            self.generations.extend(loaded.generations);
        }
        Ok(())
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
