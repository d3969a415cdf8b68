//! Tells a host where work is, with one statement for all packs, generations and classes.
//!
//! The result of that statement is a [`Survey`]. Schedulers and the loader of generations share the latest one, and callers
//! that need a newer one at the same time share the query. This host's own commits need none: they wake the schedulers of
//! the packs that they concern, and their generations count as having work until a later survey says otherwise.
//!
//! A generation's code is loaded when it has work. An *announcement* says that there may be work, but not where, and so
//! causes a survey. It comes from another host, or from a commit of this one that cannot name its generations.
//!
//! A survey relies on `work_item_counter`, which has the number of rows in each state. Those counts can be wrong, so it
//! is only a hint (A11). Schedulers also poll with claims, and the loader reads the rows themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;
use forebay_sql::{query, row_struct};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::StoreError;
use crate::handles::Surveys;

/// Interval at which a shared database is surveyed for the changes of other hosts, and at which a failure is retried.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Takes one index seek for each class of the generations that have delayed or leased rows.
///
/// `sort_key` is the due time of a delayed row and the lease expiry of a processing one. The index is ordered by class
/// and `ready_tenant` (empty for such rows) before that, so the minimum is read for each class. Ready rows need no
/// time, and the last condition keeps only one class for them, so that their total is counted once.
const SURVEY: &str = "
    SELECT pack, generation, state, total, CASE WHEN state <> {ready} THEN (
        SELECT {min}(sort_key) FROM work_item {index:work_item_claim}
        WHERE pack = counter.pack AND work_type = counter.work_type AND generation = counter.generation
            AND state = counter.state AND state IN ({claimable}) AND queue_class = class.code AND ready_tenant = '')
        END AS ends_at
    FROM (
        SELECT pack, work_type, generation, state, sum(count) AS total
        FROM work_item_counter {indexed_by:work_item_counter_state}
        WHERE state IN ({claimable}) AND work_type IN ({any_work_type})
        GROUP BY state, pack, work_type, generation HAVING sum(count) > 0) AS counter
    CROSS JOIN (SELECT {interactive} AS code UNION ALL SELECT {default} UNION ALL SELECT {bulk}) AS class
    WHERE state <> {ready} OR class.code = {default}";

type GenerationKey = (PackName, GenerationNumber);

row_struct! {
    struct SurveyRow {
        pack: PackName,
        generation: GenerationNumber,
        state: WorkState,
        total: u64,
        ends_at: Option<Timestamp>,
    }
}

/// The claimable runs of a generation. Times are on the host's clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueState {
    /// The number of ready runs.
    pub ready: u64,
    /// The earliest end of a delay.
    pub delay_ends_at: Option<Timestamp>,
    /// The earliest end of a lease.
    pub lease_ends_at: Option<Timestamp>,
}

impl QueueState {
    /// Returns the earliest time at which a run becomes claimable without a commit.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.delay_ends_at.into_iter().chain(self.lease_ends_at).min()
    }

    /// Returns `true` if a run is claimable at `time`.
    pub fn has_work_by(&self, time: Timestamp) -> bool {
        self.ready > 0 || self.next_expiry().is_some_and(|expiry| expiry <= time)
    }
}

/// Where work was at one moment.
#[derive(Debug, Default)]
pub struct Survey {
    /// Counts this host's surveys from 1.
    number: u64,
    /// How often other hosts had announced work when it began.
    pub announcements: u64,
    /// The generations that have ready, delayed or leased runs.
    pub queues: BTreeMap<GenerationKey, QueueState>,
}

/// The work that a commit has made claimable, or whose time of becoming so it has changed.
#[derive(Debug)]
pub(crate) enum ChangedWork {
    Of(BTreeSet<GenerationKey>),
    /// The generations are unknown, for example because it is uncertain whether the commit has taken effect.
    Anywhere,
}

/// What the handles of a store share.
#[derive(Default)]
pub(crate) struct WorkSignals {
    state: Mutex<State>,
    latest: watch::Sender<Arc<Survey>>,
    /// Held during the query.
    surveying: Arc<tokio::sync::Mutex<()>>,
    announcements: watch::Sender<u64>,
    /// Notified when a generation is added to [`State::changed`].
    new_work: Notify,
}

#[derive(Default)]
struct State {
    /// The number of surveys that have begun.
    begun: u64,
    /// The generations that this host's commits have changed, each with the last survey that may have missed that.
    changed: BTreeMap<GenerationKey, u64>,
    /// The last survey that may have missed a change to any generation.
    outdated: u64,
    subscribers: BTreeMap<PackName, watch::Sender<u64>>,
}

impl WorkSignals {
    /// Records that another host has work to spare.
    pub(crate) fn announce(&self) {
        self.announcements.send_modify(|count| *count += 1);
    }

    /// Records a commit of this host.
    pub(crate) fn record(&self, work: &ChangedWork) {
        let State { begun, changed, outdated, subscribers } = &mut *self.state.lock();
        let ChangedWork::Of(generations) = work else {
            *outdated = *begun;
            for subscriber in subscribers.values() {
                subscriber.send_modify(|count| *count += 1);
            }
            // This causes a survey, which finds the generations that are not loaded.
            return self.announce();
        };
        for key @ (pack, _) in generations {
            if changed.insert(key.clone(), *begun).is_none() {
                self.new_work.notify_one();
            }
            if let Some(subscriber) = subscribers.get(pack) {
                subscriber.send_modify(|count| *count += 1);
            }
        }
    }
}

