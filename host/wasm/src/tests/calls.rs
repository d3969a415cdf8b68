//! Tests with the `hostile` example pack. Each misbehavior must produce the right failure class and a useful message,
//! without affecting other calls.

use expect_test::{Expect, expect};
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::DueAction;
use serde_json::{Value, json};

use super::steps::TestFlow;
use super::*;

fn hostile_event(behavior: serde_json::Value) -> Event {
    event("hostile", &[], behavior.to_string())
}

async fn failure(generation: &LoadedGeneration, behavior: serde_json::Value) -> Failure {
    run_flow(generation, &hostile_event(behavior)).await.unwrap_err()
}

async fn assert_fails(generation: &LoadedGeneration, behavior: serde_json::Value, expected: Expect) {
    expected.assert_eq(&failure(generation, behavior).await.to_string());
}

/// Fuel bounds computation deterministically.
#[tokio::test]
async fn infinite_loop_runs_out_of_fuel_with_backtrace() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    for behavior in ["loop", "prepare_loop"] {
        let failure = failure(&generation, json!({ "do": behavior })).await;
        assert_eq!(failure.class, FailureClass::OutOfFuel);
        assert!(failure.message.contains("out of fuel after 200000000 units in hostile::spin"), "{failure}");
    }
}

#[tokio::test]
async fn infinite_loop_times_out_without_blocking_others() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |manifest| manifest.limits.fuel = u64::MAX / 2).await;
    let stuck = hostile_event(json!({ "do": "loop" }));
    let healthy = hostile_event(json!({ "do": "note", "text": "fine" }));
    // The runtime is single-threaded, so the other calls and the timeout make progress only if the loop yields.
    let others = async {
        let mut done = 0;
        for _ in 0..20 {
            run_flow(&generation, &healthy).await.unwrap();
            done += 1;
        }
        done
    };
    let (stuck, others) = tokio::join!(run_flow_with_timeout(&generation, &stuck, Duration::from_millis(400)), others);
    assert_eq!(others, 20);
    let failure = stuck.unwrap_err();
    assert_eq!(failure.class, FailureClass::Deadline);
    assert!(failure.message.contains("in hostile::spin"), "{failure}");
}

#[tokio::test]
async fn memory_limit_is_enforced() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let failure = failure(&generation, json!({ "do": "allocate" })).await;
    assert_eq!(failure.class, FailureClass::Memory);
    assert!(failure.message.contains("more than 16 MiB of memory (try `limits.memory_mib = 32`)"), "{failure}");
    let recovered = run_flow(&generation, &hostile_event(json!({ "do": "try_allocate" }))).await.unwrap().unwrap();
    assert_eq!(recovered.note.as_deref(), Some("allocation denied"));
}

#[tokio::test]
async fn panic_reports_message_and_location() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    for behavior in ["panic", "prepare_panic"] {
        let failure = failure(&generation, json!({ "do": behavior, "message": "the moon is full" })).await;
        assert_eq!(failure.class, FailureClass::Panic);
        assert!(failure.message.contains("the moon is full"), "{failure}");
        assert!(failure.message.contains("panicked at src/lib.rs:"), "{failure}");
    }
}

#[tokio::test]
async fn abort_reports_backtrace() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let failure = failure(&generation, json!({ "do": "abort" })).await;
    assert_eq!(failure.class, FailureClass::Trap);
    assert!(failure.message.starts_with("aborted without a message"), "{failure}");
    assert!(failure.message.contains("hostile::Behavior") && failure.message.contains("::perform"), "{failure}");
}

#[tokio::test]
async fn stack_overflow_reports_backtrace() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let failure = failure(&generation, json!({ "do": "recurse" })).await;
    // Whether the native or the linear-memory stack overflows first depends on the compiler.
    assert!(matches!(failure.class, FailureClass::Trap), "{failure}");
    assert!(!failure.message.contains("unreachable"), "{failure}");
    assert!(failure.message.contains("hostile::recurse"), "{failure}");
}

