//! Tests of sharing executors between tenants.

use forebay_core::model::pack::FailedHeadPolicy;

use super::*;
use forebay_executor::ExecuteOptions;
use forebay_executor::testing::manifest;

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
        let events = harness.store.work().load_events(&[starts.recv().await.unwrap()]).await.unwrap();
        order.push_str(events[0].tenant.as_str());
    }
    order
}

/// Tenants with ready work share a pack's executors and readers by weight.
#[tokio::test]
async fn tenants_share_executor_time_by_weight() {
    assert_eq!(execution_order(1, Duration::ZERO).await, "abababababab");
    assert_eq!(execution_order(3, Duration::ZERO).await, "abbbabbbaaaa");
    assert_eq!(execution_order(1, Duration::from_secs(1)).await, "abbbbbbaaaaa");
}

/// Runs a scheduler for tenants whose flows never finish, each of which arrives once the earlier ones have stalled.
/// Asserts that `started` flows of each are running, and that all events of a quiet tenant then finish.
async fn assert_quiet_tenant_runs(options: ExecuteOptions, started: [usize; 6]) {
    let (harness, mut manifest) = (Harness::with_system_clock().await, manifest(FailedHeadPolicy::DEFAULT));
    manifest.limits.deadline = NEVER;
    let mut starts = harness
        .load_with_manifest(manifest, |event, _| if event.tenant.as_str() == "quiet" { succeed() } else { Step::Hang });
    let names = ["a", "b", "c", "d", "e", "f", "quiet"];
    let tenants = names.into_iter().map(|name| (name.parse().unwrap(), 1)).collect();
    let executors =
        Executors::new(harness.deps(ExecuteOptions { tenants, deadline_max: NEVER, lease: NEVER, ..options }));
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    env::spawn("scheduler", scheduler(&harness, &executors, no_poll_options()).run(stop));
    for (tenant, count) in names.into_iter().zip(started.into_iter().chain([100])) {
        harness.enqueue_for(tenant, 100).await;
        for _ in 0..count {
            let id = tokio::time::timeout(Duration::from_secs(60), starts.recv()).await.expect(tenant).unwrap();
            assert_eq!(harness.store.work().load_events(&[id]).await.unwrap()[0].tenant.as_str(), tenant);
        }
    }
}

/// Flows that compute or wait for reads hold only their tenant's share. Other tenants' flows start without waiting for
/// them to end.
#[tokio::test]
async fn slow_flows_of_several_tenants_do_not_hold_all_executors() {
    assert_quiet_tenant_runs(ExecuteOptions::default(), [64, 16, 10, 8, 6, 5]).await;
}

#[tokio::test]
async fn slow_flows_of_several_tenants_do_not_hold_all_memory_for_bodies() {
    assert_quiet_tenant_runs(ExecuteOptions { bodies_bytes_max: 1, ..ExecuteOptions::default() }, [1; 6]).await;
}
