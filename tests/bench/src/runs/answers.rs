//! The part of `forebay-bench runs` that measures routes which *answer*: their caller waits for the flow's response,
//! instead of getting a `202` at once. It times such requests, and other webhooks while many callers wait.

use std::time::Duration;

use anyhow::ensure;
use forebay_platform::env;
use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use serde_json::json;

use super::Latency;
use super::host::Host;
use crate::report::memory_mib;

/// Lets the previous run finish, so that each request finds an idle host.
const PAUSE: Duration = Duration::from_millis(10);
const WARM_UP_SAMPLES: u32 = 20;
/// Time between two callers. If all came at once, that would only measure the limit on admission.
const CALLER_INTERVAL: Duration = Duration::from_millis(1);

/// The latencies of a host that has nothing else to execute.
#[derive(Debug, Serialize)]
pub(super) struct Idle {
    /// Until the `202` of a route that does not wait for its flow.
    receipt: Latency,
    /// Until the response of a flow that gives it at once.
    answer: Latency,
}

#[derive(Debug, Serialize)]
pub(super) struct Crowded {
    callers: u32,
    /// Callers that got the fallback instead of their flow's response.
    fallbacks: usize,
    alone: Idle,
    crowded: Idle,
    alone_mib: u64,
    crowded_mib: u64,
}

pub(super) async fn measure_idle(host: &Host, samples: u32) -> anyhow::Result<Idle> {
    alternate(host, WARM_UP_SAMPLES).await?;
    alternate(host, samples).await
}

/// Sends the same script to both routes in turn, so that a change in the machine's speed affects them alike.
async fn alternate(host: &Host, samples: u32) -> anyhow::Result<Idle> {
    let mut intake = host.connect_to_intake().await?;
    let (mut receipts, mut answers) = (Vec::new(), Vec::new());
    for _ in 0..samples {
        for (route, status, times) in [("plain", 202, &mut receipts), ("answering", 200, &mut answers)] {
            env::sleep(PAUSE).await;
            let script = json!({"ops": [{"respond": {"body": "hello", "detached": true}}]});
            let start = host.now();
            intake.post(route, &script, status).await?;
            times.push(host.now() - start);
        }
    }
    Ok(Idle { receipt: Latency::of(receipts), answer: Latency::of(answers) })
}

pub(super) async fn measure_crowded(host: &Host, callers: u32, samples: u32) -> anyhow::Result<Crowded> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let alone = measure_idle(host, samples).await?;
    let alone_mib = memory_mib(&host.process, "VmRSS")?;

    let mut calls = Vec::new();
    for index in 0..callers {
        let (mut intake, key) = (host.connect_to_intake().await?, index.to_string());
        calls.push(env::spawn("caller", async move {
            let script = json!({"ops": [{"wait": {"name": "go", "key": key}}, {"respond": {"body": key}}]});
            let response = intake.send("answering", &script).await?;
            ensure!(response.status == 504 || response.body == key, "caller {key} got {response:?}");
            Ok(response.status == 504)
        }));
        env::sleep(CALLER_INTERVAL).await;
    }
    host.wait_until_count("waiting", callers).await?;
    let crowded = alternate(host, samples).await?;
    let crowded_mib = memory_mib(&host.process, "VmRSS")?;

    let mut intake = host.connect_to_intake().await?;
    for index in 0..callers {
        intake.post("go", &json!({"key": index.to_string()}), 202).await?;
    }
    let mut fallbacks = 0;
    for got_fallback in try_join_all(calls).await? {
        fallbacks += usize::from(got_fallback?);
    }
    Ok(Crowded { callers, fallbacks, alone, crowded, alone_mib, crowded_mib })
}

impl Idle {
    pub(super) fn print(&self) {
        println!("  answers  {self}");
        println!("           ratio {:.2} (p50)", self.answer.p50_ms / self.receipt.p50_ms);
    }
}

impl std::fmt::Display for Idle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "202 {}; flow's response {}", self.receipt, self.answer)
    }
}

impl Crowded {
    pub(super) fn print(&self) {
        let Self { callers, fallbacks, alone, crowded, alone_mib, crowded_mib } = self;
        println!("  callers  {callers} waited, and {fallbacks} of them got the fallback");
        println!("           alone:   {alone}; {alone_mib} MiB");
        println!("           crowded: {crowded}; {crowded_mib} MiB");
        let (before, during) = (&alone.receipt, &crowded.receipt);
        let (p50, p99) = (during.p50_ms / before.p50_ms, during.p99_ms / before.p99_ms);
        println!("           ratio of the 202 {p50:.2} (p50), {p99:.2} (p99)");
    }
}
