//! Builds `typescript.ts` and runs it in the real engine. This is one test, because the build takes seconds.

use std::fs;

use forebay_builder::{BuildChecks, PackBuildOptions, build_pack};
use forebay_core::model::ids::MessageId;
use forebay_core::model::step::{StepError, StepErrorKind};

use super::steps::TestFlow;
use super::*;

const MANIFEST: &str = r#"
    name = "probe"
    version = "1"
    imports = ["log", "config", "random"]
    destinations = [{ name = "sink", url = "https://sink.test/v1" }]
    flows = ["child"]
    build = { kind = "typescript", path = "pack.ts" }
    limits = { fuel = 70_000_000, memory_mib = 16 }
    settings = { value = "set" }
    state = {}
    schedules = [{ name = "tick", every_seconds = 1 }]
    readers = [{ name = "records", destination = "sink", max_keys = 1 }]
"#;

fn build() -> PackFile {
    let directory = tempfile::tempdir().unwrap();
    let (dir, tools) = (directory.path(), forebay_builder::testing::tools_directory());
    fs::create_dir_all(dir.join("node_modules/shout")).unwrap();
    fs::write(dir.join("node_modules/shout/index.js"), "module.exports = (text) => text.toUpperCase();").unwrap();
    fs::write(dir.join("node_modules/shout/index.d.ts"), "export default function (text: string): string;").unwrap();
    fs::write(dir.join("pack.ts"), include_str!("typescript.ts")).unwrap();
    fs::write(dir.join("pack.toml"), MANIFEST).unwrap();
    let options = PackBuildOptions { dir, output: None, target_directory: Some(&tools), checks: BuildChecks::Types };
    let mut lines = Vec::new();
    let built = build_pack(options, &mut |line| lines.push(line.to_owned()));
    PackFile::parse(&fs::read(built.unwrap_or_else(|error| panic!("{error}\n{lines:#?}")).file).unwrap()).unwrap()
}

fn case<'a>(generation: &'a LoadedGeneration, name: &str, body: &'static [u8]) -> TestFlow<'a> {
    TestFlow::new(generation, event("probe", &[("case", name)], body))
}

async fn note(flow: &TestFlow<'_>) -> String {
    completed(flow.run().await.unwrap()).note.unwrap()
}

/// Returns the address at which the image of the engine's memory starts.
fn lowest_data_address(component: &[u8]) -> i32 {
    use wasmparser::{DataKind, Operator, Parser, Payload};
    let segments = Parser::new(0).parse_all(component).filter_map(|payload| match payload.unwrap() {
        Payload::DataSection(segments) => Some(segments),
        _ => None,
    });
    let addresses = segments.flatten().filter_map(|segment| match segment.unwrap().kind {
        DataKind::Active { offset_expr, .. } => match offset_expr.get_operators_reader().read().unwrap() {
            Operator::I32Const { value } => Some(value),
            _ => None,
        },
        DataKind::Passive => None,
    });
    addresses.min().unwrap()
}

async fn check_globals(generation: &LoadedGeneration) {
    let globals = note(&case(generation, "globals", b"\xc3\xa9%41\xff\xf0\x9f\x98\x80")).await;
    assert_eq!(globals, "1700000000000 true ü,2023-11-14T22:13:20.000Z,22,set,É%41\u{fffd}😀");
    assert_eq!(note(&case(generation, "promises", b"")).await, "rejected,4,5");
    assert_eq!(note(&case(generation, "order", b"")).await, "3,4,5,2,lazy", "callbacks run in the order of Node.js");
    assert_eq!(note(&case(generation, "length", &[b'x'; 200_000])).await, "200000", "decoding should take little fuel");
    let mut random = case(generation, "random", b"");
    let first = note(&random).await;
    assert_eq!(note(&random).await, first);
    random.event.id = EventId::from_bytes([9; 16]);
    assert_ne!(note(&random).await, first);
}

