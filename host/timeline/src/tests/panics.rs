//! Tests for cleanup, restart and withdrawal after an actor panic.

use forebay_api::{FaultRecovery, ShardFault};
use forebay_store::testing::tenant;
use forebay_testkit::{apply, only_mariadb};

use super::*;
use crate::tests::failpoint::{self, WritePhase};

fn index_path(harness: &Harness) -> PathBuf {
    harness.fixture.directory.path().join("timeline").join("shard-00000")
}

async fn epoch(harness: &Harness) -> u64 {
    harness.store.shards().list().await.unwrap()[0].epoch
}

/// Advances the clock until a shard fault satisfies `predicate`.
async fn wait_for_fault(host: &TestHost, predicate: impl Fn(&ShardFault) -> bool) -> ShardFault {
    let mut fault = None;
    wait_until(async || {
        host.advance(SECOND / 10);
        env::sleep(Duration::from_millis(2)).await;
        fault = host.timeline.faults().into_iter().find(&predicate);
        fault.is_some()
    })
    .await;
    fault.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn actor_restarts_after_panic_without_loss() {
    for phase in [WritePhase::Before, WritePhase::After] {
        let mut harness = Harness::new().await;
        let host = harness.start().await;
        let initial_epoch = epoch(&harness).await;
        failpoint::arm_panics(&index_path(&harness), phase, PANICS_MAX - 1);
        let mut sent = harness.emit((0..20).map(|_| harness.message("ok", harness.now())).collect()).await;
        let fault = wait_for_fault(&host, |fault| fault.panics == PANICS_MAX - 1).await;
        assert_eq!(fault.reason, "injected actor panic");
        host.wait_until_active().await;
        sent.sort_unstable();
        assert_eq!(harness.receiver.next_sorted(sent.len()).await, sent);
        harness.barrier().await;
        for id in sent {
            harness.wait_for_state(id, MessageState::Published).await;
            assert_eq!(harness.entry(id).await.attempt, 1, "{phase:?}: message should be sent once");
        }
        assert_eq!(host.timeline.faults()[0].recovery, FaultRecovery::Restarted);
        assert!(host.timeline.active_faults().is_empty());
        assert!(
            epoch(&harness).await >= initial_epoch + u64::from(PANICS_MAX - 1),
            "each restart should reacquire the lease"
        );
        host.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_neither_waits_for_attempts_in_flight_nor_repeats_them() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let hanging = harness.emit_one("hold", harness.now()).await;
    harness.receiver.wait_for_hanging(1).await;
    let initial_epoch = epoch(&harness).await;
    failpoint::arm_panics(&index_path(&harness), WritePhase::Before, 1);
    let other = harness.emit_one("ok", harness.now()).await;
    wait_for_fault(&host, |fault| fault.recovery == FaultRecovery::Restarted).await;
    host.wait_until_active().await;
    assert_eq!(harness.receiver.next().await, other);
    assert_eq!(epoch(&harness).await, initial_epoch + 1);
    harness.receiver.release();
    harness.wait_for_state(hanging, MessageState::Published).await;
    let message = harness.store.queries().message(hanging).await.unwrap().unwrap();
    assert_eq!((message.entry.attempt, message.detail.uncertain_attempts), (1, 0), "outcome should be recorded");
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_panics_disable_the_shard() {
    let harness = Harness::new().await;
    let host = harness.start().await;
    failpoint::arm_panics(&index_path(&harness), WritePhase::Before, u32::MAX);
    let message = harness.emit_one("ok", harness.now()).await;
    let fault = wait_for_fault(&host, |fault| fault.recovery == FaultRecovery::Down).await;
    assert_eq!(fault.panics, PANICS_MAX);
    host.timeline.stopped().await;
    assert!(!host.timeline.all_shards_owned());
    assert_eq!(host.timeline.active_faults(), [fault]);
    assert_eq!(harness.store.shards().list().await.unwrap()[0].owner, None, "lease should be released");
    host.stop().await;

    // Restarting the host clears the fault and delivers the backlog.
    failpoint::disarm(&index_path(&harness));
    let mut harness = harness;
    let host = harness.start().await;
    assert_eq!(harness.receiver.next().await, message);
    host.stop().await;
}

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn repeated_panics_move_shard_to_another_host() {
    let mut harness = Harness::with_fixture(Fixture::on_server().await).await;
    let mut peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    let name = {
        let store = &harness.store;
        let mut names = (0..).map(|number| format!("to-{number}"));
        names.find(|name| store.shard_of(&tenant(), &name.parse().unwrap()) == ShardId(0)).unwrap()
    };
    harness.add_destination(&name, "ok", |_| {});
    peer.add_destination(&name, "ok", |_| {});
    let first = harness.start().await;
    failpoint::arm_panics(&index_path(&harness), WritePhase::Before, u32::MAX);
    let message = harness.emit_one(&name, harness.now()).await;
    wait_for_fault(&first, |fault| fault.recovery == FaultRecovery::Withdrawn).await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 16).await;
    let is_published = async || harness.entry(message).await.state == MessageState::Published;
    super::placement::advance_until(&harness, [&first, &second], is_published).await;
    assert_eq!(peer.receiver.next().await, message);
    let withdrawals = harness.store.shards().withdrawals().await.unwrap();
    assert!(withdrawals.iter().any(|withdrawal| withdrawal.reason.contains("shard actor panicked")), "{withdrawals:?}");
    failpoint::disarm(&index_path(&harness));
    first.stop().await;
    second.stop().await;
}
