//! Simulates a power loss, which discards unsynced writes, while runs of the `ledger` pack are between their steps. A
//! step must be durable before its request is sent.
//!
//! Each of their requests lists the responses that the run has seen, in order, and each response is unique.
//!
//! The `ledger` pack reports each flow that commits, so that a receiver can tell if one was skipped or repeated.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::disk::{Disk, Operation, Trace};
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use http::{HeaderMap, StatusCode};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{CLIENTS, CUT_TIMEOUT, SAMPLES, random_survival, stored_ids, wait_for_cut};
use crate::support::harness::{DESTINATION_SETTINGS, Harness, seed, signed};

/// `memory.resident_mib` and `inbound.replay_percent` before each cut.
const RESIDENCY: [(u32, u32); 4] = [(160, 0), (0, 0), (160, 50), (160, 0)];
const STAGES: [&str; 5] = ["single", "single", "join", "race", "single"];
const STEPS: usize = 7;
/// All steps but the loser of the race.
const ANSWERS: usize = STEPS - 1;
/// Roughly the number of operations that a run takes.
const RUN_OPERATIONS: u32 = 400;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The requests that have arrived. The response to each was its index.
type Log = watch::Sender<Vec<Request>>;

#[derive(Debug, PartialEq)]
struct Request {
    key: String,
    body: Value,
}

impl Request {
    fn step(&self) -> Option<u64> {
        self.body["cause"]["step"].as_u64()
    }

