//! Fuzz targets for the parsers of untrusted input.
//!
//! Each target is an ordinary function that panics if a property is violated. `make fuzz` drives it with libFuzzer.
//! `make test` runs it on its seeds and on random mutations of them, which needs no instrumented build.
//!
//! After fixing a bug that a target has found, add the input to the target's seeds.

pub mod keys;
pub mod manifests;
pub mod pack_files;
pub mod signatures;
pub mod url_mapping;
pub mod urls;

use std::path::Path;

use forebay_core::model::pack::{GenerationNumber, Route};
use forebay_core::model::time::Timestamp;
use forebay_inbound::intake::Sample;
use http::HeaderMap;

const NOW: Timestamp = Timestamp::from_millis(1_800_000_000_000);

/// A set of properties, and the inputs from which the search for a violation starts.
pub struct Target {
    /// Asserts the properties. Returns whether the input is valid, so that tests can tell that both cases occur.
    pub check: fn(&[u8]) -> bool,
    /// Returns the initial corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

impl Target {
    /// Writes the seeds to the directory `FUZZ_CORPUS`, if that variable is set.
    pub fn write_seeds(&self) {
        let Some(corpus) = std::env::var_os("FUZZ_CORPUS") else { return };
        for (index, seed) in (self.seeds)().into_iter().enumerate() {
            std::fs::write(Path::new(&corpus).join(format!("seed-{index}")), seed).expect("failed to write a seed");
        }
    }
}

/// Returns a manifest whose only route has these keys.
fn manifest(route_keys: &str) -> String {
    format!("name = 'p'\nversion = '1'\n[[routes]]\npath = 'r'\n{route_keys}\n")
}

fn route(keys: &str) -> Route {
    forebay_wasm::parse_manifest(&manifest(keys)).unwrap().routes.remove(0)
}

fn sample<'a>(route: &'a Route, headers: HeaderMap, body: &[u8]) -> Sample<'a> {
    Sample {
        tenant: "n".parse().unwrap(),
        pack: "p".parse().unwrap(),
        generation: GenerationNumber(1),
        route,
        query: String::new(),
        headers,
        body: body.to_vec().into(),
        received_at: NOW,
        entropy: [0; 10],
    }
}

/// Splits an input into `N` lines of text and the remaining bytes.
fn split_lines<const N: usize>(input: &[u8]) -> Option<([&str; N], &[u8])> {
    let mut parts = input.splitn(N + 1, |byte| *byte == b'\n');
    let lines: Option<Vec<_>> = parts.by_ref().take(N).map(|line| str::from_utf8(line).ok()).collect();
    Some((lines?.try_into().ok()?, parts.next().unwrap_or_default()))
}
