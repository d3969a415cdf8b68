use http::Method;

use super::*;

const NOW: Timestamp = Timestamp::from_millis(1_000_000);
/// Stands for a step that ended without a response.
const ERROR: u16 = 0;

fn context(item: u8) -> StepContext {
    StepContext { work_item: WorkItemId::from_bytes([item; 16]), expire_at: NOW, response_bytes_max: 1, now: NOW }
}

fn request(number: u32) -> StepRequest {
    StepRequest {
        destination: "api".parse().unwrap(),
        method: Method::POST,
        path: format!("/{number}"),
        content_type: String::new(),
        headers: Vec::new(),
        body: Bytes::new(),
        report_uncertain: false,
    }
}

fn finish(step: Step, status: u16) -> Step {
    let outcome = match status {
        ERROR => Err(StepError { kind: StepErrorKind::Uncertain, message: String::new() }),
        _ => Ok(StepResponse { status, headers: Vec::new(), body: Bytes::new() }),
    };
    Step { finished: Some((outcome, NOW)), ..step }
}

/// Returns the journal that a replay inherits from a parent whose rounds received these statuses.
fn inherited(rounds: &[&[u16]]) -> Journal {
    let mut journal = Journal::default();
    for statuses in rounds {
        let first = u32::try_from(journal.steps.len()).unwrap();
        let (update, _) = journal.start_round(context(1), first, (first..).take(statuses.len()).map(request).collect());
        journal.steps.extend(update.steps.into_iter().zip(*statuses).map(|(step, status)| finish(step, *status)));
    }
    journal
}

// STP-7
#[test]
fn replay_reuses_successes_and_handled_failures() {
    let reused = |rounds: &[&[u16]]| inherited(rounds).entries_to_resume().len();
    assert_eq!(reused(&[&[200], &[201]]), 2);
    assert_eq!(reused(&[&[200], &[422]]), 1);
    assert_eq!(reused(&[&[404], &[ERROR]]), 0);
    assert_eq!(reused(&[&[404], &[ERROR], &[201], &[403]]), 3);
    assert_eq!(reused(&[&[404], &[200, ERROR, 201]]), 2);
}

// STP-4, STP-7
#[test]
fn replay_resends_only_the_failures_of_a_join() {
    let journal = inherited(&[&[ERROR, 201, 422], &[403]]);
    let (update, messages) = journal.start_round(context(2), 0, (0..3).map(request).collect());
    let [uncertain, rejected] = &update.steps[..] else { panic!("{update:?}") };
    assert_eq!((uncertain.number, rejected.number, messages.len()), (0, 2, 2));
    assert_eq!(uncertain.idempotency_key, journal.steps[0].idempotency_key);
    assert_ne!(uncertain.message, journal.steps[0].message);
    assert_ne!(rejected.idempotency_key, journal.steps[2].idempotency_key);
    assert_eq!((update.truncate, update.bytes), (Some(3), 3 * "POST/0".len() as u64));
}

// STP-5
#[test]
fn requested_retries_keep_their_key_and_are_bounded() {
    let mut journal = inherited(&[&[200]]);
    let key = journal.steps[0].idempotency_key.to_string();
    for _ in 1..FLOW_RETRY.failures_max {
        let (mut update, messages) = journal.retry_step(context(1), 0, Some(Duration::MAX), "busy").unwrap();
        assert_eq!(messages[0].idempotency_key.as_ref(), Some(&key));
        assert_eq!(messages[0].due_after, Some(FLOW_RETRY_DELAY_MAX));
        assert_ne!(messages[0].id, journal.steps[0].message);
        journal.steps = vec![finish(update.steps.remove(0), 200)];
    }
    let (update, messages) = journal.retry_step(context(1), 0, None, "busy").unwrap();
    assert!(messages.is_empty());
    journal.steps = update.steps;
    assert_eq!(journal.entries()[0].outcome.as_ref().unwrap_err().kind, StepErrorKind::Failed);
    assert_eq!(journal.retry_step(context(1), 0, None, "busy"), None);
}
