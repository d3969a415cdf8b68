//! Reads installed packs and their generations. The writes are in `install`.
//!
//! A generation consists of its manifest and its WebAssembly component, which is stored in chunks. At most one
//! generation of a pack is *active* and gets new events. Older ones are still needed while they have unfinished runs or
//! pending actions. The supervisor polls these reads to decide what to route and load.
//!
//! `work_item_counter` has the number of WorkItems in each state.

pub(crate) mod install;
pub(crate) mod statements;

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use forebay_core::model::generation::{EntryPoints, GenerationStage};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::statements::GenerationStatements;
use forebay_core::model::time::Timestamp;
use forebay_sql::row::Rows;
use forebay_sql::{SqlError, Sum, columns, from_row, query, row_struct};
use sha2::{Digest, Sha256};

use crate::StoreError;
use crate::handles::Packs;

/// Maximum number of generations in a listing.
pub const GENERATIONS_SHOWN_MAX: u32 = 1_000;

const CHUNKS_PER_READ: usize = 4;

/// A generation that is active or has unfinished work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServingGeneration {
    /// Pack name.
    pub pack: PackName,
    /// Generation number.
    pub number: GenerationNumber,
    /// Whether new events use this generation. If not, it is only needed for unfinished work.
    pub active: bool,
    /// Time of its most recent activation.
    pub activated_at: Option<Timestamp>,
    /// Whether it has a run that is ready, delayed or leased. A leased one can be claimed again if its lease expires.
    pub has_claimable: bool,
    /// Whether its pack has any run, even a finished one. A host that has just started uses this to guess which packs
    /// are worth loading in advance.
    pub pack_has_runs: bool,
}

row_struct! {
    /// Metadata of an installed generation.
    #[derive(Debug, Clone)]
    pub struct Generation {
        /// Pack name.
        pub pack: PackName,
        /// Generation number.
        pub number: GenerationNumber,
        /// Whether new events use this generation.
        pub active: bool,
        /// SHA-256 of the pack file.
        pub digest: [u8; 32],
        /// SHA-256 of the component.
        pub component_digest: [u8; 32],
        /// Size of the component in bytes.
        pub component_bytes: u64,
        /// Installation time.
        pub installed_at: Timestamp,
        /// Time of the most recent activation.
        pub activated_at: Option<Timestamp>,
        /// Set while it takes no new work, which precedes its deletion.
        pub closed_at: Option<Timestamp>,
        /// Manifest source.
        pub manifest: String,
        /// The JSON that [`Self::statements`] parses.
        pub statements: String,
    }
}

/// A generation and its outstanding work.
#[derive(Debug, Clone)]
pub struct GenerationStatus {
    /// Generation metadata.
    pub generation: Generation,
    /// Number of unfinished WorkItems.
    pub unfinished: u64,
    /// Number of actions (timers) that have yet to start their runs.
    pub actions: u64,
}

/// What is stored of a generation's manifest.
#[derive(Debug, Clone, Default)]
pub struct StoredManifest {
    /// Its source.
    pub text: String,
    /// Its routes, flows and schedules, which decide whether runs can move to it from another generation.
    pub entry_points: EntryPoints,
    /// The SQL statements that its flows can run on the operator's databases, each of which an admin may have to
    /// approve. Approvals that were given for earlier generations are carried over.
    pub statements: GenerationStatements,
}

/// Result of [`Packs::install`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstallOutcome {
    /// Generation number of the pack file.
    pub number: GenerationNumber,
    /// `false` if the pack file was already installed.
    pub is_new: bool,
}

/// Whether an installation also activates the generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallMode {
    /// Leaves the active generation unchanged.
    Staged,
    /// Activates the generation in the same transaction.
    Active,
}

/// Result of [`Packs::activate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ActivateOutcome {
    /// The active generation was changed.
    Activated {
        /// The previously active generation.
        previous: Option<GenerationNumber>,
    },
    /// The generation was already active.
    AlreadyActive,
    /// The active generation is not the expected one.
    Conflict {
        /// The currently active generation.
        active: Option<GenerationNumber>,
    },
    /// The pack or generation does not exist.
    NotFound,
}

