//! Acts as the operator of the test pack `chains` in a simulation. It starts families of runs, activates, rolls back
//! and drains *releases* (versions of the pack's code) while they run, and cancels them.
//!
//! The pack's flow continues from successor to successor. Each of these *rounds* makes a write and starts a child.
//!
//! `check::families` judges their requests. Their sizes, failures and ends show in no request, and are checked here.

use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::deployment::TENANT;
use forebay_wasm::PackFile;
use http::{Method, Request};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::database::FamilyRuns;
use super::paths;
use super::script::Simulation;
use crate::client::{Client, Outcome, api};
use crate::history::{Deploy, Entry, Role};
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, within};

/// `limits.children` in the pack's manifest.
const DESCENDANTS_MAX: u32 = 4;
const DEPLOYS_PER_FAMILY: usize = 3;
/// The round in which a dormant family falls asleep.
const DORMANT_ROUND: u64 = 5;

const ROLLBACKS: &str = "rollbacks under a family";
const REPEATED_READS: &str = "drained runs that repeat a read";
const FULL_FAMILIES: &str = "families seen at their limit";
const CANCELLED_BY_ID: &str = "families cancelled by their first ID";
const CANCELLED_BY_KEY: &str = "families cancelled by their start key";
pub(super) const PRUNED_FAMILIES: &str = "families cancelled after retention had pruned them";

pub(super) struct Operator<'a> {
    simulation: &'a Simulation,
    client: Client<'a>,
    rng: StdRng,
    /// The activations since the latest rewind, which can give the numbers of generations to other releases.
    activations: Vec<Generation>,
    releases: u64,
    families: u64,
}

#[derive(Clone, Copy, PartialEq)]
struct Generation {
    number: u64,
    release: u64,
}

pub(super) struct Family {
    number: u64,
    last_round: Option<u64>,
    first_run: String,
    /// The run that the start has returned, which was then the last of the chain.
    latest_run: String,
}

impl<'a> Operator<'a> {
    pub(super) fn new(simulation: &'a Simulation, rng: &mut StdRng) -> Self {
        let driver = &*simulation.driver;
        for name in [ROLLBACKS, REPEATED_READS, FULL_FAMILIES, CANCELLED_BY_ID, CANCELLED_BY_KEY, PRUNED_FAMILIES] {
            driver.count(name, 0);
        }
        // The host has activated the first release when it started.
        driver.history.record(Entry::Deploying(Deploy { release: 0, drains: None }));
        driver.history.record(Entry::Deployed { was_retried: false });
        let client = Client { driver, rng: StdRng::from_rng(rng) };
        let activations = vec![Generation { number: 1, release: 0 }];
        Self { simulation, client, rng: StdRng::from_rng(rng), activations, releases: 0, families: 0 }
    }

    /// Goes through one family after another. After `stop`, it cancels the current one.
    pub(super) async fn run(&mut self, stop: &CancellationToken) -> anyhow::Result<()> {
        let driver = self.client.driver;
        loop {
            tokio::select! {
                biased;
                () = driver.rolled_back() => self.activations.clear(),
                result = self.run_until_rewind(stop) => return result,
            }
        }
    }

    async fn run_until_rewind(&mut self, stop: &CancellationToken) -> anyhow::Result<()> {
        // An earlier rewind may have brought families back.
        for number in 0..self.families {
            let family = self.start(number, None).await?;
            self.cancel(&family).await?;
        }
        while !stop.is_cancelled() {
            let family = self.start_next(None).await?;
            for _ in 0..DEPLOYS_PER_FAMILY {
                if stop.is_cancelled() {
                    break;
                }
                env::sleep(Duration::from_millis(self.rng.random_range(0..400))).await;
                self.activate().await?;
                if self.rng.random() {
                    self.drain().await?;
                }
                self.await_round(&family, self.rounds(&family) + 1).await?;
            }
            self.cancel(&family).await?;
        }
        Ok(())
    }

    /// Starts a family, and waits until its chain has made its last round. Its runs then sleep for weeks.
    pub(super) async fn start_dormant(&mut self) -> anyhow::Result<Family> {
        let family = self.start_next(Some(DORMANT_ROUND)).await?;
        self.await_round(&family, DORMANT_ROUND).await?;
        // The last requests must get through before the receiver fails for days.
        env::sleep(Duration::from_secs(5)).await;
        Ok(family)
    }

    /// Cancels a dormant family, once its finished runs have expired.
    pub(super) async fn cancel_dormant(&mut self, family: &Family) -> anyhow::Result<()> {
        let runs = self.inspect(family).await?;
        ensure!(runs.descendants > 0 && runs.unfinished > runs.descendants, "sleeping runs are gone: {runs:?}");
        self.client.driver.count(PRUNED_FAMILIES, (u64::from(runs.rounds) <= DORMANT_ROUND).into());
        self.cancel(family).await
    }

    async fn start_next(&mut self, last_round: Option<u64>) -> anyhow::Result<Family> {
        self.families += 1;
        self.start(self.families - 1, last_round).await
    }

    /// Starts a family, or finds it by its start key.
    async fn start(&mut self, number: u64, last_round: Option<u64>) -> anyhow::Result<Family> {
        let key = format!("family-{number}");
        let input = (number, 0, last_round, 0);
        let body = json!({"pack": "chains", "flow": "round", "input": input, "idempotency_key": key});
        let request = api(Method::POST, &format!("runs?tenant={TENANT}"), &body)?;
        let run = self.client.call(request, &[200, 202]).await?.response.json()?;
        let latest_run = run["execution_id"].as_str().context("no execution")?.to_owned();
        let first_run = run["id"].as_str().context("no run")?.to_owned();
        Ok(Family { number, last_round, first_run, latest_run })
    }

