//! Steps other than requests, withdrawals, cancellation and the guard against repeated writes.

use super::*;
use crate::model::cancellation::Cancellation;

const HOUR: Duration = Duration::from_secs(3_600);
const SLEEP: Operation = Operation::Sleep(Due::After(HOUR));

fn wait() -> Operation {
    Operation::Wait { address: address("a"), timeout: None }
}

fn call() -> Operation {
    Operation::Child(ChildRun {
        flow: "job".parse().unwrap(),
        input: "1".into(),
        source_key: None,
        connection: None,
        relation: Relation::Awaited,
        rules: Default::default(),
    })
}

fn start_all(cursor: &mut Cursor, operations: &[Operation]) {
    operations.iter().for_each(|operation| cursor.start(operation, &LIMITS).unwrap());
}

/// Returns the journal of a flow that has started `operations`, which have ended in this order unless they are `None`.
fn stored(operations: &[Operation], outcomes: &[Option<StepOutcome>]) -> Vec<Step> {
    let (mut cursor, mut steps) = (open(Origin::Own, &[]), Vec::new());
    start_all(&mut cursor, operations);
    suspend(&mut cursor, &mut steps);
    for (step, outcome) in steps.iter_mut().zip(outcomes) {
        step.finished = outcome.clone().map(|outcome| (outcome, NOW));
    }
    steps
}

/// Returns a cursor whose guest has started all of `steps` again.
fn resumed(origin: Origin, steps: &[Step], cancellation: Cancellation) -> Cursor {
    let mut cursor = open(origin, steps).with_cancellation(cancellation);
    steps.iter().for_each(|step| cursor.start(&step.operation, &LIMITS).unwrap());
    cursor
}

fn cancelled() -> Option<StepOutcome> {
    Some(Err(StepError::run_cancelled()))
}

fn error_kinds(update: &JournalUpdate) -> Vec<Option<StepErrorKind>> {
    update.steps.iter().map(|step| step.finished.as_ref()?.0.as_ref().err().map(|error| error.kind)).collect()
}

#[test]
fn sleeps_waits_and_calls_have_timers() {
    let mut cursor = open(Origin::Own, &[]);
    let timed = Operation::Wait { address: address("a"), timeout: Some(Due::At(NOW + 2 * HOUR)) };
    start_all(&mut cursor, &[SLEEP, timed, wait(), call()]);
    let (update, messages) = cursor.suspension(context(1));
    let due = Vec::from_iter(messages.iter().map(|message| message.due_at.since(NOW)));
    assert_eq!(due, [HOUR, 2 * HOUR, LIMITS.flow_age, LIMITS.flow_age]);
    assert!(messages.iter().all(|message| message.expire_at.is_none() && message.step.as_ref().unwrap().tag.is_timer));
    assert!(matches!(update.effects[..], [Effect::Wait { .. }, Effect::Wait { .. }, Effect::Child { number: 3, .. }]));
    assert!(!update.can_continue);
}

#[test]
fn signals_responses_and_callbacks_end_as_they_are_stored() {
    let respond = Operation::Respond(StepResponse::ok("hello"));
    let signal = Operation::Signal { address: address("a"), body: "1".into() };
    let (mut cursor, mut steps) = (open(Origin::Own, &[]), Vec::new());
    start_all(&mut cursor, &[signal, respond.clone(), Operation::Callback, Operation::Callback]);
    assert!(cursor.needs_entropy() && cursor.next(&LIMITS, None, NOW) == Next::Suspend);
    let (refused, messages) = cursor.suspension(StepContext { public_url: None, ..context(1) });
    assert_eq!((error_kinds(&refused)[2], messages), (Some(StepErrorKind::Refused), Vec::new()));

    let update = suspend(&mut cursor, &mut steps);
    assert!(update.can_continue && matches!(update.effects[..], [Effect::Signal { .. }, Effect::Respond(1)]));
    assert_eq!((update.bytes, receive(&mut cursor)), (size(&steps).cast_signed(), vec![0, 1, 2, 3]));
    assert_ne!(steps[2].response(), steps[3].response());
    let replay = resumed(Origin::Own, &steps, Cancellation::None);
    assert!(!replay.needs_entropy());
    for mut cursor in [cursor, replay] {
        assert!(matches!(cursor.start(&respond, &LIMITS), Err(StartError::Limit(_))));
    }
}

