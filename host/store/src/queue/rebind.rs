//! Gives the active generation to runs that have not started, if that is safe.
//!
//! A run is *outdated* if its generation is no longer the active one. [`Rule`] decides whether such a run moves, and
//! [`StayReason`] lists why it may not.
//!
//! The claim of an outdated run moves it instead of leasing it. That covers every origin, and needs no agreement
//! between hosts, because it reads the active generation from the database. An activation also goes through the runs
//! and timers that exist, so that it can report them, and so that their generation can retire even if it cannot be
//! loaded. Creating every run on the active generation would not be enough, because another can be activated while it
//! is queued.

use std::collections::{BTreeMap, BTreeSet};

use forebay_api::{MovedRuns, StayingRuns};
use forebay_core::model::generation::{EntryPoints, StayReason};
use forebay_core::model::names::{PackName, RouteName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, query, row_struct};

use super::candidate::Candidate;
use super::drain::{DRAIN_ROWS_MAX, DrainTarget, move_to};
use super::unfinished::{BATCH_ROWS, Selection, UnfinishedRun};
use crate::StoreError;
use crate::commit::rewind::record;
use crate::commit::transaction::Transaction;
use crate::handles::Work;

const TARGET: &str = "
    SELECT active.number, active.entry_points, outdated.entry_points AS old_entry_points, pack.moves_runs
    FROM pack {join} generation AS active ON active.pack = pack.name AND active.number = pack.active_generation
    {join} generation AS outdated ON outdated.pack = pack.name AND outdated.number = :generation
    WHERE pack.name = :pack AND pack.active_generation <> :generation";

row_struct! {
    /// The active generation, compared with an outdated one.
    struct Target {
        number: GenerationNumber,
        /// Its routes, schedules and flows, each with what a queued run relies on, such as its keys and ordering.
        entry_points: EntryPoints,
        old_entry_points: EntryPoints,
        /// `false` if the operator has asked the activation to move nothing.
        moves_runs: bool,
    }
}

/// What decides whether the runs of one outdated generation move.
struct Rule {
    target: Target,
    /// When the latest rewind that no operator has acknowledged was noticed. A run from before it may look unstarted
    /// although it has made writes, and other code might not repeat those with the same idempotency keys.
    rewound_until: Option<Timestamp>,
}

/// `Ok` if a run moves.
type Verdict = Result<(), StayReason>;

impl Rule {
    /// Returns `None` if `generation` is active, or no generation is.
    async fn load(
        connection: &mut Connection<'_>,
        pack: &PackName,
        generation: GenerationNumber,
    ) -> Result<Option<Self>, SqlError> {
        let Some(target) = connection.query_optional(query!(TARGET, pack, generation)).await? else { return Ok(None) };
        let rewound_until = record::load(connection).await?.open().map(|rewind| rewind.noticed_at).max();
        Ok(Some(Self { target, rewound_until }))
    }

    fn for_run(&self, row: &UnfinishedRun, now: Timestamp) -> Verdict {
        // The steps that a run has recorded fit only the code that has made them.
        if row.has_steps() || row.is_executing(now) {
            return Err(StayReason::Started);
        }
        for_origin(row.origin)?;
        // The origin does not show that a run continues a child, but it keeps the child's parent.
        if row.run.kinship.parent_id.is_some() {
            return Err(StayReason::Child);
        }
        // The age of the chain's first run counts too, because a rewind may have lost any number of the later ones,
        // which are then created again. IDs contain the time of their creation.
        self.for_event(row.route.as_ref(), row.run.event_id.time().min(row.run.chain().time()))
    }

    /// Decides for work that goes back to an Event of `route` from the time `began_at`.
    fn for_event(&self, route: Option<&RouteName>, began_at: Timestamp) -> Verdict {
        let Target { entry_points, old_entry_points, moves_runs, .. } = &self.target;
        if !moves_runs {
            return Err(StayReason::Kept);
        }
        if self.rewound_until.is_some_and(|until| began_at <= until) {
            return Err(StayReason::Rewind);
        }
        if !route.is_some_and(|route| old_entry_points.agrees_with(entry_points, route)) {
            return Err(StayReason::Incompatible);
        }
        Ok(())
    }
}

/// A replay stays on the generation that was chosen for it. A child stays because its parent's code relies on the form
/// of its input and result.
fn for_origin(origin: RunOrigin) -> Verdict {
    match origin {
        RunOrigin::Replay => Err(StayReason::Replay),
        RunOrigin::Child => Err(StayReason::Child),
        RunOrigin::Route
        | RunOrigin::App
        | RunOrigin::Api
        | RunOrigin::Schedule
        | RunOrigin::Timer
        | RunOrigin::Successor
        | RunOrigin::Connection => Ok(()),
    }
}

