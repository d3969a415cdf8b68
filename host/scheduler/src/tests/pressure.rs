//! Tests that the scheduler claims less, or nothing, under *pressure*, which is a shortage of the host's resources.

use super::*;
use crate::{HostPressure, PressureLevel};

fn pressure_with(adjust: impl FnOnce(&mut HostPressure)) -> HostPressure {
    let mut host = HostPressure::default();
    adjust(&mut host);
    host
}

#[tokio::test]
async fn host_pressure_shrinks_or_denies_claims() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
    harness.enqueue(["event"; 40]).await;
    let executors = harness.executors(16);
    let handle = SchedulerHandle::default();
    let mut scheduler = scheduler_with_handle(&handle, &harness, &executors, no_poll_options());
    for (host, denial) in [
        (pressure_with(|host| host.memory = PressureLevel::Exhausted), Reason::Memory),
        (pressure_with(|host| host.disk = PressureLevel::Exhausted), Reason::Disk),
    ] {
        handle.set_host_pressure(host);
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Denied(denial));
    }
    assert_eq!(executors.progress().claims(), 0, "no claim should reach the store");
    handle.set_host_pressure(pressure_with(|host| host.pool = PressureLevel::Exhausted));
    let stale_only = Tick::StaleOnly { rows: 0, reason: Reason::Pool };
    assert_eq!(scheduler.tick(harness.now()).await, stale_only);
    handle.set_host_pressure(pressure_with(|host| host.pool = PressureLevel::Tight));
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 4 });
    handle.set_host_pressure(HostPressure::default());
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 12 });
    latch.add_permits(16);
    executors.idle().await;
}

#[tokio::test]
async fn waiting_guest_calls_reduce_claim_size() {
    let harness = Harness::new().await;
    harness.load(|_, _| succeed());
    harness.enqueue(["event"; 20]).await;
    let executors = harness.executors(8);
    let options = no_poll_options();
    let calls = options.calls_waiting.clone();
    let mut scheduler = scheduler(&harness, &executors, options);
    let mut waiters: Vec<_> = (0..8).map(|_| calls.enter()).collect();
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Denied(Reason::Guests));
    waiters.truncate(5);
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 3 });
    executors.idle().await;
    drop(waiters);
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 8 });
    executors.idle().await;
}

#[tokio::test]
async fn scheduler_wakes_when_pressure_eases() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| succeed());
    let executors = harness.executors(2);
    let handle = SchedulerHandle::default();
    handle.set_host_pressure(pressure_with(|host| host.disk = PressureLevel::Exhausted));
    let stop = CancellationToken::new();
    let scheduler = scheduler_with_handle(&handle, &harness, &executors, no_poll_options());
    let task = env::spawn("claim scheduler", scheduler.run(stop.clone()));
    harness.enqueue(["event"]).await;
    tokio::task::yield_now().await;
    assert_eq!(executors.progress().claims(), 0);
    handle.set_host_pressure(HostPressure::default());
    starts.recv().await.unwrap();
    stop.cancel();
    task.await.unwrap();
}