#[test]
fn withdrawal_is_stored_with_the_completions_before_it() {
    let mut steps = stored(&[SLEEP, wait(), request(2)], &[Some(outcome(200)), Some(outcome(200))]);
    let mut cursor = resumed(Origin::Own, &steps, Cancellation::None);
    assert!(matches!(cursor.next(&LIMITS, None, NOW), Next::Completion(Completion { number: 0, .. })));
    assert_eq!([0, 1, 3].map(|number| cursor.withdraw(number)), [false, true, false]);
    assert_eq!(cursor.next(&LIMITS, None, NOW), Next::Suspend);
    let update = suspend(&mut cursor, &mut steps);
    assert_eq!((positions(&update), update.effects), (vec![(0, Some(0))], vec![Effect::Withdraw(1)]));
    assert_eq!(cursor.suspension(context(1)).0, JournalUpdate::default());

    steps[1].finished = Some((Err(StepError::withdrawn()), NOW));
    let mut replay = resumed(Origin::Own, &steps, Cancellation::None);
    assert!(
        matches!(replay.next(&LIMITS, None, NOW), Next::Completion(Completion { number: 0, .. })) && replay.withdraw(1)
    );
    assert_eq!(replay.suspension(context(1)).0, JournalUpdate::default());
    assert!(!cursor.can_retry(0) && !replay.can_retry(0));
}

#[test]
fn step_can_be_withdrawn_before_it_is_stored() {
    let mut cursor = open(Origin::Own, &[]);
    start_all(&mut cursor, &[call()]);
    assert!(cursor.withdraw(0) && matches!(cursor.next(&LIMITS, None, NOW), Next::Failed(_)));
    let update = suspend(&mut cursor, &mut Vec::new());
    assert!(matches!(update.effects[..], [Effect::Child { .. }, Effect::Withdraw(0)]));
    assert_eq!(cursor.outstanding().count(), 0);
}

/// A flow that gives up on a response drops the sleep that it was racing.
#[test]
fn retry_undoes_the_withdrawals_that_followed_the_response() {
    let steps = stored(&[request(0), SLEEP, wait()], &[Some(outcome(429))]);
    let mut cursor = resumed(Origin::Own, &steps, Cancellation::None);
    assert!(cursor.withdraw(2) && receive(&mut cursor) == [0] && cursor.withdraw(1) && cursor.can_retry(0));
    cursor.retry(steps[0].clone(), None, "busy");
    let (update, messages) = cursor.suspension(context(1));
    assert_eq!((positions(&update), update.effects, messages.len()), (vec![], vec![Effect::Withdraw(2)], 1));
}

#[test]
fn cancelled_step_can_be_withdrawn_while_memory_is_full() {
    let mut steps = stored(&[request(0), SLEEP], &[Some(Ok(StepResponse::ok(vec![0; 5 << 20])))]);
    steps[1].finished = cancelled().map(|outcome| (outcome, NOW));
    let mut cursor = open(Origin::Own, &steps);
    start_all(&mut cursor, &[request(0)]);
    cursor.load(0, steps[0].finished.clone().unwrap().0);
    start_all(&mut cursor, &[SLEEP]);
    assert!(cursor.withdraw(1));
    assert_eq!(receive(&mut cursor), [0]);
}

