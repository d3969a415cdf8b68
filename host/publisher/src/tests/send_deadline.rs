//! Lease or message expiry between admission and sending.

use super::*;

/// Simulates a process pause by blocking the deadline check number `pause_at` until resumed.
struct Breakpoint {
    /// The task that made each deadline check.
    checks: Mutex<Vec<Option<tokio::task::Id>>>,
    pause_at: usize,
    reached: watch::Sender<bool>,
    resume_rx: Mutex<std::sync::mpsc::Receiver<()>>,
}

impl Breakpoint {
    fn at(pause_at: usize) -> (Arc<Self>, std::sync::mpsc::Sender<()>) {
        let (resume_tx, resume_rx) = std::sync::mpsc::channel();
        let (checks, reached) = (Mutex::default(), watch::Sender::new(false));
        (Arc::new(Self { checks, pause_at, reached, resume_rx: Mutex::new(resume_rx) }), resume_tx)
    }

    /// Returns a deadline that is [`LEASE`] from now.
    fn send_deadline(self: &Arc<Self>, clock: Arc<dyn Clock>) -> SendDeadline {
        let until = clock.monotonic() + LEASE;
        self.send_deadline_at(until, clock)
    }

    fn send_deadline_at(self: &Arc<Self>, until: Duration, clock: Arc<dyn Clock>) -> SendDeadline {
        let breakpoint = Arc::clone(self);
        let lease_deadline = move || {
            let mut checks = breakpoint.checks.lock();
            checks.push(tokio::task::try_id());
            let index = checks.len() - 1;
            drop(checks);
            if index == breakpoint.pause_at {
                breakpoint.reached.send_replace(true);
                breakpoint.resume_rx.lock().recv().unwrap();
            }
            until
        };
        SendDeadline::new(lease_deadline, clock)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_owner_does_not_send_after_takeover() {
    let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let mut lease = fixture.lease;
    let begin = |lease, send_deadline, message: &ClaimedMessage| {
        let (sender, settlements) = mpsc::channel(1);
        let batch = fixture.with_permits(vec![message.clone()]);
        fixture.publisher.publish(lease, send_deadline, batch, fixture.latest(fixture.shared.env.now()), sender);
        settlements
    };
    // Pause at each deadline check in turn, until the message is sent without reaching the breakpoint.
    let mut pause_at = 0;
    loop {
        let message = fixture.emit(1).await.remove(0);
        let (breakpoint, resume_tx) = Breakpoint::at(pause_at);
        let mut settlements = begin(lease, breakpoint.send_deadline(Arc::clone(&fixture.shared.env.clock)), &message);
        let mut reached = breakpoint.reached.subscribe();
        tokio::select! {
            reached = reached.wait_for(|reached| *reached) => assert!(*reached.unwrap()),
            settlement = settlements.recv() => {
                assert_eq!(after(settlement.unwrap().result), AfterAttempt::Published);
                assert_eq!(sink.next().await.header("webhook-id"), Some(message.id.to_string().as_str()));
                break;
            }
        }
        assert_eq!(fixture.state(message.id).await, MessageState::Publishing, "check {pause_at}");

        fixture.shared.advance(LEASE);
        let now = fixture.shared.env.now();
        let successor = HostId::new(START, [u8::try_from(pause_at).unwrap() + 2; 10]);
        let lost = lease;
        lease = fixture.store.shards().acquire(ShardId(0), successor, LEASE, now).await.unwrap().unwrap();
        let (id, generation, attempt) = (message.id, message.generation(), 1);
        let after = AfterAttempt::RetryAt(now + LEASE);
        let outcome = OutcomeRecord {
            id,
            generation,
            attempt,
            after,
            uncertain: false,
            refunded: false,
            status: None,
            error: None,
            trace: None,
            step_outcome: None,
            rejected_with: None,
            ended_at: forebay_store::testing::START,
        };
        assert_eq!(fixture.store.messages().record_outcomes(lost, vec![outcome], now).await.unwrap(), [true]);
        assert_eq!(fixture.store.messages().cancel(id, now).await.unwrap(), CancelOutcome::Cancelled);

        resume_tx.send(()).unwrap();
        assert_eq!(settlements.recv().await.unwrap().result, ClaimResult::Unrecorded, "check {pause_at}");
        assert_eq!(fixture.state(message.id).await, MessageState::Cancelled);
        pause_at += 1;
    }
    assert!(pause_at >= 3, "expected checks after loading, before connecting and before writing: {pause_at}");
    assert!(sink.received.try_recv().is_err());
}

#[tokio::test]
async fn expired_lease_records_unsent_attempt() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let message = fixture.emit(1).await.remove(0);
    let (sender, mut settlements) = mpsc::channel(1);
    let expired = SendDeadline::new(|| Duration::ZERO, Arc::clone(&fixture.shared.env.clock));
    let batch = fixture.with_permits(vec![message.clone()]);
    fixture.publisher.publish(fixture.lease, expired, batch, fixture.latest(START), sender);
    assert!(matches!(after(settlements.recv().await.unwrap().result), AfterAttempt::RetryAt(_)));
    let stored = fixture.stored(message.id).await;
    assert_eq!((stored.entry.state, stored.detail.uncertain_attempts), (MessageState::RetryWait, 0));
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

/// A message is published only while the latest time that it can be is before its expiry.
#[tokio::test]
async fn possibly_expired_message_returns_to_shard() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let mut message = fixture.emit(1).await.remove(0);
    message.expire_at = Some(START);
    assert_eq!(fixture.publish_one(&message).await, ClaimResult::MaybeExpired);
    message.expire_at = Some(START + Duration::from_millis(1));
    assert_eq!(after(fixture.publish_one(&message).await), AfterAttempt::Published);
}

/// An index write can stall between reading the clock and handing over the batch.
#[tokio::test]
async fn stale_clock_reading_does_not_bypass_expiry() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let mut message = fixture.emit(1).await.remove(0);
    message.expire_at = Some(START + Duration::from_secs(1));
    let latest = fixture.latest(START);
    let batch = fixture.with_permits(vec![message]);
    fixture.shared.advance(Duration::from_secs(2));
    let (sender, mut settlements) = mpsc::channel(1);
    fixture.publisher.publish(fixture.lease, fixture.no_deadline(), batch, latest, sender);
    assert_eq!(settlements.recv().await.unwrap().result, ClaimResult::MaybeExpired);
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

/// Expires a message at each deadline check in turn and asserts that it is not sent. Returns the tasks that made the
/// checks in the final, successful run.
async fn checks_before_sending(body: &'static [u8]) -> Vec<Option<tokio::task::Id>> {
    let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new(&sink).await;
    let long_lease = Duration::from_secs(1_000_000);
    let mut pause_at = 0;
    loop {
        let now = fixture.shared.env.now();
        let new_message = NewMessage {
            body: Bytes::from_static(body),
            expire_at: Some(now + LEASE / 2),
            ..fixture.shared.message("sink", now)
        };
        let message = to_claim(&new_message);
        fixture.shared.emit(vec![new_message]).await;
        let now = fixture.shared.env.now();
        let lease = fixture.store.renew_shard(fixture.lease, long_lease, now).await.unwrap().unwrap();
        let (breakpoint, resume_tx) = Breakpoint::at(pause_at);
        let (sender, mut settlements) = mpsc::channel(1);
        let send_deadline = breakpoint.send_deadline_at(long_lease, Arc::clone(&fixture.shared.env.clock));
        fixture.publisher.publish(
            lease,
            send_deadline,
            fixture.with_permits(vec![message.clone()]),
            fixture.latest(now),
            sender,
        );
        let mut reached = breakpoint.reached.subscribe();
        tokio::select! {
            reached = reached.wait_for(|reached| *reached) => assert!(*reached.unwrap()),
            settlement = settlements.recv() => {
                assert_eq!(after(settlement.unwrap().result), AfterAttempt::Published);
                let request = sink.next().await;
                assert_eq!(request.header("webhook-id"), Some(message.id.to_string().as_str()));
                assert_eq!(request.header("content-length"), Some(body.len().to_string().as_str()));
                assert!(sink.received.try_recv().is_err(), "an expired message was sent");
                return breakpoint.checks.lock().clone();
            }
        }
        fixture.shared.advance(LEASE);
        resume_tx.send(()).unwrap();
        assert_eq!(after(settlements.recv().await.unwrap().result), AfterAttempt::Expired, "check {pause_at}");
        assert_eq!(fixture.stored(message.id).await.detail.uncertain_attempts, 0, "check {pause_at}");
        pause_at += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_expiring_before_write_is_not_sent() {
    // hyper does not poll an empty body, but the deadline must still be checked.
    for body in [b"{}".as_slice(), b""] {
        let checks = checks_before_sending(body).await;
        assert!(checks.len() >= 3, "expected checks after loading, before connecting and before writing: {checks:?}");
        // The number of checks depends on wakeups, but the last one must come from the connection task.
        assert_ne!(checks[checks.len() - 1], checks[checks.len() - 2], "body {body:?}: {checks:?}");
    }
}