impl GenerationStatus {
    /// Returns the generation's lifecycle stage.
    pub fn stage(&self) -> GenerationStage {
        let unfinished = self.unfinished + self.actions;
        if self.generation.closed_at.is_some() && unfinished == 0 {
            return GenerationStage::Closed;
        }
        GenerationStage::new(self.generation.active, self.generation.activated_at.is_some(), unfinished)
    }
}

impl Packs<'_> {
    /// Returns the generations that are active or have unfinished WorkItems or actions, ordered by pack and number.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn serving_generations(self) -> Result<Vec<ServingGeneration>, StoreError> {
        self.store.query_all(query!(SERVING)).await
    }

    /// Returns the pack, number and digest of every generation of `pack`, or of all packs.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn digests(
        self,
        pack: Option<&PackName>,
    ) -> Result<Vec<(PackName, GenerationNumber, [u8; 32])>, StoreError> {
        Ok(self.store.query(query!(DIGESTS, pack)).await?.all(columns!(pack, number, digest))?)
    }

    /// Returns those of `packs` that have no generation.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn without_generations(self, packs: &[PackName]) -> Result<Vec<PackName>, StoreError> {
        self.store.query_all(packs.iter().map(|pack| query!(WITHOUT_GENERATIONS, pack))).await
    }

    /// Looks up a generation by number.
    ///
    /// If the database loses its latest commits, as when a lagging replica is promoted, the number can go to another
    /// pack file. The read is therefore witnessed, so the host drops its caches if what it has read is lost.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn generation(self, pack: &PackName, number: GenerationNumber) -> Result<Option<Generation>, StoreError> {
        Ok(self.store.query_witnessed("generation", vec![query!(GENERATION, pack, number)]).await?.pop())
    }

    /// Looks up a generation number by the digest of its pack file. A [startup file](Self::record_startup_file) is
    /// found even if its generation has been deleted, so that a restart with that old file does not deploy it again.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn generation_by_digest(
        self,
        pack: &PackName,
        digest: [u8; 32],
    ) -> Result<Option<GenerationNumber>, StoreError> {
        self.store.query_one(query!(BY_DIGEST, pack, digest)).await
    }

    /// Returns up to [`GENERATIONS_SHOWN_MAX`] generations of `pack`, newest first.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn generations(self, pack: &PackName) -> Result<Vec<Generation>, StoreError> {
        self.store.query_all(query!(GENERATIONS, pack, limit = GENERATIONS_SHOWN_MAX)).await
    }

    /// Returns up to [`GENERATIONS_SHOWN_MAX`] generations with their outstanding work, by pack and then newest first.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list_generations(self, pack: Option<&PackName>) -> Result<Vec<GenerationStatus>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let generations: Vec<Generation> =
            connection.query_all(query!(GENERATIONS, pack, limit = GENERATIONS_SHOWN_MAX)).await?;
        let unfinished = by_generation(connection.query(query!(UNFINISHED, pack)).await?)?;
        let actions = by_generation(connection.query(query!(ACTIONS)).await?)?;
        let mut statuses = Vec::with_capacity(generations.len());
        for generation in generations {
            let key = (generation.pack.clone(), generation.number);
            statuses.push(GenerationStatus {
                generation,
                unfinished: unfinished.get(&key).copied().unwrap_or(0),
                actions: actions.get(&key).copied().unwrap_or(0),
            });
        }
        Ok(statuses)
    }

    /// Loads a generation's component.
    ///
    /// # Errors
    ///
    /// [`StoreError::InvalidState`] if the digest does not match.
    pub async fn component(self, generation: &Generation) -> Result<Bytes, StoreError> {
        let expected = usize::try_from(generation.component_bytes).unwrap_or(usize::MAX);
        let mut component = BytesMut::new();
        for first in (0_usize..).step_by(CHUNKS_PER_READ) {
            let chunks = query!(CHUNKS, digest = generation.component_digest, first, end = first + CHUNKS_PER_READ);
            let chunks: Vec<Bytes> = self.store.query_all(chunks).await?;
            chunks.iter().for_each(|chunk| component.extend_from_slice(chunk));
            if chunks.is_empty() || component.len() >= expected {
                break;
            }
        }
        let component = component.freeze();
        if Sha256::digest(&component)[..] == generation.component_digest {
            return Ok(component);
        }
        Err(StoreError::InvalidState(format!(
            "the stored component of generation {} of pack `{}` is corrupt ({} of {expected} bytes): install the pack \
             file under a new version and activate it",
            generation.number,
            generation.pack,
            component.len()
        )))
    }
}

