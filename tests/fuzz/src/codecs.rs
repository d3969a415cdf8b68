//! Fuzzes the text decoding that the host does for the code of packs. The input is a line with the label of an
//! encoding, and bytes.
//!
//! - Text is at most three times as large as its bytes, which bounds the host's memory.
//! - UTF-8 is decoded as by the standard library, and a loss is both flagged and visible.

use forebay_wasm::decode_text;

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

fn check(input: &[u8]) -> bool {
    let Some(([label], bytes)) = split_lines(input) else { return false };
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

fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 6] = [
        b"utf-8\na\xc3\xa4\xe2\x82",
        b" Latin1 \n\x80\xe4",
        b"sjis\n\x93\xfa\x96\x7b",
        b"utf-16\n\xff\xfea\0\0\xd8",
        b"gb18030\n\x81\x30\x81\x30\xa1",
        b"iso-2022-jp\n\x1b$B$\"\x1b(B",
    ];
    seeds.map(Vec::from).into()
}
