//! Rejected messages, whose retries are an hour away, and the ways in which another host can replace their credential.

use forebay_core::model::destination_lane::Gate;
use forebay_platform::outbound::testing::{Sink, SinkResponse};
use forebay_platform::secrets::RECHECK_AFTER;
use forebay_store::testing::tenant;
use forebay_tenants::{Author, Change, CredentialId};
use tokio::sync::Semaphore;

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// Starts an API that accepts only the key `good`.
pub(super) async fn api(rejection: SinkResponse) -> Sink {
    Sink::start(move |request| match request.header("authorization") {
        Some("Bearer good") => SinkResponse::status(200),
        _ => rejection.clone(),
    })
    .await
}

pub(super) fn add_api(harness: &mut Harness, name: &str, api: &Sink, adjust: impl FnOnce(&mut Destination)) {
    harness.add_destination(name, "", |destination| {
        destination.http_mut().unwrap().url = format!("http://{}/", api.address).parse().unwrap();
        destination.access.credential = Some("key".parse().unwrap());
        destination.retry.initial = HOUR;
        destination.retry.max = HOUR;
        adjust(destination);
    });
}

/// Returns another host's view of the tenants, in which the credential `key` is bad and `spare` is good.
pub(super) async fn other_host(harness: &Harness) -> Tenants {
    let directory = harness.fixture.directory.path().join("secrets");
    std::fs::create_dir_all(&directory).unwrap();
    let tenants = forebay_tenants::testing::tenants(&harness.store, &directory, &harness.fixture.env).await;
    set_key(&tenants, "key", "bad").await;
    set_key(&tenants, "spare", "good").await;
    tenants
}

pub(super) async fn set_key(tenants: &Tenants, name: &str, token: &str) {
    let id = CredentialId::new(Some(tenant()), name.parse().unwrap());
    let spec = forebay_api::CredentialSpec::Bearer { token: token.to_owned() };
    tenants.credentials().submit(&id, Change::Replace(&spec), Author::Operator { force: false }).await.unwrap();
}

async fn emit_failing(harness: &Harness, destination: &str) -> MessageId {
    let id = harness.emit_one(destination, harness.now()).await;
    harness.wait_for_state(id, MessageState::RetryWait).await;
    id
}