impl<'s> Surveys<'s> {
    fn signals(self) -> &'s WorkSignals {
        &self.store.writer.notifiers.work
    }

    /// Subscribes to this host's commits that make work of `pack` claimable. A claim may still find nothing.
    pub fn subscribe(self, pack: &PackName) -> watch::Receiver<u64> {
        let subscribers = &mut self.signals().state.lock().subscribers;
        subscribers.retain(|_, subscriber| !subscriber.is_closed());
        subscribers.entry(pack.clone()).or_default().subscribe()
    }

    /// Subscribes to the announcements that some pack has work.
    pub fn subscribe_announcements(self) -> watch::Receiver<u64> {
        self.signals().announcements.subscribe()
    }

    /// Returns the latest survey, and the generations to which this host has given work since.
    pub fn latest(self) -> (Arc<Survey>, BTreeSet<GenerationKey>) {
        let state = self.signals().state.lock();
        (Arc::clone(&self.signals().latest.borrow()), state.changed.keys().cloned().collect())
    }

    /// Waits until [`Self::latest`] lists another generation. Only one caller may wait.
    pub async fn new_work(self) {
        self.signals().new_work.notified().await;
    }

    /// Returns `false` if the generation has nothing to claim at `now`, as far as this host knows.
    pub fn may_have_work(self, pack: &PackName, generation: GenerationNumber, now: Timestamp) -> bool {
        let key = (pack.clone(), generation);
        let state = self.signals().state.lock();
        let survey = self.signals().latest.borrow();
        // A survey that began before a change to unknown generations cannot rule out work anywhere.
        survey.number <= state.outdated
            || state.changed.contains_key(&key)
            || survey.queues.get(&key).is_some_and(|queue| queue.has_work_by(now))
    }

    /// Returns a survey that has begun after this call.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn take(self) -> Result<Arc<Survey>, StoreError> {
        let begun = self.signals().state.lock().begun;
        self.after(begun).await
    }

    /// Waits for a later survey than `known`. If nobody else takes one, this does after an announcement, or when a shared
    /// database is due to be polled.
    pub async fn next(self, known: &Survey) -> Arc<Survey> {
        let mut latest = self.signals().latest.subscribe();
        let mut announcements = self.subscribe_announcements();
        tokio::select! {
            biased;
            _ = latest.wait_for(|survey| survey.number > known.number) => {}
            _ = announcements.wait_for(|count| *count > known.announcements) => {}
            () = self.store.pause(POLL_INTERVAL), if self.store.is_shared() => {}
        }
        self.retry_after(known.number).await
    }

    /// Like [`Self::take`], but waits out failures, which the store's health reports.
    pub async fn take_patiently(self) -> Arc<Survey> {
        let begun = self.signals().state.lock().begun;
        self.retry_after(begun).await
    }

    async fn retry_after(self, number: u64) -> Arc<Survey> {
        loop {
            if let Ok(survey) = self.after(number).await {
                return survey;
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a survey with a higher number.
    async fn after(self, number: u64) -> Result<Arc<Survey>, StoreError> {
        let guard = Arc::clone(&self.signals().surveying).lock_owned().await;
        let latest = Arc::clone(&self.signals().latest.borrow());
        if latest.number > number {
            return Ok(latest);
        }
        // Cancelling the query would cost the pool a connection, and other callers their answer.
        let store = self.store.clone();
        let task = env::spawn("survey", async move {
            let _guard = guard;
            store.surveys().query().await
        });
        task.await.map_err(|error| StoreError::Unavailable(format!("the survey of the queues failed: {error}")))?
    }

    async fn query(self) -> Result<Arc<Survey>, StoreError> {
        let signals = self.signals();
        let mut survey = Survey { announcements: *signals.announcements.borrow(), ..Survey::default() };
        survey.number = {
            let mut state = signals.state.lock();
            state.begun += 1;
            state.begun
        };
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let rows: Vec<SurveyRow> = connection.query_all(query!(SURVEY)).await?;
        // The stored times may be on the database's clock, while callers sleep by the host's, so they are converted.
        // `trusted` is the database's time without any sudden jump that the host does not believe yet.
        let mut offset_ms = 0;
        if rows.iter().any(|row| row.ends_at.is_some())
            && let Some(time) = self.store.read_database_time(&mut connection).await?
        {
            // The host's clock is read second, so the offset is never too large, and nobody wakes before a row is claimable.
            offset_ms = time.now.trusted.as_millis() - self.store.env.now().as_millis();
        }
        for SurveyRow { pack, generation, state, total, ends_at } in rows {
            let queue = survey.queues.entry((pack, generation)).or_default();
            let ends_at = ends_at.map(|at| at.shifted(-offset_ms)).into_iter();
            match state {
                WorkState::Delayed => queue.delay_ends_at = ends_at.chain(queue.delay_ends_at).min(),
                WorkState::Processing => queue.lease_ends_at = ends_at.chain(queue.lease_ends_at).min(),
                _ => queue.ready += total,
            }
        }
        let survey = Arc::new(survey);
        let mut state = signals.state.lock();
        // This survey began after the other changes were committed, so it includes them.
        state.changed.retain(|_, missed_by| *missed_by >= survey.number);
        signals.latest.send_replace(Arc::clone(&survey));
        Ok(survey)
    }
}