    /// Activates a new release, or the previous one.
    async fn activate(&mut self) -> anyhow::Result<()> {
        let driver = self.client.driver;
        let (release, request) = if let [.., previous, _] = self.activations[..]
            && self.rng.random_ratio(1, 3)
        {
            driver.count(ROLLBACKS, 1);
            (previous.release, api(Method::POST, "packs/chains/activate", &json!({"generation": previous.number}))?)
        } else {
            self.releases += 1;
            let request = Request::post("/api/v1/packs?activate=true").header("host", "localhost");
            let request = request.header("content-type", "application/octet-stream");
            (self.releases, request.body(pack_file(self.releases)?.into())?)
        };
        driver.history.record(Entry::Deploying(Deploy { release, drains: None }));
        let Outcome { response, was_retried } = self.client.call(request, &[200, 201]).await?;
        driver.history.record(Entry::Deployed { was_retried });
        let body = response.json()?;
        let number = body.get("activation").unwrap_or(&body)["active"].as_u64().context("no active generation")?;
        self.activations.push(Generation { number, release });
        Ok(())
    }

    /// Makes one pass of a drain, from a recent generation to the active one.
    async fn drain(&mut self) -> anyhow::Result<()> {
        let driver = self.client.driver;
        let Some((&to, earlier)) = self.activations.split_last() else { return Ok(()) };
        let recent = Vec::from_iter(earlier.iter().copied().rev().take(2).filter(|from| *from != to));
        let Some(from) = recent.choose(&mut self.rng) else { return Ok(()) };
        driver.history.record(Entry::Deploying(Deploy { release: to.release, drains: Some(from.release) }));
        let request = api(Method::POST, "packs/chains/drain", &json!({"generation": from.number, "to": to.number}))?;
        // An abandoned activation may have made that generation active again.
        let Outcome { response, was_retried } = self.client.call(request, &[200, 409]).await?;
        driver.history.record(Entry::Deployed { was_retried });
        if response.status.is_success() {
            let report = response.json()?;
            ensure!(report["would_repeat"] == 0, "a run that can move was left: {report}");
            driver.count(REPEATED_READS, report["replayed"].as_u64().context("no count")?.try_into()?);
        }
        Ok(())
    }

    /// Cancels a family with one acknowledged request, and waits until all of its runs have ended.
    async fn cancel(&mut self, family: &Family) -> anyhow::Result<()> {
        let Family { number, last_round, first_run, .. } = family;
        let uses_key = self.rng.random();
        let run = if uses_key {
            let Family { first_run: found, latest_run, .. } = self.start(*number, *last_round).await?;
            ensure!(found == *first_run, "the start key of {first_run} has led to {found}");
            latest_run
        } else {
            first_run.clone()
        };
        let path = format!("runs/{run}/cancel?force={}", self.rng.random::<bool>());
        self.client.call(api(Method::POST, &path, &json!({}))?, &[200]).await?;
        let ended = self.watch(family, |runs| runs.unfinished == 0).await;
        ended.with_context(|| format!("waiting for the end of the family of {first_run}"))?;
        self.client.driver.count(if uses_key { CANCELLED_BY_KEY } else { CANCELLED_BY_ID }, 1);
        Ok(())
    }

    /// Returns the number of rounds whose write has arrived.
    fn rounds(&self, family: &Family) -> u64 {
        let records = self.client.driver.history.since(0);
        let latest = records.iter().rev().find_map(|record| match &record.entry {
            Entry::FamilyRequest(sent) if sent.family == family.number && sent.role == Role::Round => Some(sent.round),
            _ => None,
        });
        latest.map_or(0, |round| round + 1)
    }

    async fn await_round(&self, family: &Family, round: u64) -> anyhow::Result<()> {
        let arrived = self.watch(family, |_| self.rounds(family) > round).await;
        arrived.with_context(|| format!("waiting for round {round} of {}", family.first_run))
    }

    /// Keeps inspecting a family until `condition` holds.
    async fn watch(&self, family: &Family, condition: impl Fn(&FamilyRuns) -> bool) -> anyhow::Result<()> {
        let watching = within(RECOVERY_TIMEOUT, async {
            while !condition(&self.inspect(family).await?) {
                env::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        });
        watching.await.flatten()
    }

    /// Counts the runs of a family, and checks what must always hold for them.
    async fn inspect(&self, Family { first_run, .. }: &Family) -> anyhow::Result<FamilyRuns> {
        self.simulation.wait_until_started().await;
        let runs = self.simulation.monitor.with_database(|database| database.family(first_run))?;
        ensure!(runs.rounds > 0, "the chain of {first_run} is gone");
        ensure!(runs.failure.is_none(), "a run in the family of {first_run} has failed: {runs:?}");
        ensure!(runs.descendants <= DESCENDANTS_MAX, "the family of {first_run} is too large: {runs:?}");
        if runs.descendants == DESCENDANTS_MAX {
            self.client.driver.count(FULL_FAMILIES, 1);
        }
        Ok(runs)
    }
}

fn pack_file(release: u64) -> anyhow::Result<Vec<u8>> {
    let [.., chains] = paths::packs();
    let pack = PackFile::parse(&std::fs::read(chains)?)?;
    let manifest = pack.manifest_text.replace(r#"release = "0""#, &format!("release = '{release}'"));
    Ok(PackFile::encode(&manifest, &pack.component)?)
}
