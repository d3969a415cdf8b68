//! Tests with WAT guests that misbehave in ways compiled code would not.
//!
//! Each must fail with the right class and leave the next call unaffected.

use expect_test::{Expect, expect};
use forebay_core::model::pack::ImportName;
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::*;

/// A connector assembled from WAT fragments. Tests override single fields of [`NOOP_GUEST`].
#[derive(Clone, Copy)]
pub(crate) struct WatGuest {
    /// Import declarations.
    pub(crate) imports: &'static str,
    /// Memory declaration.
    pub(crate) memory: &'static str,
    /// Additional functions, tables, globals or a `(start ..)`.
    pub(crate) extra: &'static str,
    /// Body of `cabi_realloc`, which the host calls to allocate arguments.
    pub(crate) realloc: &'static str,
    /// Body of `prepare`. Returns a pointer to the result.
    pub(crate) prepare: &'static str,
    /// Body of `run`. Returns a pointer to the result.
    pub(crate) run: &'static str,
    /// Body of the post-return function of `run`.
    pub(crate) post_return: &'static str,
    /// The manifest's limit for each call.
    pub(crate) fuel: u64,
}

/// Bump allocator that starts at 64 KiB.
const BUMP_ALLOCATOR: &str = "(local $at i32)
    global.get $free
    local.set $at
    global.get $free
    local.get 3
    i32.add
    i32.const 7
    i32.add
    i32.const -8
    i32.and
    global.set $free
    local.get $at";

/// Valid results: `prepare` returns no reads, and `run` returns an empty output.
const NO_READS: &str = "(i32.const 1024)";
const EMPTY_OUTPUT: &str = "(i32.const 2048)";

pub(crate) const NOOP_GUEST: WatGuest = WatGuest {
    imports: "",
    memory: "(memory (export \"memory\") 2)",
    extra: "",
    realloc: BUMP_ALLOCATOR,
    prepare: NO_READS,
    run: EMPTY_OUTPUT,
    post_return: "",
    // Enough for a few milliseconds.
    fuel: 10_000_000,
};

/// For a loop that calls the host, which takes far longer for each unit of fuel in an unoptimized build.
const HOST_LOOP_FUEL: u64 = 250_000;

impl WatGuest {
    pub(crate) fn component(&self) -> Bytes {
        let WatGuest { imports, memory, extra, realloc, prepare, run, post_return, .. } = self;
        let flow = "forebay:connector/flow@0.1.0";
        let text = format!(
            r#"(module
                {imports}
                {memory}
                (global $free (mut i32) (i32.const 65536))
                {extra}
                (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) {realloc})
                (func (export "{flow}#prepare") (param i32) (result i32) {prepare})
                (func (export "{flow}#encode-read") (param i32 i32 i32 i32) (result i32) unreachable)
                (func (export "{flow}#decode-read") (param i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32) unreachable)
                (func (export "{flow}#run") (param i32) (result i32) {run})
                (func (export "cabi_post_{flow}#run") (param i32) {post_return}))"#
        );
        let mut module = wat::parse_str(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        let mut resolve = Resolve::default();
        let package = resolve.push_source("forebay-connector.wit", contract::WIT).unwrap();
        let world = resolve.select_world(&[package], Some(contract::WORLD)).unwrap();
        embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8, false).unwrap();
        ComponentEncoder::default().module(&module).unwrap().validate(true).encode().unwrap().into()
    }

    async fn load(&self, engine: &TestEngine) -> Result<Arc<LoadedGeneration>, GenerationError> {
        let mut manifest = example("hostile").manifest;
        manifest.imports = ImportName::ALL.to_vec();
        manifest.limits.fuel = self.fuel;
        manifest.limits.deadline = LONG_TIMEOUT;
        engine.host.load(GenerationNumber(1), Arc::new(manifest), self.component()).await
    }

    /// Runs an event, then checks that a healthy pack still works in the same pool slot.
    pub(super) async fn outcome(&self) -> Result<Option<FlowOutput>, Failure> {
        let engine = TestEngine::with_instances(1);
        let generation = self.load(&engine).await.unwrap();
        let outcome = run_flow(&generation, &event("hostile", &[("x", "y")], "{}")).await;
        let neighbour = engine.load("hostile", |_| ()).await;
        let note = event("hostile", &[], r#"{"do":"note","text":"fine"}"#);
        assert_eq!(run_flow(&neighbour, &note).await.unwrap().unwrap().note.as_deref(), Some("fine"));
        outcome
    }

    pub(super) async fn assert_fails(&self, class: FailureClass, expected: Expect) {
        let failure = self.outcome().await.unwrap_err();
        assert_eq!(failure.class, class, "{failure}");
        expected.assert_eq(&failure.message);
    }

    async fn assert_rejected(&self, expected: Expect) {
        let engine = TestEngine::with_instances(1);
        expected.assert_eq(&self.load(&engine).await.unwrap_err().to_string());
    }
}

