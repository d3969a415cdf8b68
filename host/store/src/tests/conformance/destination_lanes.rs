//! Destination Lane gates, and operator commands for dead and uncertain messages.

use forebay_api::GateStatus;
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::message::{AfterAttempt, NewMessage};

use super::publishing::{acquire, admit, record, schedule_message};
use super::*;
use crate::{ExpectedGate, GateChange, GateOrigin, GateOutcome, RedriveOutcome, Resolution, ResolveOutcome};

const NOW: Timestamp = START;

fn change(destination: &str, tenant: Option<&str>, gate: Gate, origin: GateOrigin) -> GateChange {
    GateChange {
        destination: destination.parse().unwrap(),
        tenant: tenant.map(|tenant| tenant.parse().unwrap()),
        gate,
        reason: Some(format!("{origin:?}")),
        origin,
        now: NOW,
    }
}

async fn gates(fixture: &Fixture) -> Vec<(String, Option<String>, Gate, Option<String>)> {
    let to_tuple = |row: GateStatus| {
        (row.destination.to_string(), row.tenant.map(|tenant| tenant.to_string()), row.gate, row.reason)
    };
    fixture.store.destinations().gates().await.unwrap().into_iter().map(to_tuple).collect()
}

#[apply(all_engines)]
#[tokio::test]
async fn gate_persists_until_opened() {
    let fixture = start().await;
    fixture.store.packs().ensure_tenants(&["umbrella".parse().unwrap()], NOW).await.unwrap();
    let mut changes = fixture.store.subscribe_gates();
    let set = async |destination, tenant, gate, origin| {
        fixture.store.destinations().set_gate(change(destination, tenant, gate, origin)).await.unwrap();
    };
    let row = |tenant: Option<&str>, gate, origin: &str| {
        ("sink".to_owned(), tenant.map(str::to_owned), gate, Some(origin.to_owned()))
    };
    set("sink", None, Gate::Paused, GateOrigin::Operator).await;
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
    set("sink", Some("acme"), Gate::Closed, GateOrigin::Operator).await;
    set("sink", Some("acme"), Gate::Paused, GateOrigin::Tenant).await;
    set("sink", Some("umbrella"), Gate::Paused, GateOrigin::Tenant).await;
    let all = [
        row(None, Gate::Paused, "Operator"),
        row(Some("acme"), Gate::Closed, "Operator"),
        row(Some("umbrella"), Gate::Paused, "Tenant"),
    ];
    assert_eq!(gates(&fixture).await, all, "a tenant cannot override an operator's gate");

    set("sink", Some("acme"), Gate::Open, GateOrigin::Operator).await;
    set("sink", None, Gate::Closed, GateOrigin::Operator).await;
    assert_eq!(gates(&fixture).await, [row(None, Gate::Closed, "Operator"), all[2].clone()]);
    set("other", None, Gate::Open, GateOrigin::Operator).await;
    set("sink", None, Gate::Open, GateOrigin::Operator).await;
    assert_eq!(gates(&fixture).await, [all[2].clone()], "opening a destination keeps the gates of tenants");

    for (gate, changed_at, is_expected) in [
        (Gate::Open, None, false),
        (Gate::Closed, Some(NOW), false),
        (Gate::Paused, Some(Timestamp::MAX), false),
        (Gate::Paused, Some(NOW), true),
    ] {
        let close = change("sink", Some("umbrella"), Gate::Closed, GateOrigin::Operator);
        let expected = ExpectedGate { gate: Some(gate), changed_at };
        let outcome = fixture.store.destinations().set_gate_if(close, expected).await.unwrap();
        assert_eq!(outcome == GateOutcome::Set, is_expected, "{expected:?}");
        assert_eq!(gates(&fixture).await[0].2 == Gate::Closed, is_expected, "{expected:?}");
    }
    fixture.store.destinations().open_all_gates("sink".parse().unwrap()).await.unwrap();
    assert_eq!(gates(&fixture).await, []);
    assert!(changes.has_changed().unwrap());
}

