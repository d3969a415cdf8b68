//! Tests of the store's part in delivering a message: the feed, Publish Admission, outcomes, operator commands and the
//! shard's lease.
//!
//! After Publish Admission, it is too late to cancel a message.

use forebay_core::model::message::{AfterAttempt, TooLate};

use super::*;

const NOW: Timestamp = START;

pub(super) async fn acquire(fixture: &Fixture, shard: u16) -> ShardLease {
    let lease = fixture.store.shards().acquire(ShardId(shard), fixture.host_id(), LEASE, fixture.now()).await.unwrap();
    lease.expect("the shard should be unowned")
}

/// Emits a message to `sink` and acquires its shard.
pub(super) async fn schedule_message(fixture: &Fixture) -> (MessageId, ShardLease) {
    let message = fixture.message("sink", NOW);
    fixture.emit(vec![message.clone()]).await;
    (message.id, acquire(fixture, shard(fixture)).await)
}

/// Returns the shard of destination `sink`.
pub(super) fn shard(fixture: &Fixture) -> u16 {
    crate::delivery::sharding::shard_of(&tenant(), &"sink".parse().unwrap(), fixture.store.shard_count()).0
}

pub(super) async fn admit(fixture: &Fixture, lease: ShardLease, id: MessageId, generation: u32) -> Admission {
    let request = AdmissionRequest { id, generation };
    fixture.store.messages().admit(lease, vec![request], fixture.now()).await.unwrap()[0]
}

/// Records the outcome of an attempt in the message's first generation. Returns whether it was applied.
pub(super) async fn record(
    fixture: &Fixture,
    lease: ShardLease,
    id: MessageId,
    attempt: u32,
    after: AfterAttempt,
) -> bool {
    record_outcome(fixture, lease, outcome(id, 1, attempt, after)).await
}

async fn record_outcome(fixture: &Fixture, lease: ShardLease, outcome: OutcomeRecord) -> bool {
    fixture.store.messages().record_outcomes(lease, vec![outcome], fixture.now()).await.unwrap()[0]
}

pub(super) fn outcome(id: MessageId, generation: u32, attempt: u32, after: AfterAttempt) -> OutcomeRecord {
    let (status, error) = (Some(503), Some("refused".to_owned()));
    OutcomeRecord {
        id,
        generation,
        attempt,
        after,
        uncertain: after == AfterAttempt::Uncertain,
        refunded: false,
        status,
        error,
        trace: None,
        step_outcome: None,
        rejected_with: None,
        ended_at: START,
    }
}

#[test]
fn shard_assignment_is_stable() {
    let shard = |tenant: &str, destination: &str, shards| {
        crate::delivery::sharding::shard_of(&tenant.parse().unwrap(), &destination.parse().unwrap(), shards).0
    };
    assert_eq!(shard("acme", "sink", 1), 0);
    assert_eq!([shard("acme", "sink", 64), shard("acme", "audit", 64), shard("umbrella", "sink", 64)], [26, 32, 16]);
    assert_ne!(shard("a", "bc", 65_535), shard("ab", "c", 65_535));
}