    fn is_of(&self, stream: &str, seq: u64) -> bool {
        self.body["stream"] == stream && self.body["seq"] == seq
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_are_durable_before_they_are_sent() -> anyhow::Result<()> {
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    run_round(&mut rng).await
}

async fn run_round(rng: &mut StdRng) -> anyhow::Result<()> {
    let log = Log::default();
    let receiver = start_receiver(log.clone()).await?;
    let settings = format!("{DESTINATION_SETTINGS}\nidempotency_key_hours = 24");
    let destinations = ["api", "ordered"].map(|name| destination(name, receiver.address, &settings));
    let mut harness = Harness::prepare(&["ledger"], &destinations.concat()).await?;
    let (intake, stop) = (harness.deployment.host.intake, AtomicBool::new(false));
    let streams: Vec<_> = (0..CLIENTS).map(|client| format!("client-{client}")).collect();
    let clients = try_join_all(streams.iter().map(|stream| submit_until(&stop, intake, stream, &log)));
    let cuts = async {
        let checked = cut_power(&mut harness, &log, rng).await?;
        stop.store(true, Ordering::Relaxed);
        Ok(checked)
    };
    let (runs, checked) = tokio::try_join!(clients, cuts)?;
    assert!(checked > 0, "the traces contain no step");

    let log = log.borrow();
    for (stream, runs) in streams.iter().zip(&runs) {
        (0..*runs).try_for_each(|seq| check_run(&log, stream, seq))?;
    }
    println!("{} runs, {} requests, {checked} databases checked", runs.iter().sum::<u64>(), log.len());
    Ok(())
}

async fn start_receiver(log: Log) -> anyhow::Result<Receiver> {
    Receiver::start(move |request| {
        let key = request.headers.get("idempotency-key").map_or(request.id, |key| key.to_str().unwrap().to_owned());
        let mut index = 0;
        log.send_modify(|log| {
            index = log.len();
            log.push(Request { key, body: serde_json::from_slice(&request.body).unwrap() });
        });
        Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: index.to_string().into() }
    })
    .await
}

/// Starts one run after another, each when the previous one has ended and sent all its steps. Returns their number.
async fn submit_until(stop: &AtomicBool, intake: SocketAddr, stream: &str, log: &Log) -> anyhow::Result<u64> {
    let mut seq = 0;
    while !stop.load(Ordering::Relaxed) {
        let body = json!({"stream": stream, "seq": seq, "stages": STAGES});
        let webhook = signed(format!("{stream}-{seq}"), "push", body.to_string());
        let request = webhook.request("localhost", &format!("/in/{TENANT}/ledger"))?;
        let post = async || Connection::open(intake).await?.send(request.clone()).await;
        let has_ended = |log: &Vec<Request>| {
            let has = |step| log.iter().rev().any(|request| request.is_of(stream, seq) && request.step() == step);
            has(None) && (0..STEPS as u64).map(Some).all(has)
        };
        let run = async {
            while !post().await.is_ok_and(|response| response.status == StatusCode::ACCEPTED) {
                env::sleep(RETRY_DELAY).await;
            }
            log.subscribe().wait_for(has_ended).await.map(drop)
        };
        timeout(CUT_TIMEOUT, run).await.with_context(|| format!("{stream}/{seq} did not end"))??;
        seq += 1;
    }
    Ok(seq)
}

/// Cuts the power once with each setting, and restarts the host. Returns the number of earlier cuts that were checked.
async fn cut_power(harness: &mut Harness, log: &Log, rng: &mut StdRng) -> anyhow::Result<usize> {
    let (data, config) = (harness.deployment.host.data.clone(), harness.deployment.host.config.clone());
    let settings = std::fs::read_to_string(&config)?;
    let disk = Disk::new(&data)?;
    harness.deployment.host.env.extend(disk.env());
    let mut checked = 0;
    for (mib, percent) in RESIDENCY {
        let settings = settings.replace("[inbound]\n", &format!("[inbound]\nreplay_percent = {percent}\n"));
        std::fs::write(&config, format!("{settings}[memory]\nresident_mib = {mib}\n"))?;
        disk.record()?;
        harness.restart().await?;
        let start = log.borrow().len();
        let has_steps = |log: &Vec<Request>| log[start..].iter().filter_map(Request::step).count() >= STEPS;
        timeout(CUT_TIMEOUT, log.subscribe().wait_for(has_steps)).await.context("the runs did not resume")??;
        disk.schedule_cut(rng.random_range(0..RUN_OPERATIONS), None)?;
        let host = harness.take_host()?;
        let trace = wait_for_cut(harness, host, &disk).await?;
        checked += check_earlier_cuts(&trace, &data, rng).await?;
        disk.discard_unsynced(&trace, random_survival(rng))?;
    }
    harness.restart().await?;
    Ok(checked)
}

/// Checks that a cut at the very instant at which a step is sent leaves its row. Returns the number of samples.
async fn check_earlier_cuts(trace: &Trace, data: &Path, rng: &mut StdRng) -> anyhow::Result<usize> {
    let steps = trace.operations.iter().enumerate().filter_map(|(index, (_, operation))| {
        let Operation::Request(request) = operation else { return None };
        Some((index, str::from_utf8(request).ok()?.lines().find_map(|line| line.strip_prefix("idempotency-key: "))?))
    });
    let samples = steps.sample(rng, SAMPLES);
    for (cut, key) in &samples {
        let message = &key[key.find("msg_").context("the key names no message")?..];
        let stored = stored_ids(trace, data, *cut, || false).await?;
        assert!(stored.contains(message), "{message} was sent at operation {cut}, before it was durable");
    }
    Ok(samples.len())
}

/// Checks that all requests of a run agree with the journal that it reported at its end.
fn check_run(log: &[Request], stream: &str, seq: u64) -> anyhow::Result<()> {
    let answers = |request: &Request| serde_json::from_value::<Vec<(u64, usize)>>(request.body["answers"].clone());
    let requests: Vec<_> = log.iter().filter(|request| request.is_of(stream, seq)).collect();
    let report = requests.iter().find(|request| request.step().is_none()).context("no report")?;
    assert_eq!(report.body["count"], seq + 1, "a run was skipped or repeated: {report:?}");
    let journal = answers(report)?;
    assert_eq!(journal.len(), ANSWERS, "{report:?}");
    for &(step, answer) in &journal {
        assert!(log[answer].is_of(stream, seq) && log[answer].step() == Some(step), "wrong answer: {report:?}");
    }
    let (mut first, mut recorded) = (BTreeMap::new(), 0);
    for request in &requests {
        assert_eq!(*first.entry(request.step()).or_insert(request), request, "repeated with another key or body");
        let seen = answers(request)?;
        assert!(journal.starts_with(&seen), "{request:?} does not derive from {journal:?}");
        let is_recorded = journal[..recorded].iter().any(|(step, _)| Some(*step) == request.step());
        assert!(!is_recorded, "{request:?} was sent again after it had been recorded");
        recorded = recorded.max(seen.len());
    }
    Ok(())
}
