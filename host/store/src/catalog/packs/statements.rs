//! Stores the SQL statements that each generation of a pack declares for database destinations, and which of them an
//! admin has approved.
//!
//! A generation's flows call these statements by name, to run them on the operator's own databases.
//!
//! The supervisor writes the approvals during a rollout, and the publisher reads them before it runs a statement. They
//! are stored as JSON apart from the manifest, so that the publisher needs no manifest parser. Only the approvals ever
//! change.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::statements::GenerationStatements;
use forebay_sql::{corrupt, query, row_struct};

use super::Generation;
use crate::StoreError;
use crate::handles::Packs;

const OF_RUN: &str = "
    SELECT installed.pack, installed.number, installed.digest
    FROM work_item JOIN generation AS installed
        ON installed.pack = work_item.pack AND installed.number = work_item.generation
    WHERE work_item.id = :run";

const STATEMENTS: &str = "SELECT statements FROM generation WHERE pack = :pack AND digest = :digest";

const OF_ACTIVE: &str = "
    SELECT generation.pack, statements FROM generation JOIN pack ON name = generation.pack
    WHERE number = active_generation ORDER BY generation.pack";

const OF_ALL: &str = "SELECT pack, statements FROM generation ORDER BY pack, number";

const SET_STATEMENTS: &str = "UPDATE generation SET statements = :statements WHERE pack = :pack AND digest = :digest";

row_struct! {
    /// The generation that a run is on.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct RunGeneration {
        /// Pack name.
        pub pack: PackName,
        /// Generation number.
        pub number: GenerationNumber,
        /// SHA-256 of the pack file, by which hosts cache the statements. A number would not do, because it can go to
        /// another file after the database has lost commits.
        pub digest: [u8; 32],
    }
}

row_struct! {
    struct StoredStatements {
        pack: PackName,
        statements: String,
    }
}

fn decode(json: &str) -> Result<GenerationStatements, StoreError> {
    serde_json::from_str(json).map_err(|error| corrupt("statements", error).into())
}

fn decode_all(rows: Vec<StoredStatements>) -> Result<Vec<(PackName, GenerationStatements)>, StoreError> {
    rows.into_iter().map(|row| Ok((row.pack, decode(&row.statements)?))).collect()
}

impl Generation {
    /// Returns its SQL statements.
    ///
    /// # Errors
    ///
    /// Fails if they have a key that this version does not know.
    pub fn statements(&self) -> Result<GenerationStatements, StoreError> {
        decode(&self.statements)
    }
}

impl Packs<'_> {
    /// Returns the generation that `run` is on now, unless either has been deleted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn generation_of_run(self, run: WorkItemId) -> Result<Option<RunGeneration>, StoreError> {
        self.store
            .read_with_timeout("generation_of_run", async |connection| {
                Ok(connection.query_optional::<RunGeneration, _>(query!(OF_RUN, run)).await?)
            })
            .await
    }

    /// Returns the statements of the generation with this `digest`.
    ///
    /// The caller caches the approvals, which must not outlive a database that loses them, as in a failover to a
    /// lagging replica. The read is therefore witnessed, so the host drops its caches after such a loss.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn statements(self, pack: &PackName, digest: [u8; 32]) -> Result<GenerationStatements, StoreError> {
        let rows: Vec<String> =
            self.store.query_witnessed("statements", vec![query!(STATEMENTS, pack, digest)]).await?;
        match rows.first() {
            Some(json) => decode(json),
            None => Ok(GenerationStatements::default()),
        }
    }

    /// Returns the statements of each pack's active generation.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn active_statements(self) -> Result<Vec<(PackName, GenerationStatements)>, StoreError> {
        decode_all(self.store.query_all(query!(OF_ACTIVE)).await?)
    }

    /// Returns the statements of every stored generation.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn all_statements(self) -> Result<Vec<(PackName, GenerationStatements)>, StoreError> {
        decode_all(self.store.query_all(query!(OF_ALL)).await?)
    }

    /// Stores the approvals in `statements` for the generation with this `digest`.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn set_approvals(
        self,
        pack: &PackName,
        digest: [u8; 32],
        statements: &GenerationStatements,
    ) -> Result<(), StoreError> {
        let statements = serde_json::json!(statements).to_string();
        self.store.write_queries("set_approvals", vec![query!(SET_STATEMENTS, pack, digest, statements)]).await
    }
}
