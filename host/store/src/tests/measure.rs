//! Measures operation costs with engine counters: VM steps on SQLite and row reads on servers.
//!
//! Every measured transaction is rolled back. OceanBase has no such counters, so the tests of costs leave it out.

use std::sync::atomic::{AtomicU64, Ordering};

use forebay_core::model::retention::RetentionPeriods;
use forebay_sql::migrations;
use forebay_sql::sequences::Sequences;

use super::*;
use crate::commit::transaction::{Transaction, TxClock, TxContext};
use crate::operations::query::live;
use crate::operations::retention;
use crate::queue::contention::{Attempt, Attempted};
use crate::queue::{claiming, finalize};

/// Samples per operation. The minimum is used, because warm-up and background work only ever add cost.
const SAMPLES: usize = 4;

/// Starts a store whose costs do not depend on how long a test takes.
///
/// PostgreSQL's autovacuum would otherwise analyze and prune the tables at some point during a slow test, which changes
/// query plans and the number of rows that they read. Tests that care about statistics collect them explicitly.
pub(super) async fn start_measured() -> Fixture {
    const DISABLE_AUTOVACUUM: &str = "
        DO $$ DECLARE name text; BEGIN
            FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = current_schema() LOOP
                EXECUTE format('ALTER TABLE %I SET (autovacuum_enabled = off)', name);
            END LOOP;
        END $$";
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    if raw.connection().engine() == Engine::Postgres {
        raw.connection().execute_raw(DISABLE_AUTOVACUUM).await.unwrap();
    }
    raw.close().await;
    let cost = fixture.read_cost(query!("SELECT name FROM tenant")).await;
    assert!(cost > 0, "this server does not count the rows that it reads, so any cost would pass");
    fixture
}

/// Costs of the queue operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Costs {
    /// Claiming 32 rows.
    pub(super) claim: u64,
    /// Renewing their leases.
    pub(super) renewal: u64,
    /// Finishing them.
    pub(super) finish: u64,
    /// Finishing one lane head and promoting its successor.
    pub(super) promotion: u64,
}

impl Costs {
    /// Returns `(operation, cost)` pairs.
    pub(super) fn named(self) -> [(&'static str, u64); 4] {
        [("claim", self.claim), ("renewal", self.renewal), ("finish", self.finish), ("promotion", self.promotion)]
    }

    fn min(self, other: Self) -> Self {
        Self {
            claim: self.claim.min(other.claim),
            renewal: self.renewal.min(other.renewal),
            finish: self.finish.min(other.finish),
            promotion: self.promotion.min(other.promotion),
        }
    }
}

/// Measures the cost between laps, excluding its own overhead.
struct Meter {
    steps: Arc<AtomicU64>,
    last: u64,
    overhead: u64,
}

impl Meter {
    async fn start(tx: &mut Transaction<'_>, steps: &Arc<AtomicU64>) -> Self {
        let mut meter = Self { steps: Arc::clone(steps), last: 0, overhead: 0 };
        meter.lap(tx).await;
        meter.overhead = meter.lap(tx).await;
        meter
    }

    /// Returns the cost since the previous lap.
    async fn lap(&mut self, tx: &mut Transaction<'_>) -> u64 {
        // Flush pending writes before reading the counters.
        tx.connection.modify(query!("SELECT 1")).await.unwrap();
        let now = self.steps.load(Ordering::Relaxed) + rows_read(tx).await;
        let spent = now - self.last - self.overhead;
        self.last = now;
        spent
    }
}

/// Returns the rows and index entries read by this session, or 0 on SQLite.
async fn rows_read(tx: &mut Transaction<'_>) -> u64 {
    let sql = match tx.connection.engine() {
        Engine::Sqlite => return 0,
        Engine::MySql { .. } => "SHOW SESSION STATUS LIKE 'Handler_read%'",
        Engine::Postgres => {
            "SELECT relname, pg_stat_get_xact_tuples_returned(oid) FROM pg_class \
             WHERE relnamespace = current_schema()::regnamespace"
        }
    };
    let counters: Vec<(String, u64)> = tx.connection.query_all(Query::unchecked(sql)).await.unwrap();
    counters.iter().map(|(_, rows)| rows).sum()
}

impl Fixture {
    /// Measures a claim of 32 rows from `classes`.
    pub(super) async fn claim_cost(&self, classes: QueueClasses) -> u64 {
        let mut cost = u64::MAX;
        for _ in 0..SAMPLES {
            let sample = self.measure(async |tx, meter| {
                self.claim_in(tx, classes, 32).await;
                meter.lap(tx).await
            });
            cost = cost.min(sample.await);
        }
        cost
    }

