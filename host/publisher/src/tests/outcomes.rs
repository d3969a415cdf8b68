//! Outcome recording: unconfirmed commits, retries, uncertain attempts and refunds.

use super::*;

#[tokio::test]
async fn unconfirmed_admission_sends_once() {
    for loss in CommitFault::ALL {
        let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
        let fixture = Fixture::new(&sink).await;
        let message = fixture.emit(1).await.remove(0);
        fixture.store.inject_fault(loss);
        assert_eq!(after(fixture.publish_one(&message).await), AfterAttempt::Published, "{loss:?}");
        sink.next().await;
        assert!(sink.received.try_recv().is_err(), "{loss:?}: sent twice");
        let entry = fixture.stored(message.id).await.entry;
        assert_eq!((entry.state, entry.attempt), (MessageState::Published, 1), "{loss:?}");
    }
}

#[tokio::test]
async fn unconfirmed_outcome_is_recorded_once() {
    for (loss, status) in CommitFault::ALL.into_iter().flat_map(|loss| [200, 500, 404].map(|status| (loss, status))) {
        let (mut sink, permits) = held_sink(&format!("{status} Test")).await;
        let fixture = Fixture::new(&sink).await;
        let message = fixture.emit(1).await.remove(0);
        let mut settlements = fixture.start_publish(vec![message.clone()]);
        sink.next().await;
        fixture.store.inject_fault(loss);
        permits.add_permits(1);

        let after = after(settlements.recv().await.unwrap().result);
        let stored = fixture.stored(message.id).await;
        let entry = &stored.entry;
        assert_eq!((entry.state, entry.attempt, stored.detail.status), (after.state(), 1, Some(status)), "{loss:?}");
        if let AfterAttempt::RetryAt(at) = after {
            assert_eq!(entry.eligible_at, at, "{loss:?}");
        }
        assert!(sink.received.try_recv().is_err(), "{loss:?}: sent twice");
        assert_eq!(
            fixture.store.count_rows().await.unwrap(),
            fixture.store.queries().stats().await.unwrap(),
            "{loss:?}"
        );
    }
}

#[tokio::test]
async fn retries_reuse_webhook_id_until_dead() {
    let mut sink = Sink::start(|_| SinkResponse::status(500)).await;
    let fixture = Fixture::new(&sink).await;
    let message = fixture.emit(1).await.remove(0);
    for attempt in 1..=RETRY.failures_max {
        let result = fixture.publish_one(&message).await;
        assert!(matches!(result, ClaimResult::Outcome { backoff_until: None, .. }));
        let stored = fixture.stored(message.id).await;
        assert_eq!((stored.entry.attempt, stored.detail.status), (attempt, Some(500)));
        match after(result) {
            AfterAttempt::RetryAt(at) => assert!(at > START && stored.entry.eligible_at == at),
            AfterAttempt::Dead => assert_eq!(attempt, RETRY.failures_max),
            other @ (AfterAttempt::Published
            | AfterAttempt::HandedOff
            | AfterAttempt::Uncertain
            | AfterAttempt::Expired) => panic!("{other:?}"),
        }
        assert_eq!(sink.next().await.header("webhook-id"), Some(message.id.to_string().as_str()));
    }
    assert_eq!(fixture.state(message.id).await, MessageState::Dead);
}

#[tokio::test]
async fn unknown_outcome_follows_uncertain_policy() {
    let sink = Sink::start(|_| SinkResponse::Close).await;
    for (policy, state) in [
        (UncertainPolicy::Retry, MessageState::RetryWait),
        (UncertainPolicy::Hold, MessageState::Uncertain),
        (UncertainPolicy::End, MessageState::Dead),
    ] {
        let fixture =
            Fixture::with_destination(Destination { uncertain: policy, ..destination(&sink) }, options(64)).await;
        let message = fixture.emit(1).await.remove(0);
        assert_eq!(after(fixture.publish_one(&message).await).state(), state);
        assert_eq!(fixture.state(message.id).await, state);
    }
}