fn by_generation(counts: Rows) -> Result<BTreeMap<(PackName, GenerationNumber), u64>, SqlError> {
    let counts = counts.all(columns!(pack, generation, count))?;
    Ok(counts.into_iter().map(|(pack, generation, Sum(count))| ((pack, generation), count)).collect())
}

/// Counts pending actions by pack and generation. `open_action` is an action's generation until the action has ended,
/// and NULL for all other messages.
const ACTIONS: &str = "
    SELECT action_pack AS pack, open_action AS generation, count(*) AS count FROM message
    WHERE open_action IS NOT NULL GROUP BY action_pack, open_action";

/// Selects generations that are active, or have claimable or waiting WorkItems or pending actions.
///
/// Reads the rows and not the counters, because a wrong counter would strand work on an unloaded generation. Blocked
/// rows can be ignored, since each waits behind the first run of its ordering lane. Waiting rows, whose runs are
/// suspended until a request or a timer ends, have no index, so their counter is used. That is safe, because they
/// become claimable before they run.
pub(crate) const SERVING: &str = "
    SELECT generation.pack, generation.number, generation.number = pack.active_generation AS active, activated_at,
        {has_claimable} AS has_claimable,
        (SELECT 1 FROM work_item_counter AS counter WHERE counter.pack = pack.name AND count > 0 LIMIT 1) IS NOT NULL
            AS pack_has_runs
    FROM generation JOIN pack ON pack.name = generation.pack
    WHERE generation.number = pack.active_generation
        OR {has_claimable}
        OR EXISTS (SELECT 1 FROM message
            WHERE message.action_pack = generation.pack AND message.open_action = generation.number)
        OR (SELECT sum(count) FROM work_item_counter AS counter
            WHERE counter.pack = generation.pack AND counter.work_type IN ({any_work_type})
                AND counter.generation = generation.number AND counter.state = {waiting}) > 0
    ORDER BY generation.pack, generation.number";

const GENERATION: &str = "
    SELECT generation.pack, number, number = active_generation AS active, digest, component_digest, component_bytes,
        installed_at, activated_at, closed_at, manifest, statements
    FROM generation JOIN pack ON name = generation.pack
    WHERE generation.pack = :pack AND number = :number";

/// `:pack IS NOT NULL` leaves out the rows of NULLs with which a batch is padded on SQLite.
const WITHOUT_GENERATIONS: &str = "
    SELECT :pack AS pack FROM {batch} WHERE :pack IS NOT NULL AND NOT EXISTS (SELECT 1 FROM generation WHERE pack = :pack)";

const DIGESTS: &str = "SELECT pack, number, digest FROM generation WHERE :pack IS NULL OR pack = :pack";

const BY_DIGEST: &str = "
    SELECT coalesce((SELECT number FROM generation WHERE pack = :pack AND digest = :digest),
        (SELECT number FROM startup_file WHERE pack = :pack AND digest = :digest))";

const GENERATIONS: &str = "
    SELECT generation.pack, number, number = active_generation AS active, digest, component_digest, component_bytes,
        installed_at, activated_at, closed_at, manifest, statements
    FROM generation JOIN pack ON name = generation.pack
    WHERE (:pack IS NULL OR generation.pack = :pack) ORDER BY generation.pack, number DESC LIMIT :limit";

/// Counts non-terminal WorkItems by pack and generation.
const UNFINISHED: &str = "
    SELECT pack, generation, sum(count) AS count FROM work_item_counter
    WHERE state < {done} AND (:pack IS NULL OR pack = :pack) GROUP BY pack, generation";

const CHUNKS: &str = "
    SELECT bytes FROM component_chunk WHERE digest = :digest AND position >= :first AND position < :end
    ORDER BY position";

from_row!(ServingGeneration { pack, number, active, activated_at, has_claimable, pack_has_runs });
