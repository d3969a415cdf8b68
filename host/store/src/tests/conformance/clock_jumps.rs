//! Tests of which stored times move when the store accepts a clock jump as the new time. Delays move, and times that
//! were given explicitly do not.

use forebay_core::clock::ClockName;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::message::{AfterAttempt, NewMessage};
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::retention::SIGNAL_LIFETIME;
use forebay_core::model::step::Operation;
use forebay_core::model::time::Due;
use forebay_platform::env::ClockGuard;
use forebay_platform::env::wakeups::without_timers;

use super::execution::{address, run_with, send_signal};
use super::flows::done_with;
use super::publishing::{acquire, admit, outcome};
use super::*;

const DELAY: Duration = Duration::from_mins(30);
const HOUR_MS: i64 = 3_600_000;

/// Restarts the host with a guarded clock that is `error_ms` ahead.
async fn restart(fixture: &mut Fixture, error_ms: i64) {
    fixture.store.close().await;
    fixture.clock.jump_to(fixture.now().shifted(error_ms));
    fixture.env.guard = ClockGuard::new(DELAY);
    fixture.store = Store::open(fixture.options.clone(), fixture.env.clone()).await.unwrap();
}

fn jump_clock(fixture: &Fixture, jump_ms: i64) {
    fixture.clock.jump_to(fixture.now().shifted(jump_ms));
    assert_eq!(fixture.env.time().jump_ms(), jump_ms);
}

async fn accept(fixture: &Fixture) {
    fixture.env.guard.update(|jumps| jumps.accept(ClockName::Host, "a test", fixture.env.clock.monotonic()));
    fixture.store.settle_clock_jump().await.unwrap();
    assert_eq!(fixture.env.time().jump_ms(), 0);
}

async fn emit(fixture: &Fixture, due_after: Option<Duration>) -> MessageId {
    fixture.emit(vec![NewMessage { due_after, ..fixture.message("sink", START) }]).await[0]
}

async fn eligible_at(fixture: &Fixture, id: MessageId) -> Timestamp {
    fixture.store.queries().message(id).await.unwrap().unwrap().entry.eligible_at
}

#[apply(all_engines)]
#[tokio::test]
async fn acceptance_moves_delays_and_no_named_time() {
    for jump_ms in [HOUR_MS, -HOUR_MS] {
        let mut fixture = start_with(|options| options.shards = Some(1)).await;
        restart(&mut fixture, 0).await;
        let lease = acquire(&fixture, 0).await;
        let before = emit(&fixture, Some(DELAY)).await;
        let dated = emit(&fixture, None).await;
        let in_flight = emit(&fixture, Some(Duration::ZERO)).await;
        jump_clock(&fixture, jump_ms);
        let during = emit(&fixture, Some(DELAY)).await;
        assert_eq!(admit(&fixture, lease, in_flight, 1).await, Admission::Admitted { attempt: 1 });
        if jump_ms < 0 {
            assert_eq!(admit(&fixture, lease, dated, 1).await, Admission::NotDue);
        }
        fixture.deliver("postponed", None).await;
        let item = fixture.claim(1).await.pop().unwrap();
        fixture.finish(&item, Disposition::Postpone { run_after: START + DELAY }).await;

        accept(&fixture).await;
        // An attempt ends by the time with which it began.
        let retry = OutcomeRecord { ended_at: START, ..outcome(in_flight, 1, 1, AfterAttempt::RetryAt(START + DELAY)) };
        fixture.store.messages().record_outcomes(lease, vec![retry], START).await.unwrap();
        for id in [before, during, in_flight] {
            assert_eq!(eligible_at(&fixture, id).await, fixture.now() + DELAY);
        }
        assert_eq!(eligible_at(&fixture, dated).await, START);
        assert!(fixture.store.messages().feed(ShardId(0), 4, false, 8).await.unwrap().has_gap);
        assert!(fixture.claim(1).await.is_empty());
        fixture.advance(DELAY);
        assert_eq!(fixture.store.age_of(START, fixture.now()), DELAY);
        assert_eq!(fixture.claim(1).await.len(), 1);
    }
}

