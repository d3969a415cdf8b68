//! Tests of the limits between two awaits, with WAT guests that call `steps` directly.

use expect_test::expect;
use forebay_core::model::journal::{Completion, StepOutcome};
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::step::StepResponse;

use super::hostile::{NOOP_GUEST, WatGuest};
use super::steps::TestFlow;
use super::*;

/// A guest with helpers: `$get` starts a step, `$wait` awaits one, `$log` writes eight bytes, and `$work` loops.
const GUEST: WatGuest = WatGuest {
    imports: r#"
        (import "forebay:connector/steps@0.1.0" "start" (func $start (param i32) (result i32)))
        (import "forebay:connector/steps@0.1.0" "withdraw" (func $withdraw (param i32)))
        (import "forebay:connector/steps@0.1.0" "next" (func $next (param i32 i64 i32)))
        (import "forebay:connector/log@0.1.0" "write" (func $write (param i32 i32 i32)))"#,
    extra: r#"
        (data (i32.const 16) "sinkGET" "<a line>")
        ;; A `step` at 256: a request with the destination at 16 and the method at 20. Its other fields are empty.
        (data (i32.const 264) "\01\00\00\00" "\10\00\00\00\04\00\00\00" "\14\00\00\00\03\00\00\00")
        (func $get (drop (call $start (i32.const 256))))
        (func $wait (call $next (i32.const 0) (i64.const 0) (i32.const 512)))
        (func $log (call $write (i32.const 2) (i32.const 23) (i32.const 8)))
        (func $work (param $rounds i32)
            (loop $again (br_if $again (local.tee $rounds (i32.sub (local.get $rounds) (i32.const 1))))))"#,
    ..NOOP_GUEST
};

async fn load(run: &'static str, change: impl FnOnce(&mut GuestLimits)) -> Arc<LoadedGeneration> {
    let mut manifest = example("hostile").manifest;
    manifest.limits.deadline = LONG_TIMEOUT;
    change(&mut manifest.limits);
    let component = WatGuest { run, ..GUEST }.component();
    TestEngine::start().host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap()
}

async fn start(generation: &LoadedGeneration) -> Segment {
    generation.run(Invocation::new(&event("hostile", &[], ""), 1), &[], Deadline::after(LONG_TIMEOUT)).await
}

async fn resume(segment: Segment, timeout: Duration) -> Segment {
    resume_with(segment, Some(Ok(StepResponse::ok(""))), timeout).await
}

async fn resume_with(segment: Segment, outcome: Option<StepOutcome>, timeout: Duration) -> Segment {
    let SegmentEnd::Awaits(instance) = segment.end else { panic!("{:?}", ended(segment)) };
    let completion = Completion { number: 0, outcome, at: Timestamp::default(), elapsed: Duration::ZERO };
    instance.resume(completion, false, Deadline::after(timeout)).await
}

fn ended(segment: Segment) -> Outcome {
    let SegmentEnd::Ended(outcome) = segment.end else { panic!("the guest awaits a step") };
    outcome
}

#[tokio::test]
async fn fuel_is_renewed_but_not_saved_up() {
    let run = "(call $work (i32.const 100000)) (call $get) (call $wait)
        (call $work (i32.const 100000)) (call $get) (call $wait)
        (call $get) (call $wait)
        (call $work (i32.const 200000)) (i32.const 2048)";
    let mut segment = start(&*load(run, |limits| limits.fuel = 800_000).await).await;
    for _ in 0..2 {
        assert!(segment.fuel > 400_000, "{}", segment.fuel);
        segment = resume(segment, LONG_TIMEOUT).await;
    }
    assert_eq!(ended(resume(segment, LONG_TIMEOUT).await).unwrap_err().class, FailureClass::OutOfFuel);
}

/// Fuel and the deadline start afresh after each await.
#[tokio::test]
async fn each_segment_has_its_own_deadline_and_time_slice() {
    // The work spans several time slices.
    let run = "(call $get) (call $wait)
        (call $work (i32.const 50000000)) (call $get) (call $wait)
        (loop $again (br $again)) unreachable";
    let generation = load(run, |limits| limits.fuel = u64::MAX / 2).await;
    // A guest whose deadline has passed still reaches its first await, unless its thread is held up.
    let event = event("hostile", &[], "");
    let late = loop {
        let segment = generation.run(Invocation::new(&event, 1), &[], Deadline::after(Duration::ZERO)).await;
        if matches!(segment.end, SegmentEnd::Awaits(_)) {
            break segment;
        }
    };
    let waiting = resume(late, LONG_TIMEOUT).await;
    // A tenant's long calls have only one core, which the waiting guest must have released.
    let other = resume(start(&generation).await, LONG_TIMEOUT).await;
    for segment in [waiting, other] {
        let failure = ended(resume(segment, Duration::ZERO).await).unwrap_err();
        assert_eq!(failure.class, FailureClass::Deadline);
        assert!(failure.message.contains("timed out after 0 ms"), "{failure}");
    }
}

