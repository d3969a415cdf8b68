//! The text decoding that the host does for guests. The input is a line with the label of an encoding, and bytes.
//!
//! - Text is at most three times as large as its bytes, which bounds the host's memory.
//! - UTF-8 is decoded as by the standard library, and a loss is both flagged and visible.
//! - JSON with an integer that a double may round is never reported as plain (GST-8).

use std::collections::BTreeMap;

use forebay_wasm::{decode_text, is_plain_json};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

fn check(input: &[u8]) -> bool {
    let Some(([label], bytes)) = split_lines(input) else { return false };
    // Parsing the tree first bounds the depth.
    if let (Ok(text), Ok(_)) = (str::from_utf8(bytes), serde_json::from_slice::<Value>(bytes)) {
        assert!(!is_plain_json(text) || !has_unsafe_integer(serde_json::from_str(text).unwrap()), "{text}");
    }
    let Some(decoded) = decode_text(label, bytes) else { return false };
    assert!(decoded.text.len() <= 3 * bytes.len());
    assert!(!decoded.is_lossy || decoded.text.contains(char::REPLACEMENT_CHARACTER));
    assert_eq!(decode_text(&decoded.encoding, bytes).unwrap().text, decoded.text);
    if decoded.encoding == "utf-8" {
        assert_eq!(decoded.text, String::from_utf8_lossy(bytes));
        assert_eq!(decoded.is_lossy, str::from_utf8(bytes).is_err());
    }
    true
}

fn has_unsafe_integer(value: &RawValue) -> bool {
    let text = value.get();
    if let Ok(elements) = serde_json::from_str::<Vec<&RawValue>>(text) {
        return elements.into_iter().any(has_unsafe_integer);
    }
    if let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(text) {
        return members.into_values().any(has_unsafe_integer);
    }
    let digits = text.trim_start_matches('-');
    let is_safe = digits.parse::<u64>().is_ok_and(|integer| integer <= SAFE_INTEGER_MAX);
    digits.bytes().all(|byte| byte.is_ascii_digit()) && !is_safe
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 7] = [
        b"utf-8\n{\"a\":[9007199254740991,-9007199254740992],\"b\":\"9007199254740993\"}",
        b"utf8\n[900719925474099,\t{\"c\":1e21}, 0.90071992547409930]",
        b" Latin1 \n\x80\xe4",
        b"sjis\n\x93\xfa\x96\x7b",
        b"utf-16\n\xff\xfea\0\0\xd8",
        b"gb18030\n\x81\x30\x81\x30\xa1",
        b"iso-2022-jp\n\x1b$B$\"\x1b(B",
    ];
    seeds.map(Vec::from).into()
}