#[test]
fn cancellation_follows_the_real_outcomes() {
    let mut steps = stored(&[SLEEP, request(1)], &[cancelled()]);
    let mut cursor = resumed(Origin::Own, &steps, Cancellation::Requested);
    assert_eq!(cursor.next(&LIMITS, None, NOW), Next::Suspend);
    steps[1].finished = Some((outcome(201), NOW + HOUR));
    cursor.finish(1, Finished::new(outcome(201), NOW + HOUR));
    assert!(matches!(cursor.next(&LIMITS, None, NOW), Next::Completion(Completion { number: 1, .. })));
    start_all(&mut cursor, &[request("unaware"), call()]);
    assert!(!cursor.knows_cancellation() && receive(&mut cursor) == [0] && cursor.knows_cancellation());
    cursor.shield(true);
    start_all(&mut cursor, &[request("compensation")]);
    cursor.shield(false);
    start_all(&mut cursor, &[request("next of a loop")]);

    let (update, messages) = cursor.suspension(context(1));
    let refused = Some(StepErrorKind::RunCancelled);
    assert_eq!(error_kinds(&update), [refused, refused, None, refused]);
    assert_eq!((&update.effects[..], messages.len()), (&[][..], 1));
    cursor.confirm(&update);
    assert_eq!(receive(&mut cursor), [2, 3, 5]);
}

#[test]
fn shielded_step_does_not_delay_the_cancellation_of_others() {
    let mut steps = stored(&[SLEEP, request(1)], &[cancelled()]);
    steps[1].is_shielded = true;
    assert_eq!(receive(&mut resumed(Origin::Own, &steps, Cancellation::Requested)), [0]);
}

#[test]
fn cancelled_run_asks_again_only_for_a_shielded_request() {
    for (is_shielded, error) in [(false, Some(StepErrorKind::RunCancelled)), (true, None)] {
        let steps = stored(&[request(0)], &[Some(outcome(429))]);
        let mut cursor = resumed(Origin::Own, &steps, Cancellation::Requested);
        assert_eq!(receive(&mut cursor), [0]);
        cursor.retry(Step { is_shielded, ..steps[0].clone() }, None, "busy");
        let (update, messages) = cursor.suspension(context(1));
        assert_eq!((error_kinds(&update), messages.len()), (vec![error], usize::from(is_shielded)));
    }
}

#[test]
fn cancelled_step_is_not_a_cancelled_run() {
    let steps = stored(&[request(0), request(1)], &[cancelled()]);
    let mut cursor = resumed(Origin::Own, &steps, Cancellation::None);
    assert!(receive(&mut cursor) == [0] && !cursor.knows_cancellation());
}

#[test]
fn run_completes_only_after_its_requests_even_if_it_has_aborted_them() {
    let mut steps = stored(&[request(0), request(1)], &[]);
    let mut cursor = resumed(Origin::Own, &steps, Cancellation::None);
    start_all(&mut cursor, &[request("never sent")]);
    assert!(cursor.withdraw(1) && cursor.withdraw(2) && cursor.has_new_aborts());
    assert_eq!(cursor.completion(context(1)), None);
    let (update, messages) = cursor.suspension(context(1));
    assert_eq!((error_kinds(&update), messages), (vec![Some(StepErrorKind::Withdrawn)], Vec::new()));
    assert_eq!((&update.effects[..], update.can_continue), (&[Effect::Abort(1)][..], false));
    suspend(&mut cursor, &mut steps);
    for number in [0, 1] {
        assert!(cursor.completion(context(1)).is_none() && !cursor.has_new_aborts());
        cursor.finish(number, Finished::new(outcome(200), NOW));
    }
    assert!(receive(&mut cursor) == [0] && cursor.completion(context(1)).is_some());
}

#[test]
fn resident_run_completes_once_it_has_read_the_end_of_its_aborted_request() {
    let mut steps = stored(&[request(0)], &[]);
    let mut cursor = resumed(Origin::Own, &steps, Cancellation::None);
    assert!(cursor.withdraw(0));
    suspend(&mut cursor, &mut steps);
    steps[0].finished = Some((Err(StepError::aborted(0)), NOW));
    cursor.add_finished(vec![steps[0].entry()]);
    assert!(cursor.completion(context(1)).is_some());
}