#[apply(all_engines)]
#[tokio::test]
async fn feed_lists_commands_in_commit_order() {
    let fixture = start().await;
    let messages: Vec<_> = (0..6).map(|_| fixture.message("sink", NOW)).collect();
    let message_ids: Vec<_> = messages.iter().map(|message| message.id).collect();
    fixture.emit(messages).await;
    let shard = ShardId(shard(&fixture));
    let feed = async |after, nonterminal_only| {
        let page = fixture.store.messages().feed(shard, after, nonterminal_only, 100).await.unwrap();
        page.entries.iter().map(|entry| (entry.seq, entry.id)).collect::<Vec<_>>()
    };
    let expected: Vec<_> = (1..).zip(message_ids.clone()).collect();
    assert_eq!(feed(0, false).await, expected);
    assert_eq!(fixture.store.messages().feed_end(shard).await.unwrap(), 6);

    fixture.store.messages().cancel(message_ids[1], NOW).await.unwrap();
    fixture.store.messages().reschedule(message_ids[0], NOW + LEASE).await.unwrap();
    assert_eq!(feed(6, false).await, [(7, message_ids[1]), (8, message_ids[0])]);
    assert_eq!(fixture.store.messages().feed_end(shard).await.unwrap(), 8);

    let lease = acquire(&fixture, shard.0).await;
    admit(&fixture, lease, message_ids[2], 1).await;
    record(&fixture, lease, message_ids[2], 1, AfterAttempt::Published).await;
    admit(&fixture, lease, message_ids[3], 1).await;
    assert_eq!(
        feed(0, true).await,
        [(4, message_ids[3]), (5, message_ids[4]), (6, message_ids[5]), (8, message_ids[0])]
    );
    let page = fixture.store.messages().feed(shard, 4, true, 2).await.unwrap();
    assert_eq!(page.entries.iter().map(|entry| entry.seq).collect::<Vec<_>>(), [5, 6]);
    assert!(fixture.store.messages().feed(ShardId(1 - shard.0), 0, false, 100).await.unwrap().entries.is_empty());
}

/// A snapshot can include a transaction but miss an earlier one that it waited for. Reading past the shard's recorded
/// end would skip the earlier one forever.
#[apply(all_engines)]
#[tokio::test]
async fn feed_page_stops_at_recorded_end() {
    let fixture = start().await;
    fixture.emit((0..6).map(|_| fixture.message("sink", NOW)).collect()).await;
    let shard = ShardId(shard(&fixture));
    let mut raw = RawConnection::open(&fixture).await;
    let read_seqs = async |end: u64, nonterminal_only| {
        let page = fixture.store.messages().feed(shard, 0, nonterminal_only, 100).await.unwrap();
        assert_eq!(page.end, end);
        page.entries.iter().map(|entry| entry.seq).collect::<Vec<_>>()
    };
    for end in [4, 6] {
        // Simulate rows committed after the end of the feed was read.
        raw.execute(&format!("UPDATE shard SET last_seq = {end} WHERE id = {}", shard.0)).await;
        for nonterminal_only in [false, true] {
            assert_eq!(read_seqs(end, nonterminal_only).await, Vec::from_iter(1..=end));
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn admission_starts_attempt_and_outcome_finishes_it() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    assert_eq!(admit(&fixture, lease, id, 2).await, Admission::Stale, "wrong generation");
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 1 });
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Stale, "already publishing");
    assert!(!record(&fixture, lease, id, 2, AfterAttempt::Published).await, "wrong attempt");

    let retry_at = NOW + Duration::from_secs(60);
    assert!(record(&fixture, lease, id, 1, AfterAttempt::RetryAt(retry_at)).await);
    assert!(!record(&fixture, lease, id, 1, AfterAttempt::Published).await, "already recorded");
    let waiting = fixture.store.queries().message(id).await.unwrap().unwrap();
    assert_eq!(waiting.entry.state, MessageState::RetryWait);
    assert_eq!((waiting.entry.eligible_at, waiting.entry.due_at), (retry_at, NOW));
    assert_eq!((waiting.detail.status, waiting.detail.error.as_deref()), (Some(503), Some("refused")));

    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 2 });
    assert!(record(&fixture, lease, id, 2, AfterAttempt::Published).await);
    let entry = fixture.store.messages().entries(&[id]).await.unwrap().remove(0);
    assert_eq!((entry.state, entry.attempt), (MessageState::Published, 2));
    fixture.store.assert_counters_match().await;
}

