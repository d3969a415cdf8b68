//! Fuzzes the check of the JSON that the code of a pack returns, and compares it with `serde_json`'s document tree.
//!
//! - It accepts exactly what the tree accepts, and unpaired surrogates.
//! - It allocates no more than the text takes, apart from an error.

use forebay_core::json;
use serde_json::Value;

use crate::Subject;

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

fn check(input: &[u8]) -> bool {
    let mut is_valid = false;
    let allocated = allocation_counter::measure(|| is_valid = json::check(input).is_ok());
    // A buffer for escaped strings doubles as it grows, and replacing a surrogate takes a copy.
    assert!(allocated.bytes_max <= 5 * input.len() as u64 + 256, "{allocated:?}");
    // The tree gives such keys a meaning of its own.
    if !String::from_utf8_lossy(input).contains("$serde_json") {
        assert_eq!(is_valid, serde_json::from_slice::<Value>(&json::well_formed(input)).is_ok());
    }
    is_valid
}

fn seeds() -> Vec<Vec<u8>> {
    let nested = ["[".repeat(127), "]".repeat(127)].concat();
    let wide = format!("[{}0]", r#"{"":0},"#.repeat(100));
    let seeds = [r#"{"a":[1,-2,3.5e30,true,null],"b\n":"\ud83d\ude00 some text \ud83d"}"#, "1e308", &nested, &wide];
    seeds.map(Vec::from).into()
}