#[tokio::test]
async fn log_budget_is_renewed_and_lines_are_not_repeated() {
    let run = "(loop $again (call $log) (call $log) (call $get) (call $wait) (br $again)) unreachable";
    let generation = load(run, |limits| limits.log_bytes = 8).await;
    let mut flow = TestFlow::new(&generation, event("hostile", &[], r#"{"do":"note"}"#));
    let ((), text) = capture_log(async {
        for _ in 0..3 {
            flow.answer("").await;
        }
        let muted = LogBuffer::muted();
        let invocation = Invocation { log: Some(&muted), ..Invocation::new(&flow.event, 1) };
        let first = generation.run(invocation, &[], Deadline::after(LONG_TIMEOUT)).await;
        assert!(matches!(first.end, crate::SegmentEnd::Awaits(_)));
    })
    .await;
    assert_eq!((text.matches("<a line>").count(), text.matches("truncated").count()), (3, 3), "{text}");
}

#[tokio::test]
async fn log_lines_are_collected_by_segment_and_outlive_a_trap() {
    let generation = load("(call $log) (call $get) (call $wait) (call $log) (call $log) unreachable", |_| {}).await;
    let (event, log) = (event("hostile", &[], "{}"), crate::LogBuffer::new(generation.manifest()));
    let invocation = Invocation { log: Some(&log), ..Invocation::new(&event, 1) };
    let first = generation.run(invocation, &[], Deadline::after(LONG_TIMEOUT)).await;
    assert!(matches!(resume(first, LONG_TIMEOUT).await.end, SegmentEnd::Ended(Err(_))));
    let segments = log.lines().into_segments().map(|segment| (segment.number, segment.into_lines().count()));
    assert_eq!(Vec::from_iter(segments), [(0, 1), (1, 2)]);
}

#[tokio::test]
async fn started_steps_are_bounded_per_segment() {
    WatGuest { run: "(loop $again (call $get) (br $again)) unreachable", ..GUEST }
        .assert_fails(FailureClass::BadOutput, expect!["the 3913 steps started or withdrawn since the last await total 262171 bytes, which exceeds 262144: start fewer at once, or raise `limits.output_kib`"])
        .await;
    let run = "(call $get) (call $wait) (call $get) (call $wait) (call $get) (i32.const 2048)";
    let mut segment = start(&*load(run, |limits| limits.output_bytes = 100).await).await;
    for _ in 0..2 {
        segment = resume(segment, LONG_TIMEOUT).await;
        assert_eq!(segment.commands.len(), 1);
    }
    assert_eq!(completed(ended(segment).unwrap()).steps, 3);
}

#[tokio::test]
async fn unreadable_step_fails_without_a_backtrace() {
    // The length of the step's destination is at 272.
    let run = "(drop (memory.grow (i32.const 100))) (i32.store (i32.const 272) (i32.const 6000000))
        (call $get) unreachable";
    WatGuest { run, ..GUEST }
        .assert_fails(FailureClass::BadOutput, expect!["the size of a step, a result or another value exceeds 262144 bytes: make it smaller, or raise `limits.output_kib`"])
        .await;
    WatGuest { run: "(i32.store (i32.const 272) (i32.const 6000000)) (call $get) unreachable", ..GUEST }
        .assert_fails(FailureClass::BadOutput, expect!["failed to read a value from the guest: string pointer/length out of bounds of memory; `limits.output_kib` is 256"])
        .await;
}

#[tokio::test]
async fn withdrawals_are_checked_and_bounded() {
    WatGuest { run: "(call $get) (call $withdraw (i32.const 1)) unreachable", ..GUEST }
        .assert_fails(
            FailureClass::BadOutput,
            expect!["cannot withdraw step 1: pass a handle that `start` has returned"],
        )
        .await;
    WatGuest { run: "(call $get) (loop $again (call $withdraw (i32.const 0)) (br $again)) unreachable", ..GUEST }
        .assert_fails(FailureClass::BadOutput, expect!["the 4096 steps started or withdrawn since the last await total 262147 bytes, which exceeds 262144: start fewer at once, or raise `limits.output_kib`"])
        .await;
}

#[tokio::test]
async fn timer_takes_a_handle_only_if_it_fires() {
    let run = "(call $get) (call $next (i32.const 1) (i64.const -1) (i32.const 512))
        (call $withdraw (call $start (i32.const 256))) (call $wait) unreachable";
    let generation = load(run, |_| {}).await;
    for (outcome, handle) in [(Some(Ok(StepResponse::ok(""))), 1), (None, 2)] {
        let first = start(&generation).await;
        assert_eq!(first.commands[1..], [Command::SetTimer(crate::output::FUTURE_MAX)]);
        assert_eq!(resume_with(first, outcome, LONG_TIMEOUT).await.commands[1..], [Command::Withdraw(handle)]);
    }
}

#[tokio::test]
async fn waiting_without_a_step_fails() {
    WatGuest { run: "(call $wait) unreachable", ..GUEST }
        .assert_fails(FailureClass::BadOutput, expect!["the flow waits, but has started no step"])
        .await;
}

#[tokio::test]
async fn steps_outside_run_fail() {
    for prepare in ["(call $get) unreachable", "(call $wait) unreachable"] {
        WatGuest { prepare, ..GUEST }
            .assert_fails(FailureClass::BadOutput, expect!["steps are available only in `run`"])
            .await;
    }
    // The canonical ABI forbids these two to call the host.
    for guest in
        [WatGuest { realloc: "(call $wait) unreachable", ..GUEST }, WatGuest { post_return: "(call $get)", ..GUEST }]
    {
        assert_eq!(guest.outcome().await.unwrap_err().class, FailureClass::Trap);
    }
}