#[tokio::test]
async fn loops_of_bulk_operations_and_of_host_calls_yield_and_end_at_their_deadline() {
    let imports = r#"
        (import "forebay:connector/diagnostics@0.1.0" "reached" (func $free (param i32 i32)))
        (import "forebay:connector/codecs@0.1.0" "decode-text" (func $charged (param i32 i32 i32 i32 i32)))"#;
    let engine = TestEngine::start();
    let healthy = NOOP_GUEST.load(&engine).await.unwrap();
    let event = event("hostile", &[], "{}");
    for run in [
        "(loop $again (memory.fill (i32.const 0) (i32.const 1) (i32.const 4000000)) (br $again)) unreachable",
        "(loop $again (call $free (i32.const 1000000) (i32.const 500000)) (br $again)) unreachable",
        "(loop $again (call $charged (i32.const 8000) (i32.const 1) (i32.const 8000) (i32.const 1) (i32.const 4096))
            (br $again)) unreachable",
    ] {
        let guest = WatGuest { imports, memory: "(memory (export \"memory\") 64)", run, ..NOOP_GUEST };
        let mut manifest = example("hostile").manifest;
        manifest.limits.fuel = u64::MAX / 2;
        let looping = engine.host.load(GenerationNumber(1), Arc::new(manifest), guest.component()).await.unwrap();
        // The runtime has one thread, so the other call ends first only if the loop yields.
        tokio::select! {
            biased;
            outcome = run_flow_with_timeout(&looping, &event, LONG_TIMEOUT) => panic!("{run}: {outcome:?}"),
            outcome = run_flow(&healthy, &event) => assert!(outcome.is_ok(), "{run}: {outcome:?}"),
        }
        let failure = run_flow_with_timeout(&looping, &event, Duration::from_millis(50)).await.unwrap_err();
        assert_eq!(failure.class, FailureClass::Deadline, "{run}: {failure}");
    }
}

#[tokio::test]
async fn noop_guest_returns_empty_output() {
    let output = NOOP_GUEST.outcome().await.unwrap().unwrap();
    assert_eq!(output, FlowOutput::EMPTY);
}

#[tokio::test]
async fn guest_for_another_patch_version_is_linked_and_runs() {
    let imports = r#"(import "forebay:connector/diagnostics@0.1.0" "reached" (func (param i32 i32)))"#;
    let original = WatGuest { imports, ..NOOP_GUEST }.component();
    let mut component = original.to_vec();
    let version = b"@0.1.9";
    for (start, text) in original.windows(version.len()).enumerate() {
        if text == b"@0.1.0" {
            component[start..][..version.len()].copy_from_slice(version);
        }
    }
    assert!(String::from_utf8_lossy(&component).contains("diagnostics@0.1.9"));
    let engine = TestEngine::with_instances(1);
    let mut manifest = example("hostile").manifest;
    manifest.limits.deadline = LONG_TIMEOUT;
    let generation = engine.host.load(GenerationNumber(1), Arc::new(manifest), Bytes::from(component)).await.unwrap();
    assert_eq!(run_flow(&generation, &event("hostile", &[], "{}")).await.unwrap(), Some(FlowOutput::EMPTY));
}

#[tokio::test]
async fn failing_start_function_is_rejected_at_load() {
    let extra = "(func $spin (loop $again (br $again))) (start $spin)";
    WatGuest { extra, ..NOOP_GUEST }
        .assert_rejected(expect![
            "failed to instantiate component: out of fuel during initialization: reduce the work or raise `limits.fuel`"
        ])
        .await;
    let extra = "(func $die unreachable) (start $die)";
    WatGuest { extra, ..NOOP_GUEST }.assert_rejected(expect!["failed to instantiate component: trapped during initialization: wasm trap: wasm `unreachable` instruction executed"]).await;
}