    /// Measures `claims` consecutive claims of 32 rows by one claimer, and returns the highest cost.
    pub(super) async fn highest_claim_cost(&self, claims: usize) -> u64 {
        self.measure(async |tx, meter| {
            // Exclude the cost of loading the schema.
            self.claim_in(tx, QueueClasses::ALL, 32).await;
            meter.lap(tx).await;
            let (shares, mut highest) = (TenantShares::default(), 0);
            for _ in 0..claims {
                let request = ClaimRequest { shares: shares.clone(), ..self.claim_request(32) };
                assert_eq!(claiming::apply(tx, vec![request]).await.unwrap().remove(0).unwrap().len(), 32);
                highest = meter.lap(tx).await.max(highest);
            }
            highest
        })
        .await
    }

    /// Applies `finishes` as one group, and rolls them back.
    pub(super) async fn try_finish_group(&self, finishes: Vec<Finish>) -> Vec<FinishOutcome> {
        let finishes = finishes.into_iter().map(Attempt::first).collect();
        let (results, _) =
            self.measure(async |tx, _| finalize::finish(tx, &mut ShardSet::default(), finishes).await.unwrap()).await;
        let outcome = |result| match result {
            Ok(Attempted::Done(outcome)) => outcome,
            other => panic!("{other:?}"),
        };
        results.into_iter().map(outcome).collect()
    }

    /// Measures a finish that must be applied.
    pub(super) async fn finish_cost(&self, finish: &Finish) -> u64 {
        self.min_cost(async |tx| {
            let attempts = vec![Attempt::first(finish.clone())];
            let (results, _) = finalize::finish(tx, &mut ShardSet::default(), attempts).await.unwrap();
            assert!(matches!(results[0], Ok(Attempted::Done(FinishOutcome::Applied))), "{results:?}");
        })
        .await
    }

