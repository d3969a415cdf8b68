//! Tests of the drain budget.

use forebay_testkit::{apply, only_mariadb};

use super::*;

/// Exceeds `BUDGET`, so that slots are never the limit.
const SLOTS: u32 = 8;
const BUDGET: u32 = 5;

struct Host {
    harness: Harness,
    executors: Executors,
    scheduler: CentralClaimScheduler,
    /// Each permit lets one row finish.
    latch: Arc<Semaphore>,
}

impl Host {
    fn new(harness: Harness) -> Self {
        let latch = Arc::new(Semaphore::new(0));
        let flow_latch = Arc::clone(&latch);
        harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
        let executors = harness.executors(SLOTS);
        let budget = ClaimOptions { max_processing_rows: NonZeroU32::new(BUDGET), ..no_poll_options() };
        let scheduler = scheduler(&harness, &executors, budget);
        Self { harness, executors, scheduler, latch }
    }

    async fn pair() -> [Self; 2] {
        let first = Harness::on_server().await;
        let second = first.peer().await;
        [Self::new(first), Self::new(second)]
    }

    async fn tick(&mut self) -> Tick {
        self.scheduler.tick(self.harness.now()).await
    }

    fn rows(&self) -> u32 {
        self.executors.slots().in_use()
    }

    async fn finish_all(&self) {
        self.latch.add_permits(self.rows() as usize);
        self.executors.idle().await;
    }
}

const SHARED_BUDGET_DENIAL: Tick = Tick::Denied(Reason::BudgetShared);

#[apply(only_mariadb)]
#[tokio::test]
async fn two_hosts_share_and_fill_one_budget() {
    let [mut first, mut second] = Host::pair().await;
    first.harness.enqueue(["event"; 3]).await;
    assert_eq!(first.tick().await, Tick::Drained { rows: 3 });
    first.harness.enqueue(["event"; 20]).await;
    // Free slots on either host do not consume budget.
    assert_eq!(second.tick().await, Tick::Full { rows: BUDGET - 3 });
    assert_eq!((first.tick().await, second.tick().await), (SHARED_BUDGET_DENIAL, SHARED_BUDGET_DENIAL));

    first.finish_all().await;
    assert_eq!(second.tick().await, Tick::Full { rows: 3 }, "the second host can use the freed budget");
    assert_eq!((second.rows(), second.tick().await), (BUDGET, Tick::Denied(Reason::BudgetExhausted)));
    assert_eq!(first.tick().await, SHARED_BUDGET_DENIAL);
}

/// All hosts on the database share the drain budget, and it is exact.
#[apply(only_mariadb)]
#[tokio::test]
async fn concurrent_claims_never_exceed_the_budget() {
    let [mut first, mut second] = Host::pair().await;
    first.harness.enqueue(["event"; 100]).await;
    for _ in 0..4 {
        tokio::join!(first.tick(), second.tick());
        let total = first.rows() + second.rows();
        assert_eq!(total, BUDGET);
        // Once the budget is reached, neither host claims more.
        tokio::join!(first.tick(), second.tick());
        assert_eq!(first.rows() + second.rows(), total);
        tokio::join!(first.finish_all(), second.finish_all());
    }
}

#[apply(only_mariadb)]
#[tokio::test]
async fn dead_host_rows_are_reclaimed_despite_full_budget() {
    let [mut dead, mut survivor] = Host::pair().await;
    dead.harness.enqueue(["event"; 20]).await;
    assert_eq!(dead.tick().await, Tick::Full { rows: BUDGET });
    assert_eq!(survivor.tick().await, SHARED_BUDGET_DENIAL);
    survivor.harness.clock.advance(survivor.executors.lease_duration() + Duration::from_secs(1));
    let reason = Reason::BudgetShared;
    assert_eq!(survivor.tick().await, Tick::StaleOnly { rows: BUDGET, reason });
    assert_eq!(survivor.tick().await, Tick::Denied(Reason::BudgetExhausted));
}