#[tokio::test]
async fn start_function_may_require_a_running_clock() {
    // Go's runtime makes this check.
    let imports = r#"(import "forebay:connector/clock@0.1.0" "now" (func $now (result i64)))"#;
    let extra = "(func $check (if (i64.eqz (call $now)) (then unreachable))) (start $check)";
    assert_eq!(WatGuest { imports, extra, ..NOOP_GUEST }.outcome().await.unwrap(), Some(FlowOutput::EMPTY));
}

#[tokio::test]
async fn trap_during_initialization_shows_the_output() {
    let imports = r#"
        (import "forebay:connector/log@0.1.0" "print" (func $print (param i32 i32 i32)))
        (import "forebay:connector/diagnostics@0.1.0" "panicked" (func $panicked (param i32 i32)))"#;
    let extra = r#"
        (data (i32.const 8192) "exit 2fatal error\n\1b[2Jno line feed")
        (func (export "_initialize")
            (call $print (i32.const 3) (i32.const 8198) (i32.const 28))
            (call $panicked (i32.const 8192) (i32.const 6))
            unreachable)"#;
    let expected = expect![[r#"
        failed to instantiate component: trapped during initialization: wasm trap: wasm `unreachable` instruction executed
        The guest's output:
          exit 2
          fatal error
           [2Jno line feed"#]];
    WatGuest { imports, extra, ..NOOP_GUEST }.assert_rejected(expected).await;
}

#[tokio::test]
async fn start_function_evading_load_check_fails_only_its_call() {
    // The clock of the trial instantiation is earlier than that of any event.
    let imports = r#"(import "forebay:connector/clock@0.1.0" "now" (func $now (result i64)))"#;
    let extra =
        "(func $wait (loop $again (br_if $again (i64.gt_s (call $now) (i64.const 1600000000000))))) (start $wait)";
    WatGuest { imports, extra, fuel: HOST_LOOP_FUEL, ..NOOP_GUEST }
        .assert_fails(
            FailureClass::OutOfFuel,
            expect!["out of fuel after 250000 units in wait: reduce the work, or try `limits.fuel = 1000000`"],
        )
        .await;
}

#[tokio::test]
async fn loop_in_realloc_or_post_return_runs_out_of_fuel() {
    let realloc = "(loop $again (br $again)) unreachable";
    WatGuest { realloc, ..NOOP_GUEST }
        .assert_fails(
            FailureClass::OutOfFuel,
            expect!["out of fuel after 10000000 units: reduce the work, or try `limits.fuel = 40000000`"],
        )
        .await;
    let post_return = "(loop $again (br $again))";
    WatGuest { post_return, ..NOOP_GUEST }
        .assert_fails(
            FailureClass::OutOfFuel,
            expect!["out of fuel after 10000000 units: reduce the work, or try `limits.fuel = 40000000`"],
        )
        .await;
}

#[tokio::test]
async fn trap_in_post_return_fails_call() {
    WatGuest { post_return: "unreachable", ..NOOP_GUEST }
        .assert_fails(
            FailureClass::Trap,
            expect!["aborted without a message (a panic that the SDK does not report, or an abort)"],
        )
        .await;
}

#[tokio::test]
async fn host_call_loop_runs_out_of_fuel() {
    let imports = r#"(import "forebay:connector/random@0.1.0" "next" (func $next (result i64)))
        (import "forebay:connector/log@0.1.0" "write" (func $write (param i32 i32 i32)))"#;
    let run = "(loop $again (drop (call $next)) (call $write (i32.const 2) (i32.const 0) (i32.const 64)) (br $again)) unreachable";
    WatGuest { imports, run, fuel: HOST_LOOP_FUEL, ..NOOP_GUEST }
        .assert_fails(
            FailureClass::OutOfFuel,
            expect!["out of fuel after 250000 units: reduce the work, or try `limits.fuel = 1000000`"],
        )
        .await;
}

#[tokio::test]
async fn infinite_recursion_overflows_stack() {
    let extra = "(func $deeper (param i32) (result i32) (i32.add (call $deeper (local.get 0)) (i32.const 1)))";
    WatGuest { extra, run: "(call $deeper (i32.const 0))", ..NOOP_GUEST }.assert_fails(FailureClass::Trap, expect!["stack overflow (possibly infinite recursion) in deeper, called from deeper, called from deeper, called from deeper, called from deeper, called from deeper, .."]).await;
}

#[tokio::test]
async fn memory_growth_is_limited() {
    let grow_forever = "(loop $again (drop (memory.grow (i32.const 1))) (br $again)) unreachable";
    WatGuest { run: grow_forever, fuel: HOST_LOOP_FUEL, ..NOOP_GUEST }
        .assert_fails(
            FailureClass::OutOfFuel,
            expect!["out of fuel after 250000 units: reduce the work, or try `limits.fuel = 1000000`"],
        )
        .await;
    // Grows until denied, then traps.
    let grow_then_trap =
        "(loop $again (br_if $again (i32.ne (memory.grow (i32.const 16)) (i32.const -1)))) unreachable";
    WatGuest { run: grow_then_trap, ..NOOP_GUEST }
        .assert_fails(FailureClass::Memory, expect!["needs more than 16 MiB of memory (try `limits.memory_mib = 32`)"])
        .await;
}

#[tokio::test]
async fn table_growth_is_limited() {
    let extra = "(table $t 1 funcref)";
    let run = "(loop $again (br_if $again (i32.ne (table.grow $t (ref.null func) (i32.const 1000)) (i32.const -1)))) unreachable";
    WatGuest { extra, run, ..NOOP_GUEST }
        .assert_fails(
            FailureClass::Memory,
            expect!["requested a table of 20001 entries, which exceeds the host's limit"],
        )
        .await;
}

#[tokio::test]
async fn oversized_memories_and_tables_are_rejected_at_load() {
    let memory = "(memory (export \"memory\") 4096)";
    WatGuest { memory, ..NOOP_GUEST }
        .assert_rejected(expect![
            "failed to instantiate component: needs more than 16 MiB of memory (try `limits.memory_mib = 256`)"
        ])
        .await;
    WatGuest { extra: "(table 1000000 funcref)", ..NOOP_GUEST }.assert_rejected(expect!["failed to compile component: module table does not fit in pooling allocator requirements: table index 0 has a minimum element size of 1000000 which exceeds the limit of 20000"]).await;
    let extra = "(table 1 funcref) (table 1 funcref) (table 1 funcref) (table 1 funcref) (table 1 funcref)";
    WatGuest { extra, ..NOOP_GUEST }.assert_rejected(expect!["failed to compile component: module table does not fit in pooling allocator requirements: defined tables count of 5 exceeds the per-instance limit of 1"]).await;
    let error = WatGuest { extra: "(memory $second 1)", ..NOOP_GUEST }.load(&TestEngine::start()).await.unwrap_err();
    assert!(error.to_string().starts_with("invalid component: multiple memories"), "{error}");
}

#[tokio::test]
async fn malformed_return_values_are_bad_output() {
    let assert_bad_output = |run: &'static str, expected: Expect| async move {
        WatGuest { run, ..NOOP_GUEST }.assert_fails(FailureClass::BadOutput, expected).await;
    };
    // Result pointer out of bounds.
    assert_bad_output(
        "(i32.const -8)",
        expect!["failed to read a value from the guest: pointer out of bounds of memory; `limits.output_kib` is 256"],
    )
    .await;
    // Invalid `result` discriminant.
    assert_bad_output(
        "(i32.store8 (i32.const 2048) (i32.const 7)) (i32.const 2048)",
        expect!["failed to read a value from the guest: invalid expected discriminant; `limits.output_kib` is 256"],
    )
    .await;
    // A note with a length of 4 GiB.
    assert_bad_output(
        "(i32.store8 offset=8 (i32.const 2048) (i32.const 1)) (i32.store offset=16 (i32.const 2048) (i32.const -1)) (i32.const 2048)",
        expect!["failed to read a value from the guest: string pointer/length out of bounds of memory; `limits.output_kib` is 256"],
    )
    .await;
    // A note that is not UTF-8.
    assert_bad_output(
        "(i32.store8 offset=8 (i32.const 2048) (i32.const 1)) (i32.store offset=12 (i32.const 2048) (i32.const 4096))
         (i32.store offset=16 (i32.const 2048) (i32.const 1)) (i32.store8 (i32.const 4096) (i32.const 255)) (i32.const 2048)",
        expect!["failed to read a value from the guest: invalid utf-8 sequence of 1 bytes from index 0; `limits.output_kib` is 256"],
    )
    .await;
    // A list of 2^28 messages.
    assert_bad_output("(i32.store offset=36 (i32.const 2048) (i32.const 0x10000000)) (i32.const 2048)", expect!["failed to read a value from the guest: list pointer/length out of bounds of memory; `limits.output_kib` is 256"]).await;
    // Misaligned list pointer.
    assert_bad_output(
        "(i32.store offset=32 (i32.const 2048) (i32.const 3)) (i32.store offset=36 (i32.const 2048) (i32.const 1)) (i32.const 2048)",
        expect!["failed to read a value from the guest: list pointer is not aligned; `limits.output_kib` is 256"],
    )
    .await;
}

#[tokio::test]
async fn out_of_bounds_realloc_fails_call() {
    let failure = WatGuest { realloc: "(i32.const -16)", ..NOOP_GUEST }.outcome().await.unwrap_err();
    assert_eq!(failure.class, FailureClass::BadOutput);
    expect!["failed to read a value from the guest: realloc return: beyond end of memory; `limits.output_kib` is 256"]
        .assert_eq(&failure.message);
}

#[tokio::test]
async fn long_list_is_rejected_before_copying() {
    // Fill the memory with empty messages, each of which takes more space in the host than in the guest.
    let engine = TestEngine::with_instances(1);
    let run = "(drop (memory.grow (i32.const 1000)))
        (i32.store offset=32 (i32.const 2048) (i32.const 65536))
        (i32.store offset=36 (i32.const 2048) (i32.const 500000)) (i32.const 2048)";
    let mut manifest = example("hostile").manifest;
    manifest.limits.memory_bytes = 256 * 1024 * 1024;
    let component = WatGuest { run, ..NOOP_GUEST }.component();
    let generation = engine.host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap();
    let failure = run_flow(&generation, &event("hostile", &[], "{}")).await.unwrap_err();
    assert_eq!(failure.class, FailureClass::BadOutput);
    expect!["the size of a step, a result or another value exceeds 262144 bytes: make it smaller, or raise `limits.output_kib`"].assert_eq(&failure.message);
}

/// The contract has no recursive types, so the nesting depth of guest output is bounded.
#[test]
fn return_type_depth_is_bounded() {
    use wit_parser::{Type, TypeDefKind};
    fn depth(resolve: &Resolve, ty: &Type) -> usize {
        let Type::Id(id) = ty else { return 1 };
        let deepest = |types: Vec<Type>| types.iter().map(|inner| depth(resolve, inner)).max().unwrap_or(0);
        1 + match &resolve.types[*id].kind {
            TypeDefKind::Record(record) => deepest(record.fields.iter().map(|field| field.ty).collect()),
            TypeDefKind::Variant(variant) => deepest(variant.cases.iter().filter_map(|case| case.ty).collect()),
            TypeDefKind::Tuple(tuple) => deepest(tuple.types.clone()),
            TypeDefKind::Result(result) => deepest([result.ok, result.err].into_iter().flatten().collect()),
            TypeDefKind::Option(inner) | TypeDefKind::List(inner) | TypeDefKind::Type(inner) => deepest(vec![*inner]),
            TypeDefKind::Enum(_) => 0,
            other => panic!("unexpected type kind: {other:?}"),
        }
    }
    let mut resolve = Resolve::default();
    let package = resolve.push_source("forebay-connector.wit", contract::WIT).unwrap();
    let world = resolve.select_world(&[package], Some(contract::WORLD)).unwrap();
    let exported = resolve.worlds[world].exports.values().filter_map(|item| match item {
        wit_parser::WorldItem::Interface { id, .. } => Some(&resolve.interfaces[*id]),
        _ => None,
    });
    let results = exported.flat_map(|interface| interface.functions.values()).filter_map(|function| function.result);
    assert_eq!(results.map(|result| depth(&resolve, &result)).max(), Some(9));
}
