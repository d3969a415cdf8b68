//! Runs the `contact-sync` example between two fake APIs while its host is killed. Its rounds follow without a pause.

mod apis;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::receiver::{Latch, ReceivedRequest, Receiver, Reply};
use forebay_wasm::PackFile;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use self::apis::{Apis, Round};
use crate::support::harness::{DESTINATION_SETTINGS, Harness, edit_config, seed};
use crate::support::{paths, wait};

/// When the host is killed, relative to a request.
#[derive(Debug, Clone, Copy)]
enum Moment {
    BeforeEffect,
    BeforeResponse,
    /// This reaches the steps on records, and the commit in which a run continues as the next one.
    AfterResponse(Duration),
}

struct State {
    apis: Apis,
    requests: usize,
    /// The number of the request at which to kill the host.
    kill: Option<(usize, Moment)>,
}

impl State {
    fn handle(&mut self, request: &ReceivedRequest) -> Reply {
        self.requests += 1;
        match self.kill.filter(|(number, _)| *number == self.requests) {
            Some((_, Moment::BeforeEffect)) => Reply::After(Latch::default(), Box::new(Reply::Hangup)),
            Some((_, Moment::BeforeResponse)) => Reply::After(Latch::default(), Box::new(self.apis.handle(request))),
            _ => self.apis.handle(request),
        }
    }
}

pub(super) struct ContactSync {
    harness: Harness,
    state: Arc<Mutex<State>>,
    rng: StdRng,
    _server: Receiver,
}

impl ContactSync {
    /// Starts a host, or returns `None` if the pack is not built.
    pub(super) async fn start(people: usize, prepare: impl FnOnce(&mut Apis)) -> anyhow::Result<Self> {
        let path = paths::pack("contact-sync");
        let seed = seed();
        println!("FOREBAY_SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut apis = Apis::new(people, StdRng::from_rng(&mut rng));
        prepare(&mut apis);
        let state = Arc::new(Mutex::new(State { apis, requests: 0, kill: None }));
        let shared = state.clone();
        let server = Receiver::start(move |request| shared.lock().handle(&request)).await?;

        let settings = ["crm", "app"].map(|name| destination(name, server.address, DESTINATION_SETTINGS)).concat();
        let mut harness = Harness::prepare(&[], &settings).await?;
        // The harness shortens the deadline of all flows.
        edit_config(&harness, |text| text.replace("deadline_ms = 2_000", ""))?;
        let pack = PackFile::parse(&std::fs::read(path)?)?;
        let manifest = pack.manifest_text.replace("every_seconds = 3600", "every_seconds = 1");
        let path = harness.deployment.path().join("contact-sync.fpk");
        std::fs::write(&path, PackFile::encode(&manifest, &pack.component)?)?;
        harness.deployment.host.packs.push(path);
        harness.restart().await?;
        Ok(Self { harness, state, rng, _server: server })
    }

    fn apis(&self) -> MappedMutexGuard<'_, Apis> {
        MutexGuard::map(self.state.lock(), |state| &mut state.apis)
    }

    /// Waits until `condition` holds. Only a standstill times out.
    async fn until(&self, condition: impl Fn(&State) -> bool) -> anyhow::Result<()> {
        let requests = || self.state.lock().requests;
        loop {
            let before = requests();
            let faults = self.apis().faults.clone();
            ensure!(faults.is_empty(), "{} faults, such as: {}", faults.len(), faults[0]);
            if condition(&self.state.lock()) {
                return Ok(());
            }
            wait::until("another request", async || Ok(requests()), |requests| *requests > before).await?;
        }
    }

    /// Kills and restarts the host after a number of further requests from this range.
    pub(super) async fn kill_after(&mut self, requests: Range<usize>) -> anyhow::Result<()> {
        let moment = match self.rng.random_range(0..4) {
            0 => Moment::BeforeEffect,
            1 => Moment::BeforeResponse,
            _ => Moment::AfterResponse(Duration::from_millis(self.rng.random_range(0..50))),
        };
        let number = {
            let mut state = self.state.lock();
            let number = state.requests + self.rng.random_range(requests);
            state.kill = Some((number, moment));
            number
        };
        self.until(|state| state.requests >= number).await?;
        if let Moment::AfterResponse(delay) = moment {
            env::sleep(delay).await;
        }
        self.harness.kill().await?;
        self.harness.restart().await
    }

    /// Waits until the round with this index has finished.
    pub(super) async fn round(&self, index: usize) -> anyhow::Result<Round> {
        self.until(|state| state.apis.rounds.len() > index).await?;
        Ok(self.apis().rounds[index])
    }

    /// Checks that this round writes nothing, and that there are two records for each pair of contacts and no others.
    pub(super) async fn assert_idle(&self, round: usize) -> anyhow::Result<()> {
        assert_eq!(self.round(round).await?, Round { writes: 0, is_in_sync: true });
        let filter = format!("&tenant={TENANT}&pack=contact-sync");
        let records = self.harness.admin().list_all("/api/v1/records", &filter).await?;
        assert_eq!(records.len(), 2 * self.apis().pairs());
        Ok(())
    }

    /// Returns the runs that have finished.
    pub(super) async fn runs(&self) -> anyhow::Result<Vec<Value>> {
        let admin = self.harness.admin();
        let mut runs = Vec::new();
        for event in admin.events().await? {
            let id = event["run_ids"][0].as_str().with_context(|| event.to_string())?;
            runs.push(admin.get(&format!("/api/v1/executions/{id}")).await?);
        }
        runs.retain(|run| run["finished_at"].is_string());
        Ok(runs)
    }
}

/// In CI, the example passes its fixtures, and `flows::feed` kills hosts that write records.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn contacts_converge_despite_kills_edits_and_a_failed_run() -> anyhow::Result<()> {
        let mut sync = ContactSync::start(330, |apis| apis.fails_next_crm_write = true).await?;
        // The first round ends with a run that has created contacts and not recorded them. The second one finds them.
        for _ in 0..4 {
            sync.kill_after(1..5).await?;
        }
        assert!(sync.round(1).await?.is_in_sync);

        sync.apis().edits_per_request = 8;
        for _ in 0..12 {
            sync.kill_after(1..8).await?;
        }
        sync.apis().edits_per_request = 0;
        let current = sync.apis().rounds.len();
        assert!(sync.round(current + 1).await?.is_in_sync);
        sync.assert_idle(current + 2).await?;
        assert_eq!(sync.runs().await?.iter().filter(|run| run["status"] != "succeeded").count(), 1);
        Ok(())
    }
}