/// Replacing a credential does not shorten the waits that are due to other failures.
#[tokio::test(flavor = "multi_thread")]
async fn new_key_makes_only_its_rejected_messages_due_and_keeps_their_order() {
    let mut harness = Harness::new().await;
    let mut ordered = api(SinkResponse::status(401)).await;
    let forbidden = api(SinkResponse::status(403)).await;
    let down = api(SinkResponse::status(500)).await;
    add_api(&mut harness, "ordered", &ordered, |destination| destination.ordering = Ordering::Exact);
    add_api(&mut harness, "forbidden", &forbidden, |_| {});
    add_api(&mut harness, "other", &forbidden, |destination| destination.access.credential = "other".parse().ok());
    add_api(&mut harness, "down", &down, |_| {});
    let tenants = other_host(&harness).await;
    set_key(&tenants, "other", "bad").await;
    let host = harness.start().await;
    let ids = harness.emit(vec![harness.ordered("a", "ordered"), harness.ordered("a", "ordered")]).await;
    harness.wait_for_state(ids[0], MessageState::RetryWait).await;
    let unordered = emit_failing(&harness, "forbidden").await;
    let unrelated = [emit_failing(&harness, "other").await, emit_failing(&harness, "down").await];

    set_key(&tenants, "other", "bad").await;
    set_key(&tenants, "key", "good").await;
    harness.wait_for_state(ids[1], MessageState::Published).await;
    harness.wait_for_state(unordered, MessageState::Published).await;
    host.stop().await;
    for id in [ids[0], ids[0], ids[1]] {
        assert!(ordered.next().await.header("webhook-id").unwrap().ends_with(&id.to_string()));
    }
    assert_eq!(ordered.received.len(), 0);
    for id in unrelated {
        let entry = harness.entry(id).await;
        assert!(entry.attempt == 1 && entry.eligible_at > harness.now(), "{entry:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejection_that_arrives_after_a_new_binding_is_due() {
    let mut harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let rejection = "HTTP/1.1 401 Test\r\ncontent-length: 0\r\n\r\n".to_owned();
    let mut slow = api(SinkResponse::Held(Arc::clone(&latch), rejection)).await;
    add_api(&mut harness, "api", &slow, |_| {});
    let tenants = other_host(&harness).await;
    let host = harness.start().await;
    latch.add_permits(1);
    let early = emit_failing(&harness, "api").await;
    slow.next().await;
    let late = harness.emit_one("api", harness.now()).await;
    harness.wait_for_state(late, MessageState::Publishing).await;
    slow.next().await;

    let binding =
        forebay_api::BindingUpdate { url: None, credential: Some(Some("spare".to_owned())), rate_limit: None };
    tenants.resources().bind(&tenant(), &"api".parse().unwrap(), &binding).await.unwrap();
    harness.wait_for_state(early, MessageState::Published).await;
    latch.add_permits(1);
    harness.wait_for_state(late, MessageState::Published).await;
    host.stop().await;
    assert_eq!(slow.received.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn next_owner_notices_that_the_destination_names_another_credential() {
    let mut harness = Harness::new().await;
    let sink = api(SinkResponse::status(401)).await;
    add_api(&mut harness, "api", &sink, |_| {});
    other_host(&harness).await;
    let host = harness.start().await;
    let id = emit_failing(&harness, "api").await;
    host.stop().await;

    add_api(&mut harness, "api", &sink, |destination| destination.access.credential = "spare".parse().ok());
    let host = harness.start().await;
    harness.wait_for_state(id, MessageState::Published).await;
    host.stop().await;
    assert_eq!(sink.received.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_signing_secret_makes_messages_due() {
    let mut harness = Harness::new().await;
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    add_api(&mut harness, "api", &sink, |destination| destination.http_mut().unwrap().secret = "signing".parse().ok());
    other_host(&harness).await;
    let host = harness.start().await;
    let id = emit_failing(&harness, "api").await;

    let file = harness.fixture.directory.path().join("secrets/signing");
    std::fs::write(file, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
    host.advance(RECHECK_AFTER);
    harness.wait_for_state(id, MessageState::Published).await;
    host.stop().await;
    assert_eq!(sink.received.len(), 1);
}

/// Stores `count` messages that another host has sent with this fingerprint, and that were rejected.
async fn emit_rejected(harness: &Harness, fingerprint: u64, count: usize) -> Vec<MessageId> {
    let store = &harness.store;
    let now = harness.now();
    let ids = harness.emit((0..count).map(|_| harness.message("api", now)).collect()).await;
    let lease =
        store.shards().acquire(checkpoints::SHARD, harness.fixture.host_id(), SECOND, now).await.unwrap().unwrap();
    let requests = Vec::from_iter(ids.iter().map(|&id| AdmissionRequest { id, generation: 1 }));
    store.messages().admit(lease, requests, now).await.unwrap();
    let outcomes = Vec::from_iter(ids.iter().map(|&id| OutcomeRecord {
        id,
        generation: 1,
        attempt: 1,
        after: AfterAttempt::RetryAt(now + HOUR),
        uncertain: false,
        refunded: false,
        status: None,
        error: None,
        trace: None,
        step_outcome: None,
        rejected_with: Some(fingerprint),
        ended_at: now,
    }));
    assert_eq!(store.messages().record_outcomes(lease, outcomes, now).await.unwrap(), vec![true; count]);
    store.shards().release(lease).await.unwrap();
    ids
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_of_one_replaced_credential_does_not_delay_another() {
    let mut harness = Harness::new().await;
    let sink = api(SinkResponse::status(401)).await;
    add_api(&mut harness, "api", &sink, |_| {});
    other_host(&harness).await;
    let backlog = emit_rejected(&harness, 1, 130).await;
    let single = emit_rejected(&harness, 2, 1).await[0];
    // Nothing is sent, so the feed keeps the order in which the messages became due.
    harness.set_gate("api", None, Gate::Paused).await;
    let host = harness.start().await;
    let cursors = [(checkpoints::SHARD, 0)];
    wait_until(async || harness.store.messages().rejected(&cursors, 1).await.unwrap().is_empty()).await;
    host.stop().await;
    let seq = harness.entry(single).await.seq;
    let mut earlier = 0;
    for id in backlog {
        earlier += usize::from(harness.entry(id).await.seq < seq);
    }
    assert!(earlier <= 64, "it waited for {earlier} messages, which is more than a page");
}

/// The test takes the session's place, because a probe would close the circuit too.
#[tokio::test(flavor = "multi_thread")]
async fn new_key_wakes_the_session_to_close_its_circuit() {
    let mut harness = Harness::new().await;
    let sink = api(SinkResponse::status(401)).await;
    add_api(&mut harness, "api", &sink, |_| {});
    let tenants = other_host(&harness).await;
    let host = harness.start().await;
    let id = emit_failing(&harness, "api").await;
    let (sender, mut requests) = tokio::sync::mpsc::channel(1);
    host.timeline.shards[0].status.set_request_sender(Some(sender));

    set_key(&tenants, "key", "good").await;
    harness.wait_for_state(id, MessageState::Published).await;
    host.stop().await;
    assert!(
        matches!(requests.try_recv(), Ok(ShardRequest::CloseCircuit(endpoint)) if endpoint.destination.as_str() == "api")
    );
}
