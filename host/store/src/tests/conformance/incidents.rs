//! Tests that incidents are reported once, at a bounded rate.
//!
//! An incident is either a failure, such as a failed message, or a lasting condition, whose report is repeated after a
//! pause.

use forebay_core::model::account::AccountStamp;
use forebay_core::model::message::AfterAttempt;

use super::publishing::{acquire, admit, record, shard};
use super::*;
use crate::{IncidentKey, IncidentKind, PendingIncidents, SendItem, SendRequest};

const INTERVAL: Duration = Duration::from_secs(60);

async fn fail_message(fixture: &Fixture, lease: ShardLease) {
    let id = fixture.emit(vec![fixture.message("sink", START)]).await[0];
    admit(fixture, lease, id, 1).await;
    assert!(record(fixture, lease, id, 1, AfterAttempt::Dead).await);
}

/// Returns the pending incidents after checking their counts.
async fn pending(fixture: &Fixture, expected: &[i64]) -> PendingIncidents {
    let pending = fixture.store.incidents().pending().await.unwrap();
    assert_eq!(pending.incidents.values().map(|occurrences| occurrences.count).collect::<Vec<_>>(), expected);
    pending
}

async fn report(fixture: &Fixture, pending: PendingIncidents) -> bool {
    let (message, now) = (fixture.message("ops", START), fixture.now());
    let (id, items) =
        (message.id, vec![SendItem { key: None, messages: vec![message], accounts: AccountStamp::default() }]);
    let request = SendRequest { tenant: tenant(), items, now };
    let is_reported = fixture.store.incidents().report(pending, request, INTERVAL).await.unwrap();
    assert_eq!(fixture.store.queries().message(id).await.unwrap().is_some(), is_reported);
    is_reported
}

/// Each message that a failure leaves dead is counted in exactly one operational event.
#[apply(all_engines)]
#[tokio::test]
async fn each_failure_is_reported_once() {
    let fixture = start().await;
    let lease = acquire(&fixture, shard(&fixture)).await;
    fail_message(&fixture, lease).await;
    fail_message(&fixture, lease).await;
    let first = pending(&fixture, &[2]).await;
    // This one fails during the report.
    fail_message(&fixture, lease).await;
    assert!(report(&fixture, first.clone()).await);
    let second = pending(&fixture, &[1]).await;
    assert!(!report(&fixture, second.clone()).await, "the interval has not passed");
    fixture.advance(INTERVAL);
    assert!(!report(&fixture, first).await, "these were already reported");
    assert!(report(&fixture, second).await);
    pending(&fixture, &[]).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn lasting_condition_is_repeated_after_a_pause() {
    let fixture = start().await;
    let keys = vec![IncidentKey::new(IncidentKind::OpenCircuit, tenant(), "sink"); 2];
    let raise = async || fixture.store.incidents().raise(keys.clone(), 2 * INTERVAL, fixture.now()).await.unwrap();
    for _ in 0..2 {
        raise().await;
        raise().await;
        assert!(report(&fixture, pending(&fixture, &[1]).await).await);
        fixture.advance(INTERVAL);
        raise().await;
        pending(&fixture, &[]).await;
        fixture.advance(INTERVAL);
    }
}
