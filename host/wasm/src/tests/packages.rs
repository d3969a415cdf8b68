//! Tests for encoding and parsing pack files.

use expect_test::{Expect, expect};

use super::*;

const MANIFEST: &str = "name = \"acme\"\nversion = \"1.0.0\"\n[[routes]]\npath = \"acme\"\nverify = \"plain\"\n";

fn assert_rejected(bytes: &[u8], expected: Expect) {
    expected.assert_eq(&PackFile::parse(bytes).unwrap_err().to_string());
}

fn archive(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, *content).unwrap();
    }
    zstd::bulk::compress(&archive.into_inner().unwrap(), 3).unwrap()
}

#[test]
fn rejects_trailing_data() {
    let bytes = PackFile::encode("name = \"a\"\nversion = \"1\"\n", b"component").unwrap();
    for trailer in [&[0; 100][..], b"x", &bytes] {
        let error = PackFile::parse(&[&bytes, trailer].concat()).unwrap_err().to_string();
        assert!(error.contains("truncated or followed by trailing data"), "{error}");
    }
}

#[test]
fn encoding_round_trips_and_is_reproducible() {
    let bytes = PackFile::encode(MANIFEST, b"component").unwrap();
    assert_eq!(PackFile::encode(MANIFEST, b"component").unwrap(), bytes);
    let pack = PackFile::parse(&bytes).unwrap();
    assert_eq!((pack.manifest_text.as_str(), &pack.component[..]), (MANIFEST, &b"component"[..]));
    assert_eq!(pack.manifest.name.as_str(), "acme");
}

#[test]
fn error_identifies_other_file_types() {
    assert_rejected(b"", expect!["not a pack file: it is empty. Create one with `forebay pack build DIR`"]);
    assert_rejected(
        b"PK\x03\x04rest",
        expect!["not a pack file: it is a zip file. Create one with `forebay pack build DIR`"],
    );
    assert_rejected(
        &[0x1f, 0x8b, 8, 0],
        expect!["not a pack file: it is a gzip file. Create one with `forebay pack build DIR`"],
    );
    assert_rejected(
        b"\0asm\x0d\0\x01\0",
        expect!["not a pack file: it is WebAssembly without a manifest. Create one with `forebay pack build DIR`"],
    );
    assert_rejected(
        b"name = \"github\"",
        expect!["not a pack file: it is text. Create one with `forebay pack build DIR`"],
    );
    assert_rejected(
        &[0xff; 16],
        expect!["not a pack file: it has an unknown format. Create one with `forebay pack build DIR`"],
    );
}

#[test]
fn rejects_corrupt_pack() {
    let bytes = PackFile::encode(MANIFEST, &[7; 4096]).unwrap();
    for length in [4, bytes.len() / 2, bytes.len() - 1] {
        assert!(PackFile::parse(&bytes[..length]).is_err(), "{length}");
    }
    let entries = [("pack.toml", MANIFEST.as_bytes()), ("component.wasm", b"c"), ("digests", b"other")];
    assert_rejected(&archive(&entries), expect!["the pack file is corrupt: digest mismatch"]);
    assert_rejected(
        &archive(&entries[..1]),
        expect!["the pack file has no `component.wasm`: build it with `forebay pack build`"],
    );
    assert_rejected(
        &archive(&[entries[0], entries[0]]),
        expect!["pack file entry `pack.toml` is a duplicate or not a regular file"],
    );
    assert_rejected(
        &archive(&[("../pack.toml".trim_start_matches("../"), b"x"), ("extra", b"y")]),
        expect!["pack file contains an unexpected entry `extra`"],
    );
}

#[test]
fn rejects_decompression_bomb() {
    let zeros = vec![0; 100 * 1024 * 1024];
    let bomb = archive(&[("component.wasm", &zeros)]);
    assert!(bomb.len() < 100 * 1024, "{}", bomb.len());
    assert_rejected(
        &bomb,
        expect!["pack file entry `component.wasm` is too large: 104857600 bytes (maximum 67108864)"],
    );
    assert_rejected(
        &archive(&[("pack.toml", &zeros[..1024 * 1024])]),
        expect!["pack file entry `pack.toml` is too large: 1048576 bytes (maximum 262144)"],
    );
    assert_rejected(
        &archive(&[(&"x".repeat(4_000), b"long name")]),
        expect!["pack file contains an unexpected entry `././@LongLink`"],
    );
}

#[tokio::test]
async fn pack_check_errors_suggest_a_fix() {
    let pack_with = |component: &str| PackFile::encode(MANIFEST, &wat::parse_str(component).unwrap()).unwrap();
    let with_import = |name: &str| format!(r#"(component (import "{name}" (instance (export "f" (func)))))"#);
    let complete = pack_with("(component)");
    for (file, problem, fix) in [
        (pack_with("(component)"), "does not export `forebay:connector/flow@0.1.0`", "forebay_sdk::export!"),
        (
            pack_with(&with_import("acme:tools/http@1.0.0")),
            "imports `acme:tools/http@1.0.0`",
            "Available imports: `forebay:connector/log@0.1.0`",
        ),
        (
            pack_with(&with_import("forebay:connector/log@0.3.0")),
            "unsupported version 0.3.0, expected 0.1.0",
            "Build it with an SDK",
        ),
        (pack_with("(module)"), "a core WebAssembly module, not a component", "`forebay pack build`"),
        (pack_with(&with_import("wasi:http/types@0.2.0")), "guests have no WASI", "a target without WASI"),
        (complete[..complete.len() / 2].to_vec(), "the pack file is corrupt", "Copy or rebuild it"),
        (b"PK\x03\x04and so on".to_vec(), "it is a zip file", "`forebay pack build DIR`"),
    ] {
        let text = crate::report::check_pack(&file).await.unwrap_err().to_string();
        assert!(text.contains(problem) && text.contains(fix), "{text}");
    }
}

#[tokio::test]
async fn oversized_file_is_rejected_without_reading() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("large.fpk");
    // A sparse file, which uses no disk space.
    std::fs::File::create(&file).unwrap().set_len(200 * 1024 * 1024).unwrap();
    let error = crate::check_pack_file(&file).await.unwrap_err();
    expect!["pack file is too large: 209715200 bytes (maximum 67371008). Fetch large data with a reader instead of embedding it in the component"].assert_eq(&error.to_string());
}