/// Attempt numbers restart after a reschedule, so an outcome must also match the generation.
#[apply(all_engines)]
#[tokio::test]
async fn outcome_from_previous_generation_is_ignored() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 1 });
    assert!(record(&fixture, lease, id, 1, AfterAttempt::RetryAt(NOW)).await);
    let rescheduled = fixture.store.messages().reschedule(id, NOW).await.unwrap();
    assert_eq!(rescheduled, RescheduleOutcome::Rescheduled { generation: 2 });
    assert_eq!(admit(&fixture, lease, id, 2).await, Admission::Admitted { attempt: 1 });

    assert!(!record(&fixture, lease, id, 1, AfterAttempt::Published).await, "stale generation");
    assert_eq!(fixture.message_state(id).await, MessageState::Publishing);
    assert!(record_outcome(&fixture, lease, outcome(id, 2, 1, AfterAttempt::Published)).await);
    assert_eq!(fixture.message_state(id).await, MessageState::Published);
}

#[apply(all_engines)]
#[tokio::test]
async fn cancelled_message_is_not_admitted() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    assert_eq!(fixture.store.messages().cancel(id, NOW).await.unwrap(), CancelOutcome::Cancelled);
    assert_eq!(fixture.store.messages().cancel(id, NOW).await.unwrap(), CancelOutcome::AlreadyCancelled);
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Stale);
    let reschedule = fixture.store.messages().reschedule(id, NOW).await.unwrap();
    assert_eq!(reschedule, RescheduleOutcome::TooLate(TooLate::NotPending(MessageState::Cancelled)));
}

/// After Publish Admission, a cancellation or reschedule is too late, and stays so while the attempt's outcome is
/// unknown.
#[apply(all_engines)]
#[tokio::test]
async fn commands_after_admission_are_too_late() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    admit(&fixture, lease, id, 1).await;
    let too_late = MessageState::Publishing;
    assert_eq!(
        fixture.store.messages().cancel(id, NOW).await.unwrap(),
        CancelOutcome::TooLate(TooLate::NotPending(too_late))
    );
    assert_eq!(
        fixture.store.messages().reschedule(id, NOW).await.unwrap(),
        RescheduleOutcome::TooLate(TooLate::NotPending(too_late))
    );
    assert!(record(&fixture, lease, id, 1, AfterAttempt::Uncertain).await);
    assert_eq!(
        fixture.store.messages().cancel(id, NOW).await.unwrap(),
        CancelOutcome::TooLate(TooLate::NotPending(MessageState::Uncertain))
    );
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Stale, "an operator must resolve it first");
}

#[apply(all_engines)]
#[tokio::test]
async fn rejected_message_is_made_due_once_and_keeps_its_place() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    admit(&fixture, lease, id, 1).await;
    let retry_at = NOW + 100 * LEASE;
    let rejection = OutcomeRecord { rejected_with: Some(7), ..outcome(id, 1, 1, AfterAttempt::RetryAt(retry_at)) };
    assert!(record_outcome(&fixture, lease, rejection).await);
    let cursors = [(lease.shard, 7), (lease.shard, 8), (ShardId(lease.shard.0 + 1), 0)];
    let rows = fixture.store.messages().rejected(&cursors, 10).await.unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| (row.entry.id, row.rejected_with))), [(id, 7)]);

    for expected in [1, 0] {
        assert_eq!(fixture.store.messages().retry_now(vec![rows[0].entry.clone()], NOW).await.unwrap(), expected);
    }
    assert!(fixture.store.messages().rejected(&cursors, 10).await.unwrap().is_empty());
    let fed = fixture.store.messages().feed(lease.shard, rows[0].entry.seq, false, 10).await.unwrap().entries.remove(0);
    assert!(fed.eligible_at < retry_at && fed.position == rows[0].entry.position, "{fed:?}");
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Stale, "an earlier claim must not send it too");
    assert_eq!(admit(&fixture, lease, id, 2).await, Admission::Admitted { attempt: 2 });
}

/// Creates a message that awaits a retry after an uncertain attempt, as under the `retry` policy.
async fn uncertain_retry(fixture: &Fixture) -> (MessageId, ShardLease) {
    let (id, lease) = schedule_message(fixture).await;
    fixture.store.sequence_all().await;
    admit(fixture, lease, id, 1).await;
    let unknown = OutcomeRecord { uncertain: true, ..outcome(id, 1, 1, AfterAttempt::RetryAt(NOW)) };
    assert!(record_outcome(fixture, lease, unknown).await);
    (id, lease)
}