#[tokio::test]
async fn retry_after_delays_lane_up_to_max() {
    for (retry_after, delay) in [("30", Duration::from_secs(30)), ("999999", RETRY.max)] {
        let response = format!("HTTP/1.1 429 No\r\nretry-after: {retry_after}\r\ncontent-length: 0\r\n\r\n");
        let sink = Sink::start(move |_| SinkResponse::Raw(response.clone())).await;
        let fixture = Fixture::new(&sink).await;
        let message = fixture.emit(1).await.remove(0);
        let until = START + delay;
        let expected = ClaimResult::Outcome {
            after: AfterAttempt::RetryAt(until),
            backoff_until: Some(until),
            health: AttemptHealth::Inconclusive,
            load: forebay_core::lanes::Load::Overloaded,
        };
        assert_eq!(fixture.publish_one(&message).await, expected);
    }
}

#[tokio::test]
async fn pause_is_stored_even_if_its_shard_has_moved() {
    let (mut sink, permits) = held_sink("429 No\r\nretry-after: 30").await;
    let fixture = Fixture::new(&sink).await;
    drop(fixture.start_publish(fixture.emit(1).await));
    sink.next().await;
    fixture.store.shards().release(fixture.lease).await.unwrap();
    permits.add_permits(1);
    fixture.publisher.drain().await;
    let stored = fixture.store.destinations().backoffs().await.unwrap();
    assert_eq!(Vec::from_iter(stored.iter().map(|backoff| backoff.ends_at)), [START + Duration::from_secs(30)]);
}

#[tokio::test]
async fn outcome_is_kept_until_the_store_returns_or_closes() {
    for is_closed in [false, true] {
        let (mut sink, permits) = held_sink("200 OK").await;
        let fixture = Fixture::new(&sink).await;
        let mut settlements = fixture.start_publish(fixture.emit(1).await);
        sink.next().await;
        fixture.store.inject_faults(CommitFault::BeforeCommit, 1_000);
        let (before, _) = fixture.store.attempts_and_conflicts();
        permits.add_permits(1);
        while fixture.store.attempts_and_conflicts().0 < before + 20 {
            let settled = tokio::time::timeout(Duration::from_millis(10), settlements.recv()).await;
            assert!(settled.is_err(), "the outcome was given up");
            // Skip the backoff, but only once the request can no longer time out.
            if fixture.publisher.engine.outcomes.pending() > 0 {
                tokio::time::pause();
                tokio::time::advance(Duration::from_secs(1)).await;
                tokio::time::resume();
            }
        }
        if is_closed {
            fixture.store.close().await;
            assert_eq!(settlements.recv().await.unwrap().result, ClaimResult::Unrecorded);
        } else {
            fixture.store.inject_faults(CommitFault::BeforeCommit, 0);
            let Settlement { id, result, .. } = settlements.recv().await.unwrap();
            assert_eq!((after(result), fixture.state(id).await), (AfterAttempt::Published, MessageState::Published));
        }
    }
}

#[tokio::test]
async fn missing_secret_blocks_delivery_until_added() {
    let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
    let mut signed = destination(&sink);
    signed.http_mut().unwrap().secret = Some("signing".parse().unwrap());
    let fixture = Fixture::with_destination(signed, options(64)).await;
    let message = fixture.emit(1).await.remove(0);
    assert_eq!(after(fixture.publish_one(&message).await).state(), MessageState::RetryWait);
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");

    std::fs::write(fixture.shared.directory.path().join("secrets/signing"), "whsec_b25l\nwhsec_dHdv\n").unwrap();
    fixture.shared.advance(forebay_platform::secrets::RECHECK_AFTER);
    assert_eq!(after(fixture.publish_one(&message).await), AfterAttempt::Published);
    let received = sink.next().await;
    assert_eq!(received.header("webhook-signature").unwrap().split(' ').count(), 2, "one signature per secret");
}