#[test]
fn identity_depends_on_the_input_for_a_child_but_not_for_a_successor() {
    let id = |relation, input: &'static str| {
        let Operation::Child(child) = call() else { unreachable!() };
        let mut cursor = open(Origin::Own, &[]);
        cursor.start(&Operation::Child(ChildRun { relation, input: input.into(), ..child }), &LIMITS).unwrap();
        let (update, _) = cursor.completion(context(1)).unwrap();
        let [Effect::Child { id, .. }] = update.effects[..] else { panic!("{update:?}") };
        id
    };
    assert_ne!(id(Relation::Detached, "1"), id(Relation::Detached, "2"));
    assert_eq!(id(Relation::Successor, "1"), id(Relation::Successor, "2"));
}

#[test]
fn successor_is_stored_only_with_the_completion_of_a_run_that_is_not_cancelled() {
    let Operation::Child(child) = call() else { unreachable!() };
    let successor = Operation::Child(ChildRun { relation: Relation::Successor, ..child });
    for (cancellation, effects) in [(Cancellation::None, 1), (Cancellation::Requested, 0)] {
        let mut steps = stored(&[request(0)], &[]);
        let mut cursor = resumed(Origin::Own, &steps, cancellation);
        cursor.start(&successor, &LIMITS).unwrap();
        assert_eq!(suspend(&mut cursor, &mut steps), JournalUpdate::default());
        cursor.finish(0, Finished::new(outcome(200), NOW));
        let (update, _) = cursor.completion(context(1)).unwrap();
        assert_eq!((update.steps.len(), update.effects.len(), cursor.knows_cancellation()), (1, effects, effects == 0));
    }
}

/// A guest pauses while it reads a long stream, at whose end it finds an error.
#[test]
fn retry_takes_back_the_sleeps_that_followed_the_response() {
    let mut steps = stored(&[request(0), request(1)], &[Some(outcome(200)), Some(outcome(200))]);
    let mut cursor = resumed(Origin::Own, &steps, Cancellation::None);
    assert_eq!(receive(&mut cursor), [0, 1]);
    start_all(&mut cursor, &[SLEEP]);
    suspend(&mut cursor, &mut steps);
    assert!(!cursor.can_retry(0), "the sleep is outstanding");
    cursor.finish(2, Finished::new(outcome(200), NOW));
    assert!(receive(&mut cursor) == [2] && cursor.can_retry(0));
    let mut dependent = cursor.clone();
    start_all(&mut dependent, &[request("dependent")]);
    assert!(dependent.can_retry(0), "a step that is not stored can be dropped");
    let mut dropping = dependent.clone();
    dropping.retry(steps[0].clone(), None, "a limiter has started its next task");
    assert_eq!(Vec::from_iter(dropping.unsent().map(|(number, _)| number)), [0]);
    suspend(&mut dependent, &mut steps.clone());
    assert!(!dependent.can_retry(0));

    let bytes = size(&steps).cast_signed();
    cursor.retry(steps[0].clone(), None, "the stream has an error");
    let (update, messages) = cursor.suspension(context(1));
    update.apply(&mut steps);
    assert_eq!((steps.len(), steps[1].reception, messages.len()), (2, None, 1));
    assert_eq!(bytes + update.bytes, size(&steps).cast_signed());
}

#[test]
fn signals_complete_in_the_order_of_their_arrival() {
    let mut steps = stored(&[wait(), wait(), wait()], &[Some(outcome(200)), Some(outcome(200)), Some(outcome(200))]);
    let mut entries = Vec::from_iter(steps.iter().map(Step::entry));
    for (entry, arrival) in entries.iter_mut().zip([(NOW - HOUR, 9), (NOW - HOUR, 8), (NOW - 2 * HOUR, 10)]) {
        entry.finished.as_mut().unwrap().signal = Some(arrival);
    }
    let mut cursor = Cursor::new(Origin::Own, entries, NOW);
    start_all(&mut cursor, &[wait(), wait(), wait()]);
    assert_eq!(receive(&mut cursor.clone()), [2, 1, 0]);
    start_all(&mut cursor, &[wait()]);
    assert!(receive(&mut cursor).is_empty(), "the new wait may find an earlier signal");
    assert!(suspend(&mut cursor, &mut steps).can_continue);
}