#[apply(all_engines)]
#[tokio::test]
async fn uncertain_attempt_prevents_cancel_and_reschedule() {
    let fixture = start().await;
    let (id, lease) = uncertain_retry(&fixture).await;
    let may_have_arrived = TooLate::MayHaveArrived(MessageState::RetryWait);
    let before = fixture.store.messages().entries(&[id]).await.unwrap();
    assert_eq!(fixture.store.messages().cancel(id, NOW).await.unwrap(), CancelOutcome::TooLate(may_have_arrived));
    assert_eq!(
        fixture.store.messages().reschedule(id, NOW).await.unwrap(),
        RescheduleOutcome::TooLate(may_have_arrived)
    );
    assert_eq!(fixture.store.messages().entries(&[id]).await.unwrap(), before, "the message should be unchanged");
    // Retries continue, but a later definite failure does not clear the uncertainty.
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 2 });
    assert!(record(&fixture, lease, id, 2, AfterAttempt::RetryAt(NOW)).await);
    assert_eq!(fixture.store.messages().cancel(id, NOW).await.unwrap(), CancelOutcome::TooLate(may_have_arrived));
    // Neither does a new generation.
    admit(&fixture, lease, id, 1).await;
    assert!(record(&fixture, lease, id, 3, AfterAttempt::Dead).await);
    fixture.store.messages().redrive(vec![id], NOW).await.unwrap();
    let may_have_arrived = TooLate::MayHaveArrived(MessageState::Scheduled);
    assert_eq!(fixture.store.messages().cancel(id, NOW).await.unwrap(), CancelOutcome::TooLate(may_have_arrived));
}