#[tokio::test]
async fn output_size_is_checked_before_copying() {
    let engine = TestEngine::start();
    let hundred_megabytes = json!({ "do": "return", "bytes": 100_000_000 });
    let small = engine.load("hostile", |_| ()).await;
    assert_eq!(failure(&small, hundred_megabytes.clone()).await.class, FailureClass::Memory);
    let large = engine.load("hostile", |manifest| manifest.limits.memory_bytes = 400 * 1024 * 1024).await;
    assert_fails(&large, hundred_megabytes, expect!["bad_output: the size of a step, a result or another value exceeds 262144 bytes: make it smaller, or raise `limits.output_kib`"]).await;
    assert_fails(
        &small,
        json!({ "do": "return", "bytes": 300_000 }),
        expect!["bad_output: returned 300014 bytes: `limits.output_kib` allows 262144"],
    )
    .await;
}

#[tokio::test(flavor = "current_thread")]
async fn log_flood_is_truncated_and_counted() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let flood = hostile_event(json!({ "do": "log", "lines": 1_000, "bytes": 1_000_000 }));
    let (output, text) = capture_log(run_flow(&generation, &flood)).await;
    assert_eq!(output.unwrap().unwrap().note.as_deref(), Some("logged"));
    assert!(text.len() < 8 * 1024, "{} bytes", text.len());
    assert!(text.contains("guest log output truncated") && text.contains("lines=1000 bytes=999995904"), "{text}");
}

#[tokio::test]
async fn guest_failures_keep_class_and_reason() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    assert_fails(&generation, json!({ "do": "reject", "reason": "not ours" }), expect![["rejected: not ours"]]).await;
    assert_fails(&generation, json!({ "do": "invalid", "reason": "no id" }), expect![["invalid_input: no id"]]).await;
    assert_fails(&generation, json!({ "do": "other", "reason": "odd" }), expect![["retry: odd"]]).await;
    assert_fails(&generation, json!({ "do": "other", "reason": "" }), expect![["retry: the guest gave no reason"]])
        .await;
    let retry = failure(&generation, json!({ "do": "retry", "delay_ms": 1_500, "reason": "busy" })).await;
    assert_eq!(retry.class, FailureClass::Retry { delay: Some(Duration::from_millis(1_500)) });
    let malformed = run_flow(&generation, &event("hostile", &[], "{")).await.unwrap_err();
    assert_eq!(malformed.class, FailureClass::InvalidInput);
}

#[tokio::test]
async fn output_is_validated_against_manifest() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let emit = |count: u32, destination: &str| json!({ "do": "emit", "count": count, "destination": destination });
    let at_limit = run_flow(&generation, &hostile_event(emit(8, "sink"))).await.unwrap().unwrap();
    assert_eq!(at_limit.messages.len(), 8);
    assert_fails(
        &generation,
        emit(9, "sink"),
        expect![["bad_output: emitted 9 messages and timers: `limits.messages` is 8"]],
    )
    .await;
    assert_fails(
        &generation,
        emit(1, "elsewhere"),
        expect!["bad_output: cannot send to `elsewhere`, which is not in the manifest's `destinations` [sink]"],
    )
    .await;
    let fields = |content_type: &str, header: &str, value: &str| json!({ "do": "emit_fields", "content_type": content_type, "header": header, "value": value });
    assert!(run_flow(&generation, &hostile_event(fields("text/plain", "X-Kind", "a"))).await.is_ok());
    let (long, longer) = ("x".repeat(1_025), "x".repeat(8 * 1_024 + 1));
    for (content_type, header, value) in [
        (long.as_str(), "x-kind", "a"),
        ("text/plain", &long[..257], "a"),
        ("text/plain", "x-kind", &longer),
        ("", "x-kind", "a"),
        ("text/plain\r\nx: y", "x-kind", "a"),
        ("text/plain", "x kind", "a"),
        ("text/plain", "x-kind", "a\r\nb: c"),
        ("text/plain", "Host", "internal"),
        ("text/plain", "webhook-signature", "v1,forged"),
    ] {
        let failure = failure(&generation, fields(content_type, header, value)).await;
        assert_eq!(failure.class, FailureClass::BadOutput, "{content_type:?} {header:?} {value:?}");
    }
    assert_fails(
        &generation,
        json!({ "do": "act", "key": "" }),
        expect!["bad_output: timer name is 0 bytes long (expected 1 to 255)"],
    )
    .await;
}

