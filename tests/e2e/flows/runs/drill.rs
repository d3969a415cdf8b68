//! Deploys the `ts-drill` pack 30 times, with drains and kills, while its runs loop, sleep and wait for approvals. No
//! effect may be repeated, and no run left behind.
//!
//! The setting `release` of each generation is its number. One deploy is a rollback, and one updates `stripe`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use forebay_testkit::receiver::{ReceivedRequest, Reply};
use forebay_wasm::PackFile;
use http::{HeaderMap, StatusCode};
use serde_json::json;

use super::{Host, id};
use crate::flows::TestEnv;
use crate::support::{paths, wait};

const DEPLOYS: usize = 30;
const ROLLBACK: usize = 9;
const STRIPE_UPDATE: usize = 17;
const DEPLOYS_PER_KILL: usize = 6;
/// Number of deploys for which a sleeper or an approval waits. Without drains, as many generations would have work.
const WAIT_DEPLOYS: usize = 6;
const BUSY_GENERATIONS_MAX: usize = 3;
const CHAINS: [&str; 3] = ["chain-a", "chain-b", "chain-c"];

struct Drill {
    host: Host,
    /// The ID of each run that the drill has started, by name.
    runs: BTreeMap<String, String>,
    active: u64,
    newest: u64,
}

impl Drill {
    async fn start() -> anyhow::Result<Self> {
        let mut env = TestEnv::prepare("", "").await?;
        env.harness.deployment.host.packs = vec![paths::pack("ts-drill")];
        let body = r#"{"id": "re_1", "object": "refund"}"#.into();
        env.answer("/api", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body });
        Ok(Self { host: Host::launch(env, "ts-drill").await?, runs: BTreeMap::new(), active: 1, newest: 1 })
    }

    async fn begin(&mut self, flow: &str, name: &str) -> anyhow::Result<String> {
        let request = json!({"pack": "ts-drill", "flow": flow, "input": {"name": name}});
        let run = id(&self.host.api("runs?tenant=demo", request).await?.json()?["id"])?;
        self.runs.insert(name.to_owned(), run.clone());
        Ok(run)
    }

    /// Ends the waits of the sleeper and the approval that began before this deploy.
    async fn finish(&self, deploy: usize) -> anyhow::Result<()> {
        for name in [format!("sleeper-{deploy}"), format!("approval-{deploy}")] {
            self.host.env.forebay(&format!("run signal ts-drill go {name} --tenant demo")).await?;
            self.host.ended(&self.runs[&name], "succeeded").await?;
        }
        Ok(())
    }

    async fn deploy(&mut self, pack: &PackFile) -> anyhow::Result<()> {
        self.newest += 1;
        self.active = self.newest;
        let manifest = pack.manifest_text.replace(r#"release = "1""#, &format!("release = '{}'", self.active));
        let path = self.host.env.harness.deployment.path().join("next.fpk");
        std::fs::write(&path, PackFile::encode(&manifest, &pack.component)?)?;
        self.host.env.forebay(&format!("pack install {} --activate", path.display())).await.map(drop)
    }

    async fn roll_back(&mut self) -> anyhow::Result<()> {
        self.active -= 1;
        self.host.env.forebay("pack activate ts-drill@previous").await.map(drop)
    }

    /// Begins an approval, and kills the host while its refund is in flight.
    async fn crash_during_refund(&mut self, name: &str) -> anyhow::Result<String> {
        let sent = self.host.env.count("/v1/refunds").0;
        let latch = self.host.env.hold("/api/v1/refunds");
        let run = self.begin("approval", name).await?;
        let env = &mut self.host.env;
        env.await_requests("/api/v1/refunds", sent + 1).await?;
        env.harness.kill().await?;
        env.overrides.lock().pop();
        latch.open();
        env.harness.restart().await?;
        Ok(run)
    }

    /// Checks that each chain gets the active code without a drain, after at most one more round.
    async fn check_chains(&self) -> anyhow::Result<()> {
        let before = self.effects()?;
        for name in CHAINS {
            let round = before.get(name).map_or(0, Vec::len) + 1;
            let path = async || Ok(self.effects()?.get(name).and_then(|sent| Some(sent.get(round)?.path.clone())));
            let path = wait::until("the chain goes on", path, Option::is_some).await?;
            assert_eq!(path, Some(format!("/api/{name}/{}/round", self.active)));
        }
        Ok(())
    }

    /// Returns the generations that have work, newest first.
    async fn busy_generations(&self) -> anyhow::Result<Vec<u64>> {
        let packs = self.host.env.harness.admin().get("/api/v1/packs").await?;
        let items = packs["items"].as_array().context("no generations")?;
        let busy = items.iter().filter(|item| item["unfinished_runs"] != 0 || item["pending_timers"] != 0);
        busy.map(|item| item["generation"].as_u64().context("no number")).collect()
    }

    /// Drains a generation that was rolled back, and all but the latest few. No drain may need an option.
    async fn drain(&self) -> anyhow::Result<()> {
        for (index, generation) in self.busy_generations().await?.into_iter().enumerate() {
            if generation > self.active || index >= BUSY_GENERATIONS_MAX {
                self.host.env.forebay(&format!("pack drain ts-drill@{generation} --to {}", self.active)).await?;
            }
        }
        Ok(())
    }

    /// Returns the effects of each run or chain. Asserts that each request is its next effect, or resends its latest.
    fn effects(&self) -> anyhow::Result<BTreeMap<String, Vec<ReceivedRequest>>> {
        let mut effects = BTreeMap::<_, Vec<ReceivedRequest>>::new();
        for request in self.host.env.requests.lock().iter() {
            let (_, effect) = str::from_utf8(&request.body)?.rsplit_once('=').context("no effect")?;
            let (name, number) = effect.split_once('.').context("no number")?;
            let number: usize = number.parse()?;
            let earlier = effects.entry(name.to_owned()).or_default();
            if number == earlier.len() {
                earlier.push(request.clone());
                continue;
            }
            assert_eq!(number + 1, earlier.len(), "{effect} is out of order");
            // The host sets the first key, and `stripe` the second.
            for key in ["x-key", "idempotency-key"] {
                assert_eq!(request.headers.get(key), earlier[number].headers.get(key), "{effect} has happened twice");
            }
        }
        Ok(effects)
    }

    fn check_effects(&self) -> anyhow::Result<()> {
        let effects = self.effects()?;
        let keys = BTreeSet::from_iter(effects.values().flatten().map(|request| &request.headers["x-key"]));
        assert_eq!(keys.len(), effects.values().flatten().count(), "two effects share a key");
        let (requests, keys) = self.host.env.count("/");
        assert!(requests - keys >= DEPLOYS / DEPLOYS_PER_KILL, "a kill has interrupted no request");
        for deploy in 0..DEPLOYS {
            assert_eq!(effects[&format!("sleeper-{deploy}")].len(), 3);
            assert_eq!(effects[&format!("approval-{deploy}")].len(), 2);
        }
        // This run has made its refund with the old client, and was drained to the new one while it waited.
        for (request, version) in effects[&format!("approval-{STRIPE_UPDATE}")].iter().zip(["23.0.0", "23.0.1"]) {
            let client = request.headers["user-agent"].to_str()?;
            assert!(client.contains(&format!("NodeBindings/{version}")), "{client}");
        }
        Ok(())
    }
}

