//! Checks what the benchmark's flows cost in the guest: their fuel, and the pages of memory that they write.
//!
//! Both are counts, so they do not depend on the machine or its load. The responses are those of
//! `tests/bench/peers/api.js`.

use std::fmt::Write as _;
use std::fs;

use serde_json::{Value, json};

use super::steps::TestFlow;
use super::*;

/// A change that raises one of these has to say why in its commit.
#[rustfmt::skip]
const BUDGETS: [(Cost, &str, Response, u64); 7] = [
    (Cost::StepFuel,     "steps",            Response::Small,      34_000),
    (Cost::StepFuel,     "ts-steps",         Response::Small,     222_000),
    (Cost::StepFuel,     "ts-steps-fetch",   Response::Small,     251_000),
    (Cost::StepFuel,     "ts-steps",         Response::List,    3_600_000),
    (Cost::RunFuel,      "ts-steps-clients", Response::Small,   6_450_000),
    (Cost::RunFuel,      "ts-steps-clients", Response::Events, 10_800_000),
    (Cost::WrittenPages, "ts-steps-clients", Response::Small,          48),
];
/// How far a figure may be from its budget. A gain must be recorded too, or it could be lost again unnoticed.
const MARGIN_PERCENT: u64 = 5;
/// The fuel of a Rust pack also depends on the compiler that happens to be installed.
const RUST_MARGIN_PERCENT: u64 = 20;

const STEPS: u32 = 20;
const PUSH: &str = include_str!("../../../../tests/data/cases/github/push.json");
const EVENTS: [&str; 3] = [
    include_str!("../../../../tests/data/cases/github/pull_request.json"),
    include_str!("../../../../tests/data/cases/github/workflow_run.json"),
    include_str!("../../../../tests/data/cases/github/issues.json"),
];
const TOKEN: &str = "0123456789abcdef-flow-1-1";

#[derive(Debug, Clone, Copy)]
enum Cost {
    /// The mean fuel from one response to the next request.
    StepFuel,
    /// The fuel of a whole run.
    RunFuel,
    /// The pages of 4 KiB that a whole run writes, each of which the host has to copy or reset.
    WrittenPages,
}

#[derive(Debug, Clone, Copy)]
enum Response {
    /// An object of 1 KB.
    Small,
    /// 500 small records, as in the row `pages`.
    List,
    /// 49 KB of GitHub's objects.
    Events,
}

impl Response {
    fn body(self) -> Bytes {
        let text = match self {
            Self::Small => {
                let push: Value = serde_json::from_str(PUSH).unwrap();
                let creator: serde_json::Map<_, _> =
                    push["sender"].as_object().unwrap().clone().into_iter().take(12).collect();
                let fields = json!({ "token": TOKEN, "state": "success", "context": "ci/build", "creator": creator });
                let mut text = fields.to_string();
                text.pop();
                text.push_str(r#","description":""#);
                format!(r#"{text:.<1022}"}}"#)
            }
            Self::List => {
                let item = |id: u32| {
                    let name = format!("check-{id}");
                    json!({ "id": id, "name": name, "state": "success", "labels": ["ci"], "token": "" })
                };
                json!({ "items": Vec::from_iter((0..500).map(item)) }).to_string()
            }
            Self::Events => format!(r#"{{"events":[{}],"token":"{TOKEN}"}}"#, EVENTS.join(",")),
        };
        text.into()
    }
}

/// Returns a flow for a push. If it `lingers`, the pack `ts-steps-clients` sleeps instead of ending.
fn push_flow(generation: &LoadedGeneration, lingers: bool) -> TestFlow<'_> {
    let fields = format!(r#"{{"id":"flow-1","key":"key-1","steps":{STEPS},"lingers":{lingers},"#);
    let mut flow = TestFlow::new(generation, event("steps", &[], PUSH.replacen('{', &fields, 1)));
    let headers =
        [("content-type", "application/json"), ("content-length", "1024"), ("date", "Tue, 14 Nov 2023 22:13:20 GMT")];
    flow.response_headers = event("steps", &headers, "").headers;
    flow
}

async fn measure(generation: &LoadedGeneration, cost: Cost, body: Bytes) -> u64 {
    let mut flow = push_flow(generation, matches!(cost, Cost::WrittenPages));
    let mut run = flow.start().await;
    let first_segment = run.fuel;
    // The response to the last of `STEPS` is not followed by a request, and the clients make two steps.
    let responses = if matches!(cost, Cost::StepFuel) { STEPS - 1 } else { 2 };
    for number in 0..responses {
        flow.complete(&mut run, number, body.clone()).await.unwrap();
    }
    assert_eq!(run.outcome().is_some(), matches!(cost, Cost::RunFuel));
    match cost {
        Cost::StepFuel => (run.fuel - first_segment) / u64::from(responses),
        Cost::RunFuel => run.fuel,
        Cost::WrittenPages => written_pages(),
    }
}

/// Counts the private pages of this process's instances. A linear memory is a mapping of wasmtime's image, directly
/// followed by a mapping of zeros, and then by a guard.
fn written_pages() -> u64 {
    let mut is_linear_memory = false;
    let mut kib = 0;
    for line in fs::read_to_string("/proc/self/smaps").unwrap().lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["Anonymous:" | "Swap:", size, "kB"] if is_linear_memory => kib += size.parse::<u64>().unwrap(),
            [addresses, access, ..] if !addresses.ends_with(':') => {
                is_linear_memory = access == "rw-p" && (is_linear_memory || line.contains("wasm-memory-image"));
            }
            _ => {}
        }
    }
    kib / 4
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "needs node"]
    async fn guests_stay_within_their_budgets() {
        // With so small a budget, a slot keeps no page of an earlier instance.
        let engine = TestEngine::with_options(GuestOptions { budget_bytes: 1, ..options(cache()) });
        let mut report = String::new();
        let mut is_within_budgets = true;
        for (cost, pack, response, budget) in BUDGETS {
            let generation = engine.load(pack, |_| ()).await;
            let actual = measure(&generation, cost, response.body()).await;
            let margin = if pack.starts_with("ts-") { MARGIN_PERCENT } else { RUST_MARGIN_PERCENT };
            is_within_budgets &= actual.abs_diff(budget) * 100 <= budget * margin;
            writeln!(report, "{cost:?} of {pack} with {response:?}: {actual}, budget {budget} ± {margin}%").unwrap();
        }
        println!("{report}");
        assert!(is_within_budgets, "{report}If a figure has fallen, or its cost is justified, put it into `BUDGETS`.");
    }
}