/// Moves those of a claim's locked candidates that belong on the active generation, and returns the others.
pub(super) async fn before_claim(
    tx: &mut Transaction<'_>,
    mut candidates: Vec<Candidate>,
    now: Timestamp,
) -> Result<Vec<Candidate>, SqlError> {
    let mut outdated = BTreeMap::<_, Vec<i64>>::new();
    for row in &candidates {
        // This only spares the queries for runs that clearly stay. `apply` decides about the others.
        if row.is_outdated && row.journal_bytes == 0 && for_origin(row.origin).is_ok() {
            outdated.entry((row.scope.pack.clone(), row.scope.generation)).or_default().push(row.ordinal);
        }
    }
    for ((pack, generation), ordinals) in outdated {
        let verdicts = apply(tx, pack, generation, ordinals, now).await?;
        candidates.retain(|row| verdicts.get(&row.ordinal) != Some(&Ok(())));
    }
    Ok(candidates)
}

/// Moves those of the runs of `generation` with these ordinals that may move. Returns the verdicts by ordinal.
async fn apply(
    tx: &mut Transaction<'_>,
    pack: PackName,
    generation: GenerationNumber,
    ordinals: Vec<i64>,
    now: Timestamp,
) -> Result<BTreeMap<i64, Verdict>, SqlError> {
    let mut rows = UnfinishedRun::lock(tx, ordinals).await?;
    rows.retain(|row| row.scope.generation == generation);
    let Some(rule) = Rule::load(&mut tx.connection, &pack, generation).await? else { return Ok(BTreeMap::new()) };
    let verdicts = BTreeMap::from_iter(rows.iter().map(|row| (row.run.ordinal, rule.for_run(row, tx.time(now).lease))));
    rows.retain(|row| verdicts[&row.run.ordinal].is_ok());
    move_to(tx, &rows, rule.target.number);
    Ok(verdicts)
}

impl Work<'_> {
    /// Moves the unstarted runs and the timers of a pack to its active generation, and reports those that stay.
    ///
    /// # Errors
    ///
    /// Fails if the database does. The remaining runs then move when they are claimed.
    pub async fn rebind(self, pack: &PackName, now: Timestamp) -> Result<MovedRuns, StoreError> {
        let mut outdated = BTreeSet::new();
        for status in self.store.packs().list_generations(Some(pack)).await? {
            // `actions` are the generation's pending timers.
            if !status.generation.active && status.unfinished + status.actions > 0 {
                outdated.insert(status.generation.number);
            }
        }
        let mut report = MovedRuns::default();
        for generation in outdated {
            let mut counts = BTreeMap::new();
            self.rebind_timers(pack, generation, now, &mut counts).await?;
            self.rebind_runs(pack, generation, now, &mut counts).await?;
            report.moved += counts.remove(&Ok(())).unwrap_or(0);
            // The runs that wait for steps can be millions, and were not read. Whatever remains on the generation for
            // no other reason therefore counts as started.
            counts.remove(&Err(StayReason::Started));
            let started = self.undrained(pack, generation).await?.saturating_sub(counts.values().sum());
            counts.insert(Err(StayReason::Started), started);
            for (verdict, count) in counts {
                if let Err(reason) = verdict
                    && count > 0
                {
                    report.staying.push(StayingRuns { generation, reason, count });
                }
            }
        }
        Ok(report)
    }

    async fn rebind_runs(
        self,
        pack: &PackName,
        generation: GenerationNumber,
        now: Timestamp,
        counts: &mut BTreeMap<Verdict, u64>,
    ) -> Result<(), StoreError> {
        let mut after = i64::MIN;
        loop {
            let page = self.ordinals(pack, generation, Selection::Queued, after, DRAIN_ROWS_MAX).await?;
            for batch in page.chunks(BATCH_ROWS) {
                let pack = pack.clone();
                let batch = batch.to_vec();
                let write = self.store.write("rebind", move |tx| Box::pin(apply(tx, pack, generation, batch, now)));
                for verdict in write.await?.into_values() {
                    *counts.entry(verdict).or_default() += 1;
                }
            }
            let Some(&last) = page.get(DRAIN_ROWS_MAX - 1) else { return Ok(()) };
            after = last;
        }
    }

    async fn rebind_timers(
        self,
        pack: &PackName,
        generation: GenerationNumber,
        now: Timestamp,
        counts: &mut BTreeMap<Verdict, u64>,
    ) -> Result<(), StoreError> {
        let rule = Rule::load(&mut self.store.read_connection().await?.connection(), pack, generation).await?;
        let Some(rule) = rule else { return Ok(()) };
        let mut after = i64::MIN;
        loop {
            let page = self.pending_timers(pack, generation, after, DRAIN_ROWS_MAX).await?;
            let mut movable = Vec::new();
            for timer in &page {
                match rule.for_event(timer.route.as_ref(), timer.event_id.time()) {
                    Ok(()) => movable.push(timer.id),
                    stays => *counts.entry(stays).or_default() += 1,
                }
            }
            let target = DrainTarget::Generation(rule.target.number);
            *counts.entry(Ok(())).or_default() += self.drain_actions(&movable, generation, target, now).await?;
            let Some(last) = page.get(DRAIN_ROWS_MAX - 1) else { return Ok(()) };
            after = last.ordinal;
        }
    }
}