#[tokio::test]
async fn due_and_expiry_times_are_validated() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let emit_later = |after_ms: u64, at_ms: i64, expire_at_ms: i64| json!({ "do": "emit_later", "after_ms": after_ms, "at_ms": at_ms, "expire_at_ms": expire_at_ms });
    let output = run_flow(&generation, &hostile_event(emit_later(5, 1_800_000_000_000, 1_900_000_000_000)))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(output.messages[0].due, Due::After(Duration::from_millis(5)));
    assert_eq!(output.messages[1].due, Due::At(Timestamp::from_millis(1_800_000_000_000)));
    assert_eq!(output.messages[2].expire_at, Some(Timestamp::from_millis(1_900_000_000_000)));
    for behavior in
        [emit_later(u64::MAX, 0, 0), emit_later(0, i64::MAX, 0), emit_later(0, -1, 0), emit_later(0, 0, i64::MIN)]
    {
        assert_eq!(failure(&generation, behavior).await.class, FailureClass::BadOutput);
    }
}

#[tokio::test]
async fn timers_run_under_call_limits() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let act = |behavior: Value| hostile_event(json!({ "do": "act", "after_ms": 7, "key": "k", "behavior": behavior }));
    let apply = async |behavior: Value| {
        let event = act(behavior);
        let output = run_flow(&generation, &event).await.unwrap().unwrap();
        let [TimerChange::Set { name, body, due }] = &output.timers[..] else { panic!("expected one timer") };
        assert_eq!(name, "k");
        assert_eq!(*due, Due::After(Duration::from_millis(7)));
        let action = DueAction {
            id: MessageId::from_bytes([5; 16]),
            name: name.clone(),
            body: body.clone(),
            due_at: Timestamp::from_millis(1_800_000_000_000),
        };
        let began_at = action.due_at + Duration::from_secs(12);
        let invocation = Invocation { timer: Some(&action), began_at, ..Invocation::new(&event, 3) };
        run_without_journal(&generation, invocation, &[], Deadline::after(LONG_TIMEOUT)).await.map(completed)
    };
    let output = apply(json!({ "do": "until", "attempt": 3 })).await.unwrap();
    assert_eq!(output.note.as_deref(), Some("attempt 3"));
    let first = apply(json!({ "do": "random" })).await.unwrap();
    assert!(first.note.as_ref().unwrap().starts_with("1800000012000 "), "the clock should show when the run began");
    assert_eq!(apply(json!({ "do": "random" })).await.unwrap(), first, "randomness should be deterministic");
    let failure = apply(json!({ "do": "loop" })).await.unwrap_err();
    assert_eq!(failure.class, FailureClass::OutOfFuel);
    let failure = apply(json!({ "do": "emit", "count": 1, "destination": "timer:hostile" })).await.unwrap_err();
    assert_eq!(failure.class, FailureClass::BadOutput, "messages must not target a flow destination");
}

#[tokio::test]
async fn randomness_is_deterministic_per_event() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let mut random_event = hostile_event(json!({ "do": "random" }));
    let first = run_flow(&generation, &random_event).await.unwrap();
    assert_eq!(run_flow(&generation, &random_event).await.unwrap(), first);
    let deadline = Deadline::after(LONG_TIMEOUT);
    let retried = run_without_journal(&generation, Invocation::new(&random_event, 7), &[], deadline).await.unwrap();
    assert_eq!(Some(completed(retried)), first);
    random_event.id = EventId::from_bytes([9; 16]);
    let other = run_flow(&generation, &random_event).await.unwrap();
    assert_ne!(other, first);
    assert!(other.unwrap().note.unwrap().starts_with("1700000000000 "));
}