#[apply(all_engines)]
#[tokio::test]
async fn resolving_uncertain_retry_keeps_its_position() {
    for (resolution, state) in [
        (Resolution::Retry, MessageState::RetryWait),
        (Resolution::Published, MessageState::Published),
        (Resolution::Dead, MessageState::Dead),
    ] {
        let fixture = start().await;
        let (id, lease) = uncertain_retry(&fixture).await;
        let position = fixture.store.messages().entries(&[id]).await.unwrap()[0].position;
        assert_eq!(
            fixture.store.messages().resolve(id, resolution, fixture.now()).await.unwrap(),
            ResolveOutcome::Resolved
        );
        // The acknowledged resolution invalidates any earlier claim.
        assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Stale, "{resolution:?}");
        fixture.store.sequence_all().await;
        let entry = fixture.store.messages().entries(&[id]).await.unwrap().remove(0);
        let (generation, attempt) = if resolution == Resolution::Retry { (2, 0) } else { (1, 1) };
        assert_eq!(
            (entry.state, entry.generation, entry.attempt, entry.position),
            (state, generation, attempt, position)
        );
        assert!(entry.seq > position, "the resolution should appear in the feed");
        assert_eq!(fixture.store.count_rows().await.unwrap(), fixture.store.queries().stats().await.unwrap());
        let uncertain = fixture.store.queries().message(id).await.unwrap().unwrap().detail.uncertain_attempts;
        assert_eq!(uncertain, u32::from(resolution != Resolution::Dead), "only `Dead` clears the uncertainty");
        if resolution == Resolution::Dead {
            fixture.store.messages().redrive(vec![id], NOW).await.unwrap();
            assert_eq!(fixture.store.messages().cancel(id, NOW).await.unwrap(), CancelOutcome::Cancelled);
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn cancel_and_admission_race_has_one_winner() {
    let fixture = start().await;
    let (mut cancels, mut admissions) = (0, 0);
    for round in 0..20 {
        let message = fixture.message("sink", NOW);
        fixture.emit(vec![message.clone()]).await;
        let lease = reacquire(&fixture).await;
        // Alternate which side is delayed, so that each wins some rounds.
        let pause = async |reads: usize| {
            for _ in 0..reads {
                fixture.store.messages().feed_end(lease.shard).await.unwrap();
            }
        };
        let (cancel_delay, admission_delay) = if round % 2 == 0 { (0, round / 4) } else { (round / 4, 0) };
        let cancel = async {
            pause(cancel_delay).await;
            fixture.store.messages().cancel(message.id, NOW).await.unwrap()
        };
        let admission = async {
            pause(admission_delay).await;
            admit(&fixture, lease, message.id, 1).await
        };
        match futures_util::future::join(cancel, admission).await {
            (CancelOutcome::Cancelled, Admission::Stale) => cancels += 1,
            (CancelOutcome::TooLate(_), Admission::Admitted { .. }) => admissions += 1,
            both => panic!("{both:?}"),
        }
    }
    assert!(cancels > 0 && admissions > 0, "both should win: {cancels} cancels, {admissions} admissions");
}

async fn reacquire(fixture: &Fixture) -> ShardLease {
    let host = HostId::from_bytes([5; 16]);
    fixture.store.shards().acquire(ShardId(shard(fixture)), host, LEASE, NOW).await.unwrap().unwrap()
}

#[apply(all_engines)]
#[tokio::test]
async fn reschedule_starts_new_generation() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    admit(&fixture, lease, id, 1).await;
    record(&fixture, lease, id, 1, AfterAttempt::RetryAt(NOW)).await;
    let due_at = NOW + Duration::from_secs(3_600);
    let result = fixture.store.messages().reschedule(id, due_at).await.unwrap();
    assert_eq!(result, RescheduleOutcome::Rescheduled { generation: 2 });
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Stale, "the older generation is superseded");
    let entry = fixture.store.messages().entries(&[id]).await.unwrap().remove(0);
    assert_eq!((entry.state, entry.generation, entry.attempt), (MessageState::Scheduled, 2, 0));
    assert_eq!((entry.due_at, entry.eligible_at), (due_at, due_at));
    assert_eq!(admit(&fixture, lease, id, 2).await, Admission::Admitted { attempt: 1 });

    let unknown_id = MessageId::from_bytes([9; 16]);
    assert_eq!(fixture.store.messages().cancel(unknown_id, NOW).await.unwrap(), CancelOutcome::NotFound);
    assert_eq!(fixture.store.messages().reschedule(unknown_id, NOW).await.unwrap(), RescheduleOutcome::NotFound);
    assert!(fixture.store.messages().entries(&[unknown_id]).await.unwrap().is_empty());
}

#[apply(all_engines)]
#[tokio::test]
async fn new_owner_settles_abandoned_attempts() {
    let fixture = start().await;
    let messages: Vec<_> = (0..3).map(|_| fixture.message("sink", NOW)).collect();
    let mut message_ids: Vec<_> = messages.iter().map(|message| message.id).collect();
    message_ids.sort_unstable();
    fixture.emit(messages).await;
    let crashed = acquire(&fixture, shard(&fixture)).await;
    for id in &message_ids {
        admit(&fixture, crashed, *id, 1).await;
    }
    fixture.advance(LEASE);
    let next = acquire(&fixture, crashed.shard.0).await;
    let abandoned = fixture.store.messages().publishing_entries(next.shard, None, 2).await.unwrap();
    assert_eq!(abandoned.iter().map(|entry| entry.id).collect::<Vec<_>>(), message_ids[..2]);
    let abandoned = fixture.store.messages().publishing_entries(next.shard, Some(message_ids[1]), 2).await.unwrap();
    assert_eq!(abandoned.iter().map(|entry| (entry.id, entry.attempt)).collect::<Vec<_>>(), [(message_ids[2], 1)]);
    assert_eq!(abandoned[0].admitted_epoch, crashed.epoch);
    assert!(record(&fixture, crashed, message_ids[0], 1, AfterAttempt::RetryAt(NOW)).await);
    assert!(record(&fixture, crashed, message_ids[1], 1, AfterAttempt::Uncertain).await);
    assert_eq!(fixture.message_state(message_ids[1]).await, MessageState::Uncertain);
}