    /// Measures `operation`.
    pub(super) async fn min_cost(&self, operation: impl AsyncFn(&mut Transaction<'_>)) -> u64 {
        let mut cost = u64::MAX;
        for _ in 0..SAMPLES {
            let sample = self.measure(async |tx, meter| {
                operation(tx).await;
                meter.lap(tx).await
            });
            cost = cost.min(sample.await);
        }
        cost
    }

    /// Measures each operation. Requires 32 ready `default` rows and a single lane of `interactive` rows.
    pub(super) async fn costs(&self) -> Costs {
        let mut costs = self.costs_once().await;
        for _ in 1..SAMPLES {
            costs = costs.min(self.costs_once().await);
        }
        costs
    }

    /// Returns the costs of selecting and of deleting one retention page.
    pub(super) async fn retention_costs(&self, category: RetentionCategory, policy: &RetentionPeriods) -> [u64; 2] {
        let cutoffs = policy.cutoffs(self.now());
        let mut costs = [u64::MAX; 2];
        for _ in 0..SAMPLES {
            let sample = self.measure(async |tx, meter| {
                let (_, mut requests) =
                    retention::find_candidates(&mut tx.connection, category, cutoffs, PurgeScan::after(None))
                        .await
                        .unwrap();
                let select_cost = meter.lap(tx).await;
                let removed = retention::apply(tx, requests.remove(0)).await.unwrap();
                assert!(removed.events + removed.messages >= 32, "{removed:?}");
                tx.write_counters();
                [select_cost, meter.lap(tx).await]
            });
            let sample = sample.await;
            costs = [costs[0].min(sample[0]), costs[1].min(sample[1])];
        }
        costs
    }

    /// Runs a search for events to its end. Returns the number of matches and the cost of each page.
    pub(super) async fn event_search_costs(&self, filter: &EventFilter) -> (usize, Vec<u64>) {
        self.search_costs(async |tx, page| {
            crate::operations::query::events::list(&mut tx.connection, filter, page).await.unwrap()
        })
        .await
    }

    /// Returns the length of the first page of a search for events, whether it is the last, and its cost.
    pub(super) async fn first_events(&self, filter: &EventFilter) -> (usize, bool, u64) {
        self.first_page(async |tx, page| {
            crate::operations::query::events::list(&mut tx.connection, filter, page).await.unwrap()
        })
        .await
    }

    /// Like [`Self::first_events`], for runs.
    pub(super) async fn first_runs(&self, filter: &RunFilter) -> (usize, bool, u64) {
        self.first_page(async |tx, page| {
            crate::operations::query::runs::list(&mut tx.connection, filter, None, page).await.unwrap()
        })
        .await
    }

    /// Like [`Self::first_events`], for messages.
    pub(super) async fn first_messages(&self, filter: &MessageFilter) -> (usize, bool, u64) {
        self.first_page(async |tx, page| {
            crate::operations::query::messages::list(&mut tx.connection, filter, page).await.unwrap()
        })
        .await
    }

    async fn first_page<T, Id>(
        &self,
        search: impl AsyncFn(&mut Transaction<'_>, PageRequest<Id>) -> Page<T, Id>,
    ) -> (usize, bool, u64) {
        self.measure(async |tx, meter| {
            let mut result = (0, false, u64::MAX);
            for _ in 0..SAMPLES {
                let page = search(tx, PageRequest { after: None, limit: 20 }).await;
                result = (page.items.len(), page.next.is_none(), result.2.min(meter.lap(tx).await));
            }
            result
        })
        .await
    }

    pub(super) async fn cheap_stats_cost(&self) -> u64 {
        self.measure(async |tx, meter| {
            live::read(&mut tx.connection, None, crate::operations::query::stats::Precision::Cheap, self.now().into())
                .await
                .unwrap();
            meter.lap(tx).await
        })
        .await
    }

    pub(super) async fn read_cost(&self, query: Query) -> u64 {
        self.measure(async |tx, meter| {
            tx.connection.query(query).await.unwrap();
            meter.lap(tx).await
        })
        .await
    }

    async fn search_costs<T, Id>(
        &self,
        search: impl AsyncFn(&mut Transaction<'_>, PageRequest<Id>) -> Page<T, Id>,
    ) -> (usize, Vec<u64>) {
        self.measure(async |tx, meter| {
            let (mut found, mut costs, mut after) = (0, Vec::new(), None);
            loop {
                let page = search(tx, PageRequest { after, limit: 100 }).await;
                found += page.items.len();
                costs.push(meter.lap(tx).await);
                after = page.next;
                if after.is_none() {
                    return (found, costs);
                }
            }
        })
        .await
    }

    async fn costs_once(&self) -> Costs {
        let (default, interactive) = (QueueClass::Default, QueueClass::Interactive);
        self.measure(async |tx, meter| {
            let items = self.claim_in(tx, QueueClasses::from_slice(&[default]), 32).await;
            let claim = meter.lap(tx).await;
            let rows = items.iter().map(|item| (item.id, item.lease, item.epoch)).collect();
            let renewal = Renewal { rows, lease_duration: LEASE, now: self.now() };
            let renewed = finalize::renewal::renew(tx, vec![renewal]).await.unwrap();
            assert_eq!(renewed[0].as_ref().unwrap().len(), 32);
            let renewal = meter.lap(tx).await;
            self.finish_in(tx, &items).await;
            let finish = meter.lap(tx).await;
            let head = self.claim_in(tx, QueueClasses::from_slice(&[interactive]), 1).await;
            meter.lap(tx).await;
            self.finish_in(tx, &head).await;
            let promotion = meter.lap(tx).await;
            assert!(tx.work_changed, "a successor should be promoted");
            Costs { claim, renewal, finish, promotion }
        })
        .await
    }

    /// Runs `operations` in a transaction and rolls it back.
    async fn measure<T>(&self, operations: impl AsyncFnOnce(&mut Transaction<'_>, &mut Meter) -> T) -> T {
        let mut raw = RawConnection::open(self).await;
        let steps = Arc::new(AtomicU64::new(0));
        match &mut raw {
            RawConnection::Sqlite(connection) => connection.count_instructions(Arc::clone(&steps)).await,
            // Concurrent tests can evict a table definition from the server's cache. Reloading its statistics would add
            // about 50 row reads to the next statement.
            RawConnection::Server(_) if Backend::current() == Backend::MariaDb => {
                raw.execute("SET SESSION use_stat_tables = NEVER").await;
            }
            // MySQL counts its reads of the data dictionary too. They occur when a new session opens a table whose
            // definition was evicted, so this opens all tables beforehand.
            RawConnection::Server(_) if matches!(Backend::current(), Backend::MySql | Backend::Tidb) => {
                let tables = migrations::tables(&mut raw.connection()).await.unwrap();
                let selects = Vec::from_iter(tables.iter().map(|table| format!("SELECT 1 FROM `{table}` WHERE FALSE")));
                raw.execute(&selects.join(" UNION ALL ")).await;
            }
            RawConnection::Server(_) => {}
        }
        let mut connection = raw.connection();
        connection.begin();
        let context = TxContext { shard_count: 1, stripe: 0, clock: TxClock::Host { jump_ms: 0 } };
        let mut tx = Transaction::new(connection, Sequences::default(), context, 0);
        let mut meter = Meter::start(&mut tx, &steps).await;
        let sample = operations(&mut tx, &mut meter).await;
        tx.connection.rollback().await.unwrap();
        raw.close().await;
        sample
    }

    async fn claim_in(&self, tx: &mut Transaction<'_>, classes: QueueClasses, rows_max: u32) -> Vec<ClaimedWorkItem> {
        let request = ClaimRequest { classes, ..self.claim_request(rows_max) };
        let items = claiming::apply(tx, vec![request]).await.unwrap().remove(0).unwrap();
        assert_eq!(items.len(), usize::try_from(rows_max).unwrap());
        tx.write_counters();
        tx.work_changed = false;
        items
    }

    async fn finish_in(&self, tx: &mut Transaction<'_>, items: &[ClaimedWorkItem]) {
        let finishes = items.iter().map(|item| Attempt::first(self.finish_request(item, done(vec![])))).collect();
        let (finished, _) = finalize::finish(tx, &mut ShardSet::default(), finishes).await.unwrap();
        assert!(finished.iter().all(|finished| matches!(finished, Ok(Attempted::Done(FinishOutcome::Applied)))));
        tx.write_counters();
    }
}
