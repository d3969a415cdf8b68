//! Tests of sharing executors between tenants.

use super::*;
use crate::execute::ExecuteOptions;

/// Runs six events of `a` and six later ones of `b` on one executor. Returns their tenants in execution order.
async fn execution_order(weight_of_b: u32, duration_of_a: Duration) -> String {
    let harness = Harness::new().await;
    let clock = Arc::clone(&harness.clock);
    let mut starts = harness.load(move |event, _| {
        if event.tenant.as_str() == "a" {
            clock.advance(duration_of_a);
        }
        succeed()
    });
    harness.enqueue_for("a", 6).await;
    harness.enqueue_for("b", 6).await;
    let tenants = [("b".parse().unwrap(), weight_of_b)].into_iter().collect();
    let options = ExecuteOptions { slots: 1, tenants, ..ExecuteOptions::default() };
    let executors = Executors::new(harness.deps(options));
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    let mut order = String::new();
    while scheduler.tick(harness.now()).await == (Tick::Full { rows: 1 }) {
        executors.idle().await;
        let events = harness.store.load_events(&[starts.recv().await.unwrap()]).await.unwrap();
        order.push_str(events[0].tenant.as_str());
    }
    order
}

// CLM-10
#[tokio::test]
async fn tenants_share_executor_time_by_weight() {
    assert_eq!(execution_order(1, Duration::ZERO).await, "abababababab");
    assert_eq!(execution_order(3, Duration::ZERO).await, "abbbabbbaaaa");
    assert_eq!(execution_order(1, Duration::from_secs(1)).await, "abbbbbbaaaaa");
}