async fn check_steps(generation: &LoadedGeneration) {
    let mut flow = case(generation, "steps", b"");
    assert_eq!(flow.answer("busy").await, ["/a", "/b"]);
    assert!(matches!(flow.run().await, Ok(RunOutcome::RetryStep { index: 0, delay: Some(_), .. })));
    let mut flow = case(generation, "steps", b"");
    flow.answer("next").await;
    assert_eq!(flow.answer("done").await, ["/next/1700000002000", "/next/1700000002000"]);
    assert_eq!(note(&flow).await, "done,done");
    flow.journal[3].finished.as_mut().unwrap().0.as_mut().unwrap().status = 404;
    flow.assert_fails(
        "rejected: step 3 (POST to `sink`) failed: status 404; see `run show` for the response (at pack.ts:17, from pack.ts:136)",
    )
    .await;
}

async fn check_completion_order(generation: &LoadedGeneration) {
    let mut flow = case(generation, "pool", b"");
    let mut run = flow.start().await;
    for number in [1, 2, 0, 3] {
        drop(flow.complete(&mut run, number, "").await);
    }
    assert_eq!(note(&flow).await, "b,c,a,d");

    for combinator in ["race", "any"] {
        let mut flow = case(generation, "race", combinator.as_bytes());
        let mut run = flow.start().await;
        drop(flow.complete(&mut run, 2, "fast").await);
        drop(flow.complete(&mut run, 1, "").await);
        assert_eq!(run.outcome(), None, "the flow waits for the step that it started after the race");
        drop(flow.complete(&mut run, 3, "late").await);
        drop(flow.complete(&mut run, 0, "slow").await);
        flow.journal[1].finished.as_mut().unwrap().0.as_mut().unwrap().status = 404;
        let output = completed(flow.run().await.unwrap());
        assert_eq!((output.note.as_deref(), output.state), (Some("fast"), StateChange::Set(r#""late""#.into())));
    }
}

async fn check_waits_and_children(generation: &LoadedGeneration) {
    let mut flow = case(generation, "loser", b"");
    let mut run = flow.start().await;
    drop(flow.complete(&mut run, 1, "").await);
    drop(flow.complete(&mut run, 2, "").await);
    let deadline = Due::At(flow.event.received_at + Duration::from_secs(60));
    assert_eq!(flow.journal[3].operation.due(), Some(deadline), "the wait that lost starts again");
    assert_eq!(completed(flow.complete(&mut run, 3, "late").await.unwrap()).note.unwrap(), "late");

    let mut flow = case(generation, "fanOut", b"");
    flow.start().await;
    assert_eq!(flow.journal.len(), 500);

    let flow = TestFlow::new(generation, event("child", &[], "a=b+c"));
    let output = completed(flow.run().await.unwrap());
    assert_eq!((output.result, output.steps), (Some(r#"{"a":"b c"}"#.into()), 1), "the response needs no suspension");
}

async fn check_fetch_and_timers(generation: &LoadedGeneration) {
    let mut flow = case(generation, "fetch", br#"{"id":8202522731445525542}"#);
    assert_eq!(flow.answer("[-9007199254740993]").await, ["/8202522731445525542"]);
    flow.start().await;
    let steps = Vec::from_iter(flow.journal.iter().map(|step| (step.operation.body(), step.operation.due())));
    let [(request, None), (_, Some(backoff))] = steps[..] else { panic!("the timeout is no step: {steps:?}") };
    assert_eq!((request, backoff), (&b"8202522731445525542"[..], Due::After(Duration::from_millis(500))));
    let mut run = flow.replay().await;
    assert_eq!(completed(flow.complete(&mut run, 1, "").await.unwrap()).note.unwrap(), "200,-9007199254740993,é");

    let error = StepError { kind: StepErrorKind::Failed, message: "no route".to_owned() };
    flow.journal.truncate(1);
    flow.journal[0].finished.as_mut().unwrap().0 = Err(error);
    flow.assert_fails("rejected: step 0 (fetch, POST) failed: no route (at pack.ts:81, from ").await;
}

/// `budgets.rs` checks the fuel of a step.
async fn check_memory_of_endless_flows(generation: &LoadedGeneration) {
    for name in ["sequence", "fetchSequence"] {
        let mut flow = case(generation, name, b"");
        let mut run = flow.start().await;
        let mut memory = Vec::new();
        for number in 0..300 {
            drop(flow.complete(&mut run, number, "{}").await);
            // This is the linear memory. `Run::memory_bytes` also depends on the page faults of this thread.
            memory.push(run.usage.memory_bytes);
        }
        assert_eq!(memory.first(), memory.last(), "{name}");
    }
}

async fn check_reads_and_effects(generation: &LoadedGeneration) {
    let (event, deadline) = (case(generation, "effects", b"").event, Deadline::after(LONG_TIMEOUT));
    let (reader, now) = (&generation.manifest().readers[0], event.received_at);
    let timer = DueAction { id: MessageId::from_bytes([5; 16]), name: "t".to_owned(), body: Bytes::new(), due_at: now };
    let invocation = Invocation { state: Some(b"1"), timer: Some(&timer), ..Invocation::new(&event, 1) };
    let keys = generation.prepare(invocation, deadline.clone()).await.unwrap().remove(0).keys;
    assert_eq!(
        generation.encode_read(reader, &keys, &read_context(now), deadline.clone()).await.unwrap().path,
        "/records?id=a"
    );
    let response =
        ReadResponse { status: http::StatusCode::OK, headers: http::HeaderMap::new(), body: r#"{"a":2}"#.into() };
    let value = generation
        .decode_read(reader, &keys, response, &read_context(now), deadline.clone())
        .await
        .unwrap()
        .records
        .remove("a");

    let readings = [Reading { reader: reader.name.clone(), key: "a".to_owned(), value }];
    let output = completed(run_without_journal(generation, invocation, &readings, deadline).await.unwrap());
    assert_eq!(output.state, StateChange::Set(r#"[1,"t",2]"#.into()));
    let set = TimerChange::Set { name: "a".to_owned(), body: "\"é\"".into(), due: Due::At(Timestamp::from_millis(5)) };
    assert_eq!(output.timers, [set, TimerChange::Cancel { name: "b".to_owned() }]);
    assert_eq!(output.messages[0].body, "a=b%20c");
    assert_eq!(output.messages[0].due, Due::After(Duration::from_millis(7)));
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "needs node"]
    async fn typescript_pack_has_the_whole_guest_interface() {
        let hello_bytes = example("ts-hello").component.len();
        assert!(hello_bytes < 2_700_000, "a pack without features has {hello_bytes} bytes");
        let PackFile { manifest, component, .. } = build();
        assert!(component.len() < 3_700_000, "{} bytes", component.len());
        assert!(lowest_data_address(&component) < 4_096, "the stack is not part of the memory image");
        let engine = TestEngine::start();
        let generation = engine.host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap();
        check_globals(&generation).await;
        check_steps(&generation).await;
        check_completion_order(&generation).await;
        check_waits_and_children(&generation).await;
        check_fetch_and_timers(&generation).await;
        check_memory_of_endless_flows(&generation).await;
        check_reads_and_effects(&generation).await;
        for (name, body, expected) in [
            ("throws", "{}", "exception: TypeError: cannot read property 'b' of undefined\n  at throws (pack.ts:10:"),
            ("throws", "{", "invalid_input: the body is not JSON (at pack.ts:10, from pack.ts:136)"),
            ("throwsDeep", "{}", "\n  at middle (pack.ts:116:"),
            ("throwsDeep", "{", "(at pack.ts:113, from pack.ts:116, from pack.ts:121"),
            ("overflowsLater", "", "\n  at recurse (pack.ts:127:"),
            ("throwsNameless", "", "exception: ZodError: []"),
            ("throwsObject", "", r#"exception: {"code":7}"#),
            ("throwsWithoutPrototype", "", "exception: {}"),
            ("unawaited", "", "rejected: lost"),
            ("stuck", "", "use `ctx.sleep`"),
            ("loop", "", "try `limits.fuel = 280000000`\n  at loop (pack.ts:92:"),
            ("allocate", "", "(try `limits.memory_mib = 256`)\n  at pack.ts:95:"),
            ("exhaust", "", "memory: needs more than 16 MiB"),
        ] {
            case(&generation, name, body.as_bytes()).assert_fails(expected).await;
        }
    }
}