#[tokio::test]
async fn missing_secret_consumes_no_attempts() {
    let sink = Sink::start(|_| SinkResponse::status(500)).await;
    let mut signed = destination(&sink);
    signed.http_mut().unwrap().secret = Some("signing".parse().unwrap());
    let fixture = Fixture::with_destination(signed, options(64)).await;
    let message = fixture.emit(1).await.remove(0);
    for _ in 0..2 * RETRY.failures_max {
        let result = fixture.publish_one(&message).await;
        assert!(matches!(
            result,
            ClaimResult::Outcome { after: AfterAttempt::RetryAt(_), health: AttemptHealth::Failed, .. }
        ));
        assert_eq!(fixture.stored(message.id).await.entry.attempt, 0);
    }
    std::fs::write(fixture.shared.directory.path().join("secrets/signing"), "whsec_b25l\n").unwrap();
    fixture.shared.advance(forebay_platform::secrets::RECHECK_AFTER);
    for attempt in 1..=RETRY.failures_max {
        let state = after(fixture.publish_one(&message).await).state();
        let expected = if attempt < RETRY.failures_max { MessageState::RetryWait } else { MessageState::Dead };
        let entry = fixture.stored(message.id).await.entry;
        assert_eq!((state, entry.state, entry.attempt), (expected, expected, attempt));
    }
}

#[tokio::test]
async fn unconfirmed_refund_is_recorded_once() {
    for loss in CommitFault::ALL {
        let (mut sink, permits) = held_sink("429 Too Many Requests").await;
        let fixture = Fixture::new(&sink).await;
        let message = fixture.emit(1).await.remove(0);
        let mut settlements = fixture.start_publish(vec![message.clone()]);
        sink.next().await;
        fixture.store.inject_fault(loss);
        permits.add_permits(1);
        assert!(
            matches!(settlements.recv().await.unwrap().result, ClaimResult::Outcome { backoff_until: Some(_), .. }),
            "{loss:?}"
        );
        let entry = fixture.stored(message.id).await.entry;
        assert_eq!((entry.state, entry.attempt), (MessageState::RetryWait, 0), "{loss:?}");
    }
}

#[tokio::test]
async fn throttling_backs_off_without_consuming_attempts() {
    let sink = Sink::start(|_| SinkResponse::status(429)).await;
    let fixture = Fixture::new(&sink).await;
    let message = fixture.emit(1).await.remove(0);
    for _ in 0..8 {
        fixture.publish_one(&message).await;
    }
    let entry = fixture.stored(message.id).await.entry;
    assert_eq!((entry.state, entry.attempt), (MessageState::RetryWait, 0));
    assert!(entry.eligible_at >= START + 4 * RETRY.initial);
}

#[tokio::test]
async fn attempt_log_has_the_first_kib_of_an_oversized_response() {
    let response = format!("HTTP/1.1 404 No\r\ncontent-length: 9000\r\n\r\n{}", "x".repeat(9_000));
    let sink = Sink::start(move |_| SinkResponse::Raw(response.clone())).await;
    let fixture = Fixture::new(&sink).await;
    let message = fixture.emit(1).await.remove(0);
    fixture.publish_one(&message).await;
    let attempt = fixture.stored(message.id).await.detail.attempts.remove(0);
    assert_eq!((attempt.status, attempt.response), (Some(404), "x".repeat(1_024)));
}

#[tokio::test]
async fn admitted_attempt_survives_a_change_of_host() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let url = format!("http://localhost:{}/", sink.address.port()).parse().unwrap();
    let mut options = options(64);
    options.outbound.allow_networks.push("::1/128".to_owned());
    let mut moved = destination(&sink);
    moved.http_mut().unwrap().url = url;
    let fixture = Fixture::with_destination(moved, options).await;
    let message = fixture.emit(1).await.remove(0);
    let route = fixture.publisher.engine.routes.get(&message.destination).unwrap();
    fixture.publisher.set_destinations(&[destination(&sink)].into_iter().collect());
    let payload = fixture.store.messages().payloads(&[message.id]).await.unwrap().pop();
    let report = route
        .adapter
        .attempt(&message, &forebay_tenants::Access::default(), None, payload, &fixture.no_deadline())
        .await;
    assert_eq!(report.result.status(), Some(200));
}