/// A replay may leave out or change a read or a rejected request, but not a write that has succeeded.
#[test]
fn replay_notices_the_writes_that_it_would_forget() {
    let Operation::Request(post) = request(0) else { unreachable!() };
    let get = Operation::Request(StepRequest { method: Method::GET, ..post });
    let outcomes = [200, 201, 422].map(|status| Some(outcome(status)));
    let steps = stored(&[get.clone(), request(1), request(2)], &outcomes);
    let forgotten = |origin, operations: &[Operation]| {
        let mut cursor = open(origin, &steps);
        start_all(&mut cursor, operations);
        cursor.forgotten_write()
    };
    let guarded = inheritance(&steps);
    assert_eq!(forgotten(guarded, &[get.clone(), request(1)]), None);
    assert_eq!(forgotten(guarded, &[SLEEP, request(1), request("fixed")]), None);
    assert_eq!(forgotten(guarded, &[get.clone(), request("changed"), request(2)]), Some(1));
    assert_eq!(forgotten(guarded, std::slice::from_ref(&get)), Some(1));
    let allowed = Origin::Inherited { handled: 0, last_write: None, bytes: size(&steps) };
    assert_eq!(forgotten(allowed, &[get, request("changed")]), None);
}

#[test]
fn replay_addresses_the_child_that_was_started() {
    let error = |kind| Some(Err(StepError { kind, message: String::new() }));
    let steps = stored(&[call(), call()], &[error(StepErrorKind::Failed), error(StepErrorKind::Refused)]);
    assert_eq!([0, 1].map(|number| steps[number].entry().has_written()), [true, false]);
    let (update, _) = resumed(inheritance(&steps), &steps, Cancellation::None).suspension(context(2));
    let Effect::Child { id, replay_id, .. } = update.effects[0] else { panic!("{update:?}") };
    assert!(Some(id) == steps[0].child() && replay_id != id);
}

#[test]
fn no_step_may_outlast_the_flow() {
    let check = |operation, now, cancellation| {
        let mut cursor = open(Origin::Own, &[]).with_cancellation(cancellation);
        start_all(&mut cursor, &[operation]);
        cursor.check_age(StepContext { expire_at: NOW + HOUR, now, ..context(1) })
    };
    let later = NOW + Duration::from_millis(1);
    assert_eq!(check(SLEEP, NOW, Cancellation::None), Ok(()));
    assert_eq!(check(wait(), later, Cancellation::None), Ok(()));
    assert_eq!(check(SLEEP, later, Cancellation::Requested), Ok(()));
    for (operation, now) in [(SLEEP, later), (request(0), NOW + HOUR)] {
        assert!(check(operation, now, Cancellation::None).unwrap_err().message.contains("limits.flow_age_seconds"));
    }
}

/// The operator's configuration is consulted only when a step is stored, so changing it never makes a replay or a
/// journal replay diverge.
#[test]
fn absolute_url_is_resolved_only_when_its_step_is_stored() {
    let get = |url: &str| {
        let Operation::Request(request) = request("") else { unreachable!() };
        Operation::Request(StepRequest { destination: None, path: url.to_owned(), ..request })
    };
    let operations = [get("https://shop.example/api/orders"), get("https://other.example/")];
    let name: DestinationName = "shop".parse().unwrap();
    let base_urls = [(name.clone(), "https://shop.example/api".parse().unwrap())];
    let context = StepContext { destinations: &[name.clone().into()], base_urls: &base_urls, ..context(1) };
    let mut cursor = open(Origin::Own, &[]);
    start_all(&mut cursor, &operations);
    assert!(cursor.needs_base_urls());

    let (update, messages) = cursor.suspension(context);
    assert_eq!(error_kinds(&update), [None, Some(StepErrorKind::Refused)]);
    assert_eq!(Vec::from_iter(messages.iter().map(|message| &message.destination)), [&name]);
    assert_eq!(Vec::from_iter(update.steps.iter().map(|step| step.operation.target())), ["shop", ""]);
    assert!(update.can_continue);

    let mut replay = open(Origin::Own, &update.steps);
    start_all(&mut replay, &operations);
    assert!(!replay.needs_base_urls());
}
