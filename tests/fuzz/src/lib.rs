//! Fuzz targets for the parsers of untrusted input.
//!
//! Each module is a [`Subject`]: an ordinary function that panics if a property is violated. `make test` runs it on its
//! *seeds* (example inputs) and on random mutations of them, which needs no instrumented build.
//! `make campaign NAME=fuzz` drives the [`TARGETS`], which group related subjects, with libFuzzer.
//!
//! Every subject also fails if a small input costs much memory or CPU time. See [`Subject::check`].
//!
//! After fixing a bug that a target has found, add the input to the subject's seeds, without its first byte.
//!
//! Coverage does not guide the fuzzer through most code of dependencies. There is no sanitizer, and inputs have at most
//! 8 KiB.

pub mod accounts;
pub mod callbacks;
pub mod codecs;
pub mod content_codings;
pub mod delays;
pub mod endpoints;
pub mod json;
pub mod keys;
pub mod links;
pub mod manifests;
pub mod pack_files;
pub mod queries;
pub mod redirects;
pub mod response_rules;
pub mod signatures;
pub mod sigv4;
pub mod token_requests;
pub mod token_responses;
pub mod url_mapping;
pub mod urls;

use std::time::Duration;

use forebay_admission::Sample;
use forebay_core::model::pack::{GenerationNumber, Route};
use forebay_core::model::time::Timestamp;
use forebay_features as _;
use http::{HeaderMap, HeaderName, HeaderValue};
use rustix::time::{ClockId, clock_gettime};

const NOW: Timestamp = Timestamp::from_millis(1_800_000_000_000);

/// The memory that a subject may hold at once, unless it declares more.
const MEMORY_MIB_MAX: u64 = 8;
/// The allocations that any input may cause, and those for each of its bytes. Most quadratic loops allocate.
const ALLOCATIONS_MAX: u64 = 100_000;
const ALLOCATIONS_PER_BYTE_MAX: u64 = 100;
/// Catches expensive loops that do not allocate. It is the thread's CPU time, which does not depend on the load of the
/// machine.
const CPU_TIME_MAX: Duration = Duration::from_secs(2);

/// The targets. `FUZZ_TARGETS` in the Makefile lists their names.
pub const TARGETS: [Target; 8] = [
    Target { name: "signatures", subjects: &[signatures::SUBJECT] },
    Target { name: "intake", subjects: &[keys::SUBJECT, accounts::SUBJECT, queries::SUBJECT, callbacks::SUBJECT] },
    Target { name: "packs", subjects: &[manifests::SUBJECT, pack_files::SUBJECT] },
    Target { name: "urls", subjects: &[urls::SUBJECT, url_mapping::SUBJECT, redirects::SUBJECT] },
    Target { name: "responses", subjects: &[delays::SUBJECT, response_rules::SUBJECT] },
    Target { name: "decoding", subjects: &[content_codings::SUBJECT, codecs::SUBJECT, json::SUBJECT] },
    Target {
        name: "oauth",
        subjects: &[token_responses::SUBJECT, endpoints::SUBJECT, links::SUBJECT, token_requests::SUBJECT],
    },
    Target { name: "sigv4", subjects: &[sigv4::SUBJECT] },
];

/// The properties of one parser, and the inputs from which the search for a violation starts.
pub struct Subject {
    properties: fn(&[u8]) -> bool,
    memory_mib_max: u64,
    /// Returns the initial corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

impl Subject {
    const fn new(properties: fn(&[u8]) -> bool, seeds: fn() -> Vec<Vec<u8>>) -> Self {
        Self { properties, memory_mib_max: MEMORY_MIB_MAX, seeds }
    }

    /// For a decoder whose own limit on memory is higher.
    const fn with_memory_mib(self, memory_mib_max: u64) -> Self {
        Self { memory_mib_max, ..self }
    }

    /// Asserts the properties, and the limits on memory, allocations and CPU time, which include the reference
    /// implementation's. Returns whether the input is valid, so that tests can tell that both cases occur.
    pub fn check(&self, input: &[u8]) -> bool {
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let started = cpu_time();
        let mut is_valid = false;
        let allocated = allocation_counter::measure(|| is_valid = (self.properties)(input));
        let elapsed = cpu_time() - started;
        let allocations_max = ALLOCATIONS_MAX + ALLOCATIONS_PER_BYTE_MAX * input.len() as u64;
        assert!(allocated.bytes_max <= self.memory_mib_max << 20, "held {} bytes at once", allocated.bytes_max);
        assert!(allocated.count_total <= allocations_max, "allocated {} times", allocated.count_total);
        assert!(elapsed <= CPU_TIME_MAX, "computed for {elapsed:?}");
        is_valid
    }
}

/// Subjects that are fuzzed together. The first byte of an input selects one of them.
pub struct Target {
    /// The name by which `make campaign NAME=fuzz` knows the target.
    pub name: &'static str,
    subjects: &'static [Subject],
}

impl Target {
    /// Asserts the properties of the subject that `input` selects.
    pub fn check(&self, input: &[u8]) {
        if let Some((selector, input)) = input.split_first() {
            self.subjects[usize::from(*selector) % self.subjects.len()].check(input);
        }
    }

    /// Returns the seeds of all subjects.
    pub fn seeds(&self) -> impl Iterator<Item = Vec<u8>> {
        self.subjects.iter().zip(0_u8..).flat_map(|(subject, selector)| {
            (subject.seeds)().into_iter().map(move |seed| [vec![selector], seed].concat())
        })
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

/// Parses headers that are written as `name:value` and separated by `|`. Invalid ones are left out.
fn parse_headers(text: &str) -> HeaderMap {
    let parse = |header: &str| -> Option<(HeaderName, HeaderValue)> {
        let (name, value) = header.split_once(':')?;
        Some((name.parse().ok()?, value.parse().ok()?))
    };
    text.split('|').filter_map(parse).collect()
}
