//! Checks that a delivery's namespace and generation exist (its authority rows).

use std::collections::HashSet;

use forebay_core::model::names::{Namespace, PackName};
use forebay_core::model::pack::GenerationNumber;

use crate::engine::connection::Connection;
use crate::engine::dialect::Engine;
use crate::engine::row::FromColumns;
use crate::engine::statement::sorted;
use crate::engine::statement::{ReadBatch, ReadHandle, ReadResults, Statement};
use crate::engine::values::Values;
use crate::error::StoreError;

static NAMESPACES: Statement = Statement::select(
    "(name)",
    "SELECT namespace.name FROM requested {join} namespace ON namespace.name = requested.name \
     AND namespace.deleted_at IS NULL",
);

static GENERATIONS: Statement = Statement::select(
    "(pack, number)",
    "SELECT generation.pack, generation.number FROM requested \
     {join} generation ON generation.pack = requested.pack AND generation.number = requested.number",
);

/// Namespaces and generations known to exist.
///
/// Generations are never deleted, so they are cached and never locked. An activation need not wait for deliveries either:
/// a generation is served for as long as it has unfinished work, whenever that work commits.
///
/// Namespaces are cached only by SQLite's single writer, which sees every deletion. On a server they are read with the
/// transaction's first query. They are not locked: erasure waits until such transactions have ended.
#[derive(Default)]
pub(crate) struct Authority {
    namespaces: HashSet<Namespace>,
    generations: HashSet<(PackName, GenerationNumber)>,
}

impl Authority {
    /// Reads the given generations, unless all of them are cached.
    pub(crate) async fn refresh(
        &mut self,
        connection: &mut Connection<'_>,
        generations: HashSet<(PackName, GenerationNumber)>,
    ) -> Result<(), sqlx::Error> {
        if !generations.is_subset(&self.generations) {
            self.generations.extend(Self::load(connection, HashSet::new(), generations).await?.generations);
        }
        Ok(())
    }

    /// Adds the query for `namespaces` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn look_up<'a>(
        &mut self,
        engine: Engine,
        reads: &mut ReadBatch,
        namespaces: impl Iterator<Item = &'a Namespace>,
    ) -> ReadHandle {
        if engine.is_server() {
            self.namespaces.clear();
        }
        let unknown = namespaces.filter(|namespace| !self.namespaces.contains(*namespace)).collect();
        reads.push(&NAMESPACES, sorted(unknown), Values::bind_one)
    }

    pub(crate) fn receive(&mut self, results: &ReadResults, handle: ReadHandle) -> Result<(), sqlx::Error> {
        self.namespaces.extend(results.decode(handle, Namespace::read)?);
        Ok(())
    }

    /// Evicts a namespace that this transaction deletes.
    pub(crate) fn forget(&mut self, namespace: &Namespace) {
        self.namespaces.remove(namespace);
    }

    pub(crate) fn check_namespace(&self, namespace: &Namespace) -> Result<(), StoreError> {
        if self.namespaces.contains(namespace) {
            Ok(())
        } else {
            Err(StoreError::Rejected(format!("namespace `{namespace}` not found")))
        }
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
        self.check_namespace(namespace)?;
        if !self.generations.contains(&(pack.clone(), generation)) {
            return Err(StoreError::Rejected(format!("pack `{pack}` has no generation {generation}")));
        }
        Ok(())
    }
}

/// Drops the rows whose namespace was deleted, for writes that can trail their cause by any length of time.
pub(crate) async fn retain_existing<T>(
    connection: &mut Connection<'_>,
    rows: &mut Vec<T>,
    namespace: fn(&T) -> &Namespace,
) -> Result<(), sqlx::Error> {
    let names = rows.iter().map(namespace).cloned().collect();
    let existing = Authority::load(connection, names, HashSet::new()).await?.namespaces;
    rows.retain(|row| existing.contains(namespace(row)));
    Ok(())
}