#[tokio::test]
async fn full_pool_queues_calls() {
    let engine = TestEngine::with_instances(1);
    let generation = engine.load("hostile", |_| ()).await;
    let event = Arc::new(hostile_event(json!({ "do": "note", "text": "fine" })));
    let calls: Vec<_> = (0..16)
        .map(|_| {
            let (generation, event) = (Arc::clone(&generation), Arc::clone(&event));
            forebay_platform::env::spawn("call", async move { run_flow(&generation, &event).await })
        })
        .collect();
    for call in calls {
        call.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn pool_wait_timeout_fails_as_not_run() {
    let engine = TestEngine::with_instances(1);
    let generation = engine.load("hostile", |manifest| manifest.limits.fuel = u64::MAX / 2).await;
    let (stuck, note) =
        (hostile_event(json!({ "do": "prepare_loop" })), hostile_event(json!({ "do": "note", "text": "" })));
    let timeout = Duration::from_millis(200);
    let (stuck, waiting) = tokio::join!(
        run_flow_with_timeout(&generation, &stuck, timeout * 4),
        run_flow_with_timeout(&generation, &note, timeout)
    );
    assert_eq!(stuck.unwrap_err().class, FailureClass::Deadline);
    assert_eq!(waiting.unwrap_err().class, FailureClass::NotRun);
}

#[tokio::test]
async fn concurrency_limit_applies_per_pack() {
    let engine = TestEngine::with_instances(4);
    let limited = engine
        .load("hostile", |manifest| {
            manifest.limits.fuel = u64::MAX / 2;
            manifest.limits.concurrency = 1;
        })
        .await;
    let neighbour = engine.load("hostile", |_| ()).await;
    let (stuck, note) =
        (hostile_event(json!({ "do": "prepare_loop" })), hostile_event(json!({ "do": "note", "text": "" })));
    let timeout = Duration::from_millis(200);
    let (stuck, waiting, other) = tokio::join!(
        run_flow_with_timeout(&limited, &stuck, timeout * 4),
        run_flow_with_timeout(&limited, &note, timeout),
        run_flow_with_timeout(&neighbour, &note, timeout * 2)
    );
    assert_eq!(stuck.unwrap_err().class, FailureClass::Deadline);
    let waiting = waiting.unwrap_err();
    assert_eq!(waiting.class, FailureClass::NotRun);
    assert!(waiting.message.contains("concurrency limit"), "{waiting}");
    other.unwrap();
}

#[tokio::test]
async fn falls_back_to_on_demand_allocation() {
    // A pool of this size exceeds the address space.
    let engine = TestEngine::with_instances(1_000_000);
    let generation = engine.load("hostile", |_| ()).await;
    let note = hostile_event(json!({ "do": "note", "text": "fine" }));
    assert!(run_flow(&generation, &note).await.is_ok());
    assert_eq!(failure(&generation, json!({ "do": "allocate" })).await.class, FailureClass::Memory);

    let scripted = engine.load("scripted", |_| ()).await;
    let mut flow = TestFlow::scripted(&scripted, json!([{ "call": {} }]));
    let mut run = flow.start().await;
    assert_eq!(completed(flow.complete(&mut run, 0, "").await.unwrap()).steps, 1);
}

#[tokio::test]
async fn failed_call_does_not_affect_next_call() {
    let engine = TestEngine::with_instances(1);
    let generation = engine.load("hostile", |_| ()).await;
    for behavior in [json!({ "do": "allocate" }), json!({ "do": "panic", "message": "" }), json!({ "do": "recurse" })] {
        assert!(run_flow(&generation, &hostile_event(behavior)).await.is_err());
        let next =
            run_flow(&generation, &hostile_event(json!({ "do": "note", "text": "fine" }))).await.unwrap().unwrap();
        assert_eq!(next.note.as_deref(), Some("fine"));
    }
}