#[apply(all_engines)]
#[tokio::test]
async fn former_owner_can_only_record_its_own_open_attempt() {
    let fixture = start().await;
    let (id, old) = schedule_message(&fixture).await;
    let other = fixture.message("sink", NOW);
    fixture.emit(vec![other.clone()]).await;
    admit(&fixture, old, id, 1).await;
    let contender = fixture.host_id();
    let acquired = fixture.store.shards().acquire(old.shard, contender, LEASE, fixture.now()).await.unwrap();
    assert_eq!(acquired, None, "the lease has not expired");

    fixture.advance(LEASE);
    if fixture.store.is_shared() {
        assert_eq!(admit(&fixture, old, other.id, 1).await, Admission::LeaseExpired);
    }
    let new = fixture.store.shards().acquire(old.shard, contender, LEASE, fixture.now()).await.unwrap().unwrap();
    assert_eq!(new.epoch, old.epoch + 1);
    assert_eq!(admit(&fixture, old, other.id, 1).await, Admission::Fenced);
    let refund = OutcomeRecord { refunded: true, ..outcome(id, 1, 1, AfterAttempt::RetryAt(NOW)) };
    assert_eq!(fixture.store.messages().record_outcomes(old, vec![refund.clone()], NOW).await.unwrap(), [true]);
    assert_eq!(admit(&fixture, new, id, 1).await, Admission::Admitted { attempt: 1 });
    let repeated = fixture.store.messages().record_outcomes(old, vec![refund], NOW).await.unwrap();
    assert_eq!(repeated, [false], "the attempt with this number is now the new owner's");
    assert!(!expire(&fixture, old, other.id).await);
    assert_eq!(fixture.store.renew_shard(old, LEASE, fixture.now()).await.unwrap(), None);
    fixture.store.shards().release(old).await.unwrap();
    assert_eq!(admit(&fixture, new, other.id, 1).await, Admission::Admitted { attempt: 1 });
    assert!(record(&fixture, new, id, 1, AfterAttempt::Published).await);
}

/// With a single host there is no other owner, so a wall clock jump must not fence the lease.
#[tokio::test]
async fn single_host_lease_survives_clock_jump() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    fixture.advance(100 * LEASE);
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 1 });
}

#[apply(all_engines)]
#[tokio::test]
async fn shard_lease_renew_release_and_reacquire() {
    let fixture = start().await;
    let host = fixture.host_id();
    let acquire = async |host| fixture.store.shards().acquire(ShardId(0), host, LEASE, fixture.now()).await.unwrap();
    let lease = acquire(host).await.unwrap();
    fixture.advance(LEASE / 2);
    let renewed = fixture.store.renew_shard(lease, LEASE, fixture.now()).await.unwrap().unwrap();
    assert_eq!((renewed.epoch, renewed.until), (lease.epoch, fixture.now() + LEASE));
    assert_eq!(acquire(host).await.unwrap().epoch, lease.epoch + 1, "reacquiring bumps the epoch");
    fixture.store.shards().release(ShardLease { epoch: lease.epoch + 1, ..lease }).await.unwrap();
    assert_eq!(acquire(fixture.host_id()).await.unwrap().epoch, lease.epoch + 2);
    let unknown_shard = fixture.store.shards().acquire(ShardId(7), host, LEASE, fixture.now()).await;
    assert!(matches!(unknown_shard, Err(StoreError::Rejected(_))));
}

async fn expire(fixture: &Fixture, lease: ShardLease, id: MessageId) -> bool {
    let request = AdmissionRequest { id, generation: 1 };
    fixture.store.messages().expire(lease, vec![request], fixture.now()).await.unwrap()[0]
}