/// `deploys` has a test for each of the rules that this combines.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn thirty_deploys_repeat_no_effect_and_leave_no_run_behind() -> anyhow::Result<()> {
        let old = PackFile::parse(&std::fs::read(paths::pack("ts-drill"))?)?;
        let new = PackFile::parse(&std::fs::read(paths::pack("ts-drill-next"))?)?;
        let mut drill = Drill::start().await?;
        for name in CHAINS {
            drill.begin("chain", name).await?;
        }
        for deploy in 0..DEPLOYS {
            drill.begin("sleeper", &format!("sleeper-{deploy}")).await?;
            let approval = format!("approval-{deploy}");
            let run = if deploy % DEPLOYS_PER_KILL == 0 {
                drill.crash_during_refund(&approval).await?
            } else {
                drill.begin("approval", &approval).await?
            };
            drill.host.waiting(&run, "wait").await?;
            match deploy {
                ROLLBACK => drill.roll_back().await?,
                STRIPE_UPDATE.. => drill.deploy(&new).await?,
                _ => drill.deploy(&old).await?,
            }
            if [ROLLBACK, STRIPE_UPDATE].contains(&deploy) {
                drill.host.env.crash().await?;
            }
            drill.check_chains().await?;
            drill.drain().await?;
            let busy = drill.busy_generations().await?;
            assert!(busy.len() <= BUSY_GENERATIONS_MAX, "{busy:?} have work after deploy {deploy}");
            if let Some(earlier) = deploy.checked_sub(WAIT_DEPLOYS) {
                drill.finish(earlier).await?;
            }
        }
        for deploy in DEPLOYS - WAIT_DEPLOYS..DEPLOYS {
            drill.finish(deploy).await?;
        }
        assert_eq!(drill.busy_generations().await?, [drill.newest]);
        assert_eq!(drill.host.unfinished().await?, CHAINS.len() as u64);
        drill.check_effects()
    }
}
