//! Assertions for functions that derive an ID, a key or a digest.
//!
//! Such a function still appears to work if it leaves out an input, until two tenants or two events share a result.

use bytes::Bytes;

use crate::model::event::Event;
use crate::model::ids::{EventId, ReceiptId};
use crate::model::pack::GenerationNumber;
use crate::model::time::Timestamp;

/// Asserts that no two of `results` are equal.
#[track_caller]
pub fn assert_distinct<T: PartialEq>(results: &[T]) {
    for (index, result) in results.iter().enumerate() {
        if let Some(earlier) = results[..index].iter().position(|earlier| earlier == result) {
            panic!("the cases {earlier} and {index} have the same result");
        }
    }
}

/// Asserts that each of `changes` gives `input` a result of its own. A failure counts the unchanged input as case 0.
#[track_caller]
pub fn assert_changes_matter<I: Clone, T: PartialEq>(input: &I, derive: impl Fn(&I) -> T, changes: &[fn(&mut I)]) {
    let mut results = vec![derive(input)];
    assert!(derive(input) == results[0], "the same input has two results");
    for change in changes {
        let mut changed = input.clone();
        change(&mut changed);
        results.push(derive(&changed));
    }
    assert_distinct(&results);
}

/// Asserts that the result depends on each of `N` texts, and on where one ends and the next begins. All are valid names.
#[track_caller]
pub fn assert_parts_matter<const N: usize, T: PartialEq>(derive: impl Fn([&str; N]) -> T) {
    let parts = ["aa"; N];
    let original = derive(parts);
    assert!(derive(parts) == original, "the same input has two results");
    for index in 0..N {
        let mut changed = parts;
        changed[index] = "ab";
        assert!(derive(changed) != original, "part {index} does not matter");
        for other in 0..index {
            let mut shifted = parts;
            shifted[other] = "a";
            shifted[index] = "aaa";
            assert!(derive(shifted) != original, "the boundary between the parts {other} and {index} does not matter");
        }
    }
}

/// Returns an empty Event of the tenant `acme` and the pack `github`.
pub fn event() -> Event {
    Event {
        id: EventId::from_bytes([1; 16]),
        receipt_id: ReceiptId::from_bytes([9; 16]),
        tenant: "acme".parse().unwrap(),
        pack: "github".parse().unwrap(),
        generation: GenerationNumber(3),
        route: "github".parse().unwrap(),
        chain_route: None,
        collected: Vec::new(),
        identity: [0; 32],
        source_key: None,
        dedup_key: "d".to_owned(),
        event_type: None,
        payload_digest: [0; 32],
        content_type: String::new(),
        headers: Vec::new(),
        body: Bytes::new(),
        received_at: Timestamp::from_millis(1_700_000_000_000),
        trace: None,
    }
}