/// Accepting a clock jump shortens no lifetime, and moves no point in time that a sender has named.
#[apply(all_engines)]
#[tokio::test]
async fn acceptance_moves_lifetimes_timeouts_and_pauses_but_no_hold() {
    for jump_ms in [HOUR_MS, -HOUR_MS] {
        let mut fixture = start().await;
        restart(&mut fixture, 0).await;
        let end = START + DELAY;
        let id = RecordId {
            tenant: tenant(),
            pack: pack(),
            kind: RecordKind::State,
            key: "s".to_owned(),
            scope: StorageScope::Tenant,
        };
        let record = Record { value: "1".into(), version: 0, updated_at: START, expire_at: Some(end) };
        let changes = FlowChanges { state: Some((id, Some(record))), ..FlowChanges::default() };
        fixture.deliver("state", Some("s")).await;
        let item = fixture.claim(1).await.pop().unwrap();
        fixture.finish(&item, done_with(Vec::new(), changes)).await;
        let timeouts = [Some(Due::After(DELAY)), Some(Due::At(end)), None];
        run_with(&fixture, timeouts.map(|timeout| Operation::Wait { address: address("a"), timeout })).await;
        send_signal(&fixture, "b", "early").await;
        let endpoint = EndpointName::first(tenant(), "sink".parse().unwrap());
        let pause = Backoff { endpoint, started_at: START, ends_at: end };
        fixture.store.destinations().back_off(vec![pause]).await.unwrap();
        fixture.deliver("held", None).await;
        fixture.store.tenants().directory().set_hold(true);
        assert!(fixture.claim(1).await.is_empty());
        fixture.store.tenants().directory().set_hold(false);

        jump_clock(&fixture, jump_ms);
        accept(&fixture).await;
        let mut raw = RawConnection::open(&fixture).await;
        for (select, expected) in [
            ("SELECT expire_at FROM scoped_record", fixture.now() + DELAY),
            ("SELECT due_at FROM signal_wait WHERE number = 0", fixture.now() + DELAY),
            ("SELECT due_at FROM signal_wait WHERE number = 1", end),
            ("SELECT due_at FROM signal_wait WHERE number = 2", Timestamp::MAX),
            ("SELECT expire_at FROM signal_event", fixture.now() + SIGNAL_LIFETIME),
            ("SELECT ends_at FROM endpoint_backoff", fixture.now() + DELAY),
        ] {
            assert_eq!(raw.count(select).await, expected.as_millis(), "{select}");
        }
        raw.close().await;
        let held = fixture.store.work().postponed_runs().await.unwrap().remove(0);
        fixture.store.work().resume_postponed(held).await.unwrap();
        assert_eq!(fixture.claim(1).await.len(), 1, "the held run is lost");
    }
}

#[tokio::test]
async fn correction_of_a_wrong_boot_leaves_older_delays_alone() {
    for error_ms in [HOUR_MS, -HOUR_MS] {
        let mut fixture = Fixture::new().await;
        let older = emit(&fixture, Some(DELAY)).await;
        fixture.advance(LEASE);
        restart(&mut fixture, error_ms).await;
        let newer = emit(&fixture, Some(DELAY)).await;
        jump_clock(&fixture, -error_ms);
        accept(&fixture).await;
        assert_eq!(eligible_at(&fixture, older).await, START + DELAY);
        assert_eq!(eligible_at(&fixture, newer).await, START + LEASE + DELAY);
    }
}

#[tokio::test]
async fn acceptance_wakes_the_readers_of_the_feeds() {
    let mut fixture = Fixture::starting_at(START).await;
    restart(&mut fixture, 0).await;
    emit(&fixture, Some(DELAY)).await;
    jump_clock(&fixture, HOUR_MS);
    let mut updates = fixture.store.subscribe_feed(ShardId(0));
    accept(&fixture).await;
    tokio::time::pause();
    without_timers(updates.recv()).await.unwrap();
}
