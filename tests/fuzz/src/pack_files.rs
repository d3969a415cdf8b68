//! Fuzzes the parser of `.fpk` files, which are compressed archives with a pack's manifest and WebAssembly component.
//!
//! The input is tried as a file, as the archive inside a file, and as the component inside the archive.
//!
//! - Whatever is accepted has the contents that its digests describe.
//! - An accepted file is rejected when it is truncated or extended.
//! - Encoding and parsing preserve any component.

use data_encoding::HEXLOWER;
use forebay_wasm::PackFile;
use ring::digest::{SHA256, digest};

use crate::{Subject, manifest};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds).with_memory_mib(256);

fn check(input: &[u8]) -> bool {
    assert_eq!(PackFile::parse(&encode(input)).unwrap().component, input);
    check_file(input) || check_file(&zstd::bulk::compress(input, 1).unwrap())
}

fn check_file(file: &[u8]) -> bool {
    let Ok(pack) = PackFile::parse(file) else { return false };
    assert_eq!(pack.digest, digest(&SHA256, file).as_ref());
    let archive = zstd::decode_all(file).expect("accepted a corrupt zstd frame");
    for (name, contents) in [("pack.toml", pack.manifest_text.as_bytes()), ("component.wasm", &pack.component)] {
        let line = format!("{}  {name}\n", HEXLOWER.encode(digest(&SHA256, contents).as_ref()));
        assert!(String::from_utf8_lossy(&archive).contains(&line), "accepted an altered `{name}`");
    }
    for damaged in [&file[..file.len() - 1], &[file, &[0]].concat(), &file.repeat(2)] {
        assert!(PackFile::parse(damaged).is_err(), "accepted a file of the wrong length");
    }
    true
}

fn encode(component: &[u8]) -> Vec<u8> {
    PackFile::encode(&manifest("verify = 'plain'"), component).unwrap()
}

fn seeds() -> Vec<Vec<u8>> {
    let file = encode(b"\0asm\x0d\0\x01\0");
    vec![zstd::decode_all(file.as_slice()).unwrap(), file]
}
