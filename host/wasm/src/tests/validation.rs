//! Tests for component validation and its error messages.

use expect_test::{Expect, expect};
use forebay_core::model::pack::ImportName;

use super::*;
use crate::check::check;

/// Exports every required function, but with empty signatures.
const STUB_FLOW: &str = r#"
    (core module $code (func (export "f")))
    (core instance $instance (instantiate $code))
    (func $f (canon lift (core func $instance "f")))
    (instance $flow
        (export "prepare" (func $f)) (export "encode-read" (func $f)) (export "decode-read" (func $f))
        (export "run" (func $f)))
    (export "forebay:connector/flow@0.1.0" (instance $flow))
"#;

fn assert_rejected(text: &str, expected: Expect) {
    let component = wat::parse_str(text).unwrap();
    expected.assert_eq(&check(&component, &ImportName::ALL).unwrap_err().to_string());
}

fn assert_import_rejected(name: &str, function: &str, expected: Expect) {
    assert_rejected(
        &format!(r#"(component (import "{name}" (instance (export "{function}" (func)))) {STUB_FLOW})"#),
        expected,
    );
}

#[test]
fn rejects_non_components() {
    assert_rejected(
        "(module)",
        expect!["this is a core WebAssembly module, not a component: build it with `forebay pack build`"],
    );
    let bytes = |bytes: &[u8], expected: Expect| expected.assert_eq(&check(bytes, &[]).unwrap_err().to_string());
    bytes(b"", expect!["not a WebAssembly component: expected the header 00 61 73 6d 0d 00 01 00"]);
    bytes(b"#!/bin/sh", expect!["not a WebAssembly component: expected the header 00 61 73 6d 0d 00 01 00"]);
    let valid = wat::parse_str(format!("(component {STUB_FLOW})")).unwrap();
    bytes(
        &valid[..valid.len() / 2],
        expect!["the component is truncated: unexpected end at byte 117. Copy or rebuild it"],
    );
    let mut corrupt = valid;
    corrupt[20] ^= 0xff;
    assert!(check(&corrupt, &[]).is_err());
}

#[test]
fn unsupported_import_error_lists_alternatives() {
    assert_import_rejected(
        "wasi:cli/environment@0.2.3",
        "get-environment",
        expect![
            "imports `wasi:cli/environment@0.2.3`: guests have no WASI (no files, network, environment, clock). Build it for a target without WASI, or have the toolchain replace WASI with stubs. Available imports: `forebay:connector/log@0.1.0`, `forebay:connector/config@0.1.0`, `forebay:connector/clock@0.1.0`, `forebay:connector/random@0.1.0`"
        ],
    );
    assert_import_rejected(
        "forebay:connector/secrets@0.1.0",
        "sign",
        expect![
            "imports `forebay:connector/secrets@0.1.0`, which this host does not provide. Available imports: `forebay:connector/log@0.1.0`, `forebay:connector/config@0.1.0`, `forebay:connector/clock@0.1.0`, `forebay:connector/random@0.1.0`"
        ],
    );
    assert_import_rejected(
        "acme:tools/http@1.0.0",
        "fetch",
        expect![
            "imports `acme:tools/http@1.0.0`, which this host does not provide. Available imports: `forebay:connector/log@0.1.0`, `forebay:connector/config@0.1.0`, `forebay:connector/clock@0.1.0`, `forebay:connector/random@0.1.0`"
        ],
    );
    assert_rejected(
        &format!(r#"(component (import "fetch" (func)) {STUB_FLOW})"#),
        expect![
            "imports `fetch`, which is not a package interface. Available imports: `forebay:connector/log@0.1.0`, `forebay:connector/config@0.1.0`, `forebay:connector/clock@0.1.0`, `forebay:connector/random@0.1.0`"
        ],
    );
    assert_import_rejected(
        "forebay:connector/clock@0.1.0",
        "sleep",
        expect![
            "imports `sleep` of `forebay:connector/clock@0.1.0`, which this host does not provide. Available functions: now"
        ],
    );
}

#[test]
fn advice_suits_the_toolchain() {
    let producer = |name: &str| format!(r#"(@producers (processed-by "{name}" "1"))"#);
    let main = |marks: &str| format!("(core module (func nop nop nop nop) {marks})");
    let export = |name: &str| format!(r#"(core module (memory (export "{name}:memory_base") 0))"#);
    let (rust, adapter) = (main(&producer("rustc")), format!("(core module (func) {})", producer("rustc")));
    for (parts, advice) in [
        (format!("{rust} {}", producer("ComponentizeJS")), "`--disable all`"),
        (export("componentize_qjs_runtime.wasm"), "`--backend-qjs-stub-wasi`"),
        (format!("{} {rust}", export("libcomponentize_py_runtime.so")), "`--stub-wasi`"),
        (format!("{} {adapter}", main(&producer("TinyGo"))), "-target=wasm-unknown"),
        (format!("{} {adapter}", main(&producer("clang"))), "-mexec-model=reactor"),
        (main(&(producer("clang") + &producer("rustc"))), "instead of wasm32-wasip2"),
        (format!("{} {adapter}", main("")), "a target without WASI"),
    ] {
        let text = format!(r#"(component (import "wasi:io/poll@0.2.0" (instance (export "f" (func)))) {parts})"#);
        let error = check(&wat::parse_str(text).unwrap(), &[]).unwrap_err().to_string();
        assert!(error.contains(advice), "{parts}: {error}");
    }
}

#[test]
fn unsupported_version_error_names_both_versions() {
    assert_rejected(
        r#"(component (import "forebay:connector/log@0.3.0" (instance (export "write" (func)))))"#,
        expect![
            "imports `forebay:connector/log@0.3.0`: unsupported version 0.3.0, expected 0.1.0. Build it with an SDK for forebay:connector@0.1.0"
        ],
    );
    assert_rejected(
        r#"(component (import "forebay:connector/log@1.0.0" (instance (export "write" (func)))))"#,
        expect![
            "imports `forebay:connector/log@1.0.0`: unsupported version 1.0.0, expected 0.1.0. Build it with an SDK for forebay:connector@0.1.0"
        ],
    );
    assert_rejected(
        r#"(component (import "forebay:connector/log" (instance (export "write" (func)))))"#,
        expect![
            "imports `forebay:connector/log`: unsupported version none, expected 0.1.0. Build it with an SDK for forebay:connector@0.1.0"
        ],
    );
    // A pre-release is compatible only with itself.
    assert_rejected(
        &format!("(component {})", STUB_FLOW.replace("flow@0.1.0", "flow@0.1.0-rc.1")),
        expect![
            "exports `forebay:connector/flow@0.1.0-rc.1`: unsupported version 0.1.0-rc.1, expected 0.1.0. Build it with an SDK for forebay:connector@0.1.0"
        ],
    );
    assert_rejected(
        &format!("(component {})", STUB_FLOW.replace("flow@0.1.0", "flow@0.3.0")),
        expect![
            "exports `forebay:connector/flow@0.3.0`: unsupported version 0.3.0, expected 0.1.0. Build it with an SDK for forebay:connector@0.1.0"
        ],
    );
}

#[test]
fn rejects_mixed_contract_versions() {
    assert_import_rejected(
        "forebay:connector/log@0.2.0",
        "write",
        expect![
            "imports `forebay:connector/log@0.2.0`: unsupported version 0.2.0, expected 0.1.0. Build it with an SDK for forebay:connector@0.1.0"
        ],
    );
}

#[test]
fn accepts_newer_patch_version() {
    let component = wat::parse_str(format!(
        r#"(component (import "forebay:connector/clock@0.1.7" (instance (export "now" (func (result s64))))) {STUB_FLOW})"#
    ));
    check(&component.unwrap(), &[ImportName::Clock]).unwrap();
}

/// A guest can access only what its manifest declares.
#[test]
fn rejects_undeclared_import() {
    let component = wat::parse_str(format!(
        r#"(component (import "forebay:connector/clock@0.1.0" (instance (export "now" (func (result s64))))) {STUB_FLOW})"#
    ));
    let error = check(&component.unwrap(), &[ImportName::Log]).unwrap_err();
    expect![[r#"imports `forebay:connector/clock@0.1.0`, which pack.toml does not declare: add "clock" to `imports`"#]]
        .assert_eq(&error.to_string());
}

#[test]
fn rejects_missing_export() {
    assert_rejected(
        "(component)",
        expect![
            "does not export `forebay:connector/flow@0.1.0`, which is required; it exports nothing. Implement the world `connector` of Forebay's WIT. In Rust: `forebay_sdk::export!(..)`"
        ],
    );
    assert_rejected(
        &format!("(component {})", STUB_FLOW.replace("forebay:connector/flow@", "acme:other/flow@")),
        expect![
            "does not export `forebay:connector/flow@0.1.0`, which is required; it exports `acme:other/flow@0.1.0`. Implement the world `connector` of Forebay's WIT. In Rust: `forebay_sdk::export!(..)`"
        ],
    );
    assert_rejected(
        &format!("(component {})", STUB_FLOW.replace(r#"(export "run" (func $f))"#, "")),
        expect!["exports `forebay:connector/flow@0.1.0` without its function `run`"],
    );
}

#[tokio::test]
async fn rejects_export_with_wrong_type() {
    let engine = TestEngine::start();
    let component = Bytes::from(wat::parse_str(format!("(component {STUB_FLOW})")).unwrap());
    let manifest = Arc::new(example("hostile").manifest);
    let error = engine.host.load(GenerationNumber(1), manifest, component).await.unwrap_err();
    expect!["the component is incompatible with forebay:connector@0.1.0: failed to convert function to given type: type mismatch with parameters: expected 2-tuple, found 0-tuple. Rebuild it against that version"].assert_eq(&error.to_string());
}

#[tokio::test]
async fn rejects_memory_limit_above_host_maximum() {
    let engine = TestEngine::start();
    let PackFile { mut manifest, component, .. } = example("hostile");
    manifest.limits.memory_bytes = 513 * 1024 * 1024;
    let error = engine.host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap_err();
    expect!["pack `hostile` requests 537919488 bytes of memory, but this host allows 536870912: lower `limits.memory_mib`, or raise the host's `memory.guest_max_mib`"].assert_eq(&error.to_string());
}

#[tokio::test]
async fn rejects_example_pack_with_undeclared_import() {
    let engine = TestEngine::start();
    let PackFile { mut manifest, component, .. } = example("github");
    manifest.imports.retain(|import| *import != ImportName::Config);
    let error = engine.host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap_err();
    expect![[
        r#"imports `forebay:connector/config@0.1.0`, which pack.toml does not declare: add "config" to `imports`"#
    ]]
    .assert_eq(&error.to_string());
}