#[apply(all_engines)]
#[tokio::test]
async fn redrive_bumps_generation_and_keeps_idempotency_key() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    let key = fixture.store.queries().message(id).await.unwrap().unwrap().detail.idempotency_key;
    let redrive = async |id| fixture.store.messages().redrive(vec![id], fixture.now()).await.unwrap().remove(0);
    assert_eq!(redrive(id).await, RedriveOutcome::NotDead(MessageState::Scheduled));
    assert_eq!(redrive(MessageId::from_bytes([9; 16])).await, RedriveOutcome::NotFound);
    admit(&fixture, lease, id, 1).await;
    record(&fixture, lease, id, 1, AfterAttempt::Dead).await;
    let end = fixture.store.messages().feed_end(lease.shard).await.unwrap();
    assert_eq!(redrive(id).await, RedriveOutcome::Redriven { generation: 2 });
    fixture.store.sequence_all().await;

    let message = fixture.store.queries().message(id).await.unwrap().unwrap();
    let entry = &message.entry;
    assert_eq!((entry.state, entry.generation, entry.attempt), (MessageState::Scheduled, 2, 0));
    assert_eq!((entry.seq, entry.position, message.detail.summary.finished_at), (end + 1, end + 1, None));
    assert_eq!(message.detail.idempotency_key, key);
    fixture.store.assert_counters_match().await;
    assert_eq!(admit(&fixture, lease, id, 2).await, Admission::Admitted { attempt: 1 });
}

#[apply(all_engines)]
#[tokio::test]
async fn expired_dead_message_is_not_redriven() {
    let fixture = start().await;
    let expiry = NOW + Duration::from_secs(1);
    let message = NewMessage { expire_at: Some(expiry), ..fixture.message("sink", NOW) };
    fixture.emit(vec![message.clone()]).await;
    let lease = acquire(&fixture, super::publishing::shard(&fixture)).await;
    admit(&fixture, lease, message.id, 1).await;
    record(&fixture, lease, message.id, 1, AfterAttempt::Dead).await;
    fixture.advance(Duration::from_secs(1));
    assert_eq!(
        fixture.store.messages().redrive(vec![message.id], fixture.now()).await.unwrap(),
        [RedriveOutcome::Expired(expiry)]
    );
}

#[apply(all_engines)]
#[tokio::test]
async fn resolving_uncertain_message_keeps_its_position() {
    for (resolution, state) in [
        (Resolution::Retry, MessageState::RetryWait),
        (Resolution::Published, MessageState::Published),
        (Resolution::Dead, MessageState::Dead),
    ] {
        let fixture = start().await;
        let (id, lease) = schedule_message(&fixture).await;
        let position = fixture.store.messages().entries(&[id]).await.unwrap()[0].position;
        let resolve = async || fixture.store.messages().resolve(id, resolution, fixture.now()).await.unwrap();
        assert_eq!(resolve().await, ResolveOutcome::NotUncertain(MessageState::Scheduled));
        admit(&fixture, lease, id, 1).await;
        record(&fixture, lease, id, 1, AfterAttempt::Uncertain).await;
        assert_eq!(resolve().await, ResolveOutcome::Resolved);
        fixture.store.sequence_all().await;
        let entry = fixture.store.messages().entries(&[id]).await.unwrap().remove(0);
        assert_eq!((entry.state, entry.generation, entry.attempt, entry.position), (state, 1, 1, position));
        assert!(entry.seq > position, "the resolution should appear in the feed");
        fixture.store.assert_counters_match().await;
    }
}

#[tokio::test]
async fn opening_a_gate_opens_no_other_destination() {
    let fixture = start().await;
    let destinations = fixture.store.destinations();
    destinations.set_gate(change("sink", Some("acme"), Gate::Paused, GateOrigin::Operator)).await.unwrap();
    for tenant in [Some("acme"), None] {
        destinations.set_gate(change("other", tenant, Gate::Open, GateOrigin::Operator)).await.unwrap();
        assert_eq!(gates(&fixture).await.len(), 1, "{tenant:?}");
    }
}