#[apply(all_engines)]
#[tokio::test]
async fn message_expires_at_deadline() {
    let fixture = start().await;
    let mut message = fixture.message("sink", NOW);
    message.expire_at = Some(NOW + Duration::from_secs(10));
    let forever = fixture.message("sink", NOW);
    fixture.emit(vec![message.clone(), forever.clone()]).await;
    let lease = acquire(&fixture, shard(&fixture)).await;
    assert!(!expire(&fixture, lease, message.id).await);
    fixture.advance(Duration::from_secs(10));
    assert!(expire(&fixture, lease, message.id).await);
    assert!(!expire(&fixture, lease, message.id).await, "already expired");
    assert!(!expire(&fixture, lease, forever.id).await);
    assert_eq!(fixture.message_state(message.id).await, MessageState::Expired);
}

#[apply(all_engines)]
#[tokio::test]
async fn feed_growth_notifies_subscribers() {
    let fixture = start().await;
    let mut feed = fixture.store.subscribe_feed(ShardId(shard(&fixture)));
    let (id, lease) = schedule_message(&fixture).await;
    assert!(feed.try_recv().is_ok());
    admit(&fixture, lease, id, 1).await;
    assert!(feed.is_empty(), "admission does not extend the feed");
    record(&fixture, lease, id, 1, AfterAttempt::RetryAt(NOW)).await;
    fixture.store.messages().cancel(id, NOW).await.unwrap();
    assert!(feed.try_recv().is_ok());
}

#[apply(all_engines)]
#[tokio::test]
async fn attempt_log_keeps_first_and_latest_failures_and_the_success() {
    let fixture = start().await;
    let (id, lease) = schedule_message(&fixture).await;
    let trace = |number: u32| {
        let response = [b"\xff\x00", &number.to_be_bytes()[..]].concat().into();
        Some(crate::AttemptTrace { duration_ms: number.into(), response, is_unfinished_write: false })
    };
    for number in 1..=103 {
        admit(&fixture, lease, id, 1).await;
        let failure =
            OutcomeRecord { refunded: true, trace: trace(number), ..outcome(id, 1, 1, AfterAttempt::RetryAt(NOW)) };
        let applied = fixture.store.messages().record_outcomes(lease, vec![failure; 2], NOW).await.unwrap();
        assert_eq!(applied, [true, false], "a repeated outcome is ignored");
    }
    // Record the success in a batch with a row that has no response.
    let other = fixture.emit(vec![fixture.message("sink", NOW)]).await[0];
    admit(&fixture, lease, other, 1).await;
    admit(&fixture, lease, id, 1).await;
    let success = OutcomeRecord { status: Some(200), trace: trace(104), ..outcome(id, 1, 1, AfterAttempt::Published) };
    fixture
        .store
        .messages()
        .record_outcomes(lease, vec![outcome(other, 1, 1, AfterAttempt::Dead), success], NOW)
        .await
        .unwrap();

    let log = fixture.store.queries().message(id).await.unwrap().unwrap().detail.attempts;
    assert!(log.iter().map(|attempt| attempt.number).eq((1..=10).chain(14..=104)));
    for attempt in log {
        let status = if attempt.number == 104 { 200 } else { 503 };
        let crate::AttemptTrace { duration_ms, response, .. } = trace(attempt.number).unwrap();
        assert_eq!((attempt.started_at, attempt.status, attempt.duration_ms), (NOW, Some(status), Some(duration_ms)));
        assert_eq!(attempt.response, String::from_utf8_lossy(&response));
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn custom_idempotency_key_is_scoped_to_the_tenant() {
    let fixture = start().await;
    let mut message = fixture.message("sink", NOW);
    message.idempotency_key = Some("other:order-1".to_owned());
    let ids = fixture.emit(vec![message]).await;
    let payload = fixture.store.messages().payloads(&ids).await.unwrap().remove(0);
    assert_eq!(payload.idempotency_key, format!("{}:other:order-1", tenant()));
}
