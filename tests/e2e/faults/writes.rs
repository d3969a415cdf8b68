//! Plain `POST`s to an API that ignores idempotency keys, from hosts with default settings that are killed or stopped,
//! or that get an error after the effect. No write may take effect twice, and as few as possible may be held.
//!
//! The simulation has further faults that last for an hour.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use forebay_platform::env::{self, Env};
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED, TENANT};
use forebay_testkit::process::HostProcess;
use forebay_testkit::receiver::{Latch, ReceivedRequest, Receiver, Reply};
use forebay_testkit::{apply, http, only_postgres};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::admin::AdminClient;
use crate::support::{harness, wait};

const WRITES: usize = 10;
/// The line that declares the API safe.
const SAFE: &str = "idempotent = true";

/// An API that carries out every `POST` that arrives.
struct Api {
    receiver: Receiver,
    state: Arc<Mutex<State>>,
}

struct State {
    /// How often each write has taken effect, by its body.
    effects: BTreeMap<String, usize>,
    /// The reply to the first request of a write.
    first: Reply,
    /// The reply to its further requests.
    further: Reply,
}

impl State {
    fn receive(&mut self, request: &ReceivedRequest) -> Reply {
        if request.method != "POST" {
            return Reply::OK;
        }
        let count = self.effects.entry(String::from_utf8_lossy(&request.body).into_owned()).or_default();
        *count += 1;
        if *count == 1 { self.first.clone() } else { self.further.clone() }
    }
}

impl Api {
    async fn start(first: Reply, further: Reply) -> anyhow::Result<Self> {
        let state = Arc::new(Mutex::new(State { effects: BTreeMap::new(), first, further }));
        let shared = Arc::clone(&state);
        Ok(Self { receiver: Receiver::start(move |request| shared.lock().receive(&request)).await?, state })
    }

    /// Holds back the responses to new writes until the returned latch is opened.
    fn hang(&self) -> Latch {
        let latch = Latch::default();
        self.state.lock().first = Reply::After(latch.clone(), Box::new(Reply::OK));
        latch
    }

    fn effects(&self) -> Vec<usize> {
        self.state.lock().effects.values().copied().collect()
    }

    async fn await_writes(&self, count: usize) -> anyhow::Result<()> {
        let description = format!("{count} writes have arrived");
        wait::until(&description, async || Ok(self.effects()), |effects| effects.len() >= count).await.map(drop)
    }
}

/// A host whose only settings are the API's URL, and `extra` after it.
struct Host {
    deployment: Deployment,
    admin: AdminClient,
}

impl Host {
    fn prepare(api: &Api, extra: &str) -> anyhow::Result<Self> {
        let settings =
            format!("{LOOPBACK_ALLOWED}[destinations.api]\nurl = 'http://{}'\n{extra}\n", api.receiver.address);
        let deployment = harness::deployment(&["scripted"], &settings)?;
        Ok(Self { admin: AdminClient { address: deployment.host.admin }, deployment })
    }

    async fn start(&self) -> anyhow::Result<HostProcess> {
        self.deployment.host.start(&Env::system()).await
    }

    /// Sends a webhook whose run makes the request `call`, and fails if that does.
    async fn deliver(&self, key: usize, call: Value) -> anyhow::Result<()> {
        let script = json!({"key": key.to_string(), "ops": [{"try": {"ops": [{"call": call}]}}]});
        let response = http::post(self.deployment.host.intake, &format!("/in/{TENANT}/ordered"), &script).await?;
        ensure!(response.status == 202, "the webhook was not accepted: {response:?}");
        Ok(())
    }

    async fn write(&self, numbers: impl IntoIterator<Item = usize>) -> anyhow::Result<()> {
        for number in numbers {
            self.deliver(number, json!({"method": "POST", "path": "/emails", "body": number.to_string()})).await?;
        }
        Ok(())
    }

    async fn held(&self) -> anyhow::Result<Vec<Value>> {
        self.admin.list_all("/api/v1/messages", "&kind=request&state=uncertain").await
    }

    /// Waits until exactly `succeeded` runs have succeeded, and `held` writes are held.
    async fn await_outcomes(&self, succeeded: usize, held: usize) -> anyhow::Result<()> {
        let count = async || {
            let runs = self.admin.list_all("/api/v1/runs", "&status=succeeded").await?;
            Ok((runs.len(), self.held().await?.len()))
        };
        let description = format!("{succeeded} runs have succeeded, and {held} writes are held");
        wait::until(&description, count, |counts| *counts == (succeeded, held)).await.map(drop)
    }

    /// Sends SIGTERM, and waits until the host has reacted.
    async fn begin_stop(&self, process: &HostProcess) -> anyhow::Result<()> {
        process.signal(Signal::TERM)?;
        let log = async || Ok(self.deployment.host.log_tail());
        wait::until("the host is stopping", log, |log| log.contains("shutting down")).await.map(drop)
    }

    async fn is_ready(&self) -> anyhow::Result<bool> {
        Ok(http::get(self.admin.address, "/readyz").await?.status == 200)
    }

    async fn await_clean_exit(&self, process: HostProcess) -> anyhow::Result<()> {
        let status = process.wait().await?;
        ensure!(status.success(), "{status}: {}", self.deployment.host.log_tail());
        Ok(())
    }
}

/// Prepares one host on SQLite, or `count` on a server.
fn prepare_hosts(api: &Api, count: usize) -> anyhow::Result<Vec<Host>> {
    if Backend::current() == Backend::Sqlite {
        return Ok(vec![Host::prepare(api, "")?]);
    }
    let shared = format!("[database]\nurl = '{}'\n[store]\nshards = {count}", Backend::current().create_database());
    (0..count).map(|_| Host::prepare(api, &shared)).collect()
}

fn error(status: u16) -> anyhow::Result<Reply> {
    Ok(Reply::Status(status.try_into()?))
}

/// Kills a host with [`WRITES`] in flight, between two writes that meet no fault.
async fn kill_during_calls(declaration: &str) -> anyhow::Result<(Api, Host, HostProcess)> {
    let api = Api::start(Reply::OK, Reply::OK).await?;
    let host = Host::prepare(&api, declaration)?;
    let process = host.start().await?;
    host.write([0]).await?;
    host.await_outcomes(1, 0).await?;
    let latch = api.hang();
    host.write(1..=WRITES).await?;
    api.await_writes(WRITES + 1).await?;
    process.kill().await?;
    latch.open();
    let process = host.start().await?;
    host.write([WRITES + 1]).await?;
    Ok((api, host, process))
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_holds_only_the_writes_in_flight() -> anyhow::Result<()> {
    let (api, host, _process) = kill_during_calls("").await?;
    host.await_outcomes(2, WRITES).await?;
    assert_eq!(api.effects(), [1; WRITES + 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn error_after_the_effect_holds_the_write() -> anyhow::Result<()> {
    // The last API fails every request. The others would accept a repetition.
    for (first, further) in [(500, 200), (502, 200), (500, 500)] {
        let latch = Latch::default();
        let api = Api::start(Reply::After(latch.clone(), Box::new(error(first)?)), error(further)?).await?;
        let host = Host::prepare(&api, "")?;
        let _process = host.start().await?;
        host.write(0..WRITES).await?;
        api.await_writes(WRITES).await?;
        latch.open();
        host.await_outcomes(0, WRITES).await?;
        let ids = Vec::from_iter(host.held().await?.into_iter().map(|mut held| held["id"].take()));
        let resolved = host.admin.post("/api/v1/messages/resolve", json!({"ids": ids, "as": "published"})).await?;
        assert_eq!(resolved.status, 200, "{resolved:?}");
        let has_ended = |runs: &Vec<Value>| runs.iter().all(|run| run["finished_at"].is_string());
        wait::until("the runs end", async || host.admin.list_all("/api/v1/runs", "").await, has_ended).await?;
        assert_eq!(api.effects(), [1; WRITES], "{first}, then {further}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn same_faults_hold_nothing_at_an_api_that_is_declared_safe() -> anyhow::Result<()> {
    let (api, host, _process) = kill_during_calls(SAFE).await?;
    host.await_outcomes(WRITES + 2, 0).await?;
    for (round, status) in [(2, 500), (3, 502)] {
        api.state.lock().first = error(status)?;
        host.write((round - 1) * WRITES + 2..round * WRITES + 2).await?;
        host.await_outcomes(round * WRITES + 2, 0).await?;
    }
    Ok(())
}

/// A stopping host starts no write that is not safe to repeat. Before its shutdown timeout begins, it waits up to 15
/// minutes for those in flight, and meanwhile accepts webhooks and does all other work. It stays ready unless another
/// host takes its shards.
#[tokio::test(flavor = "multi_thread")]
async fn only_host_keeps_working_until_its_writes_have_ended() -> anyhow::Result<()> {
    stop_during_calls(Duration::ZERO).await
}

/// The calls go on for at least `call_time` after the signal.
async fn stop_during_calls(call_time: Duration) -> anyhow::Result<()> {
    let api = Api::start(Reply::OK, Reply::OK).await?;
    let host = Host::prepare(&api, "")?;
    let process = host.start().await?;
    let latch = api.hang();
    host.write(0..WRITES).await?;
    api.await_writes(WRITES).await?;
    host.begin_stop(&process).await?;

    // A new write waits for the next process. A later read of the same API does not wait behind it.
    host.write([WRITES]).await?;
    env::sleep(call_time).await;
    host.deliver(WRITES + 1, json!({"method": "GET", "path": "/emails"})).await?;
    host.await_outcomes(1, 0).await?;
    assert!(host.is_ready().await?, "a load balancer would drop the only host");
    latch.open();
    host.await_clean_exit(process).await?;
    assert_eq!(api.effects(), [1; WRITES]);

    let _process = host.start().await?;
    host.await_outcomes(WRITES + 2, 0).await?;
    assert_eq!(api.effects(), [1; WRITES + 1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn second_signal_stops_at_once_and_leaves_the_write_held() -> anyhow::Result<()> {
    let api = Api::start(Reply::OK, Reply::OK).await?;
    let host = Host::prepare(&api, "")?;
    let process = host.start().await?;
    let _latch = api.hang();
    host.write([0]).await?;
    api.await_writes(1).await?;
    host.begin_stop(&process).await?;
    assert_eq!(process.stop().await?.code(), Some(1));
    let _process = host.start().await?;
    host.await_outcomes(0, 1).await?;
    assert_eq!(api.effects(), [1]);
    Ok(())
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn other_host_takes_over_while_a_stopping_host_waits_for_its_write() -> anyhow::Result<()> {
    let api = Api::start(Reply::OK, Reply::OK).await?;
    let hosts = prepare_hosts(&api, 2)?;
    let old = hosts[0].start().await?;
    let latch = api.hang();
    hosts[0].write([0]).await?;
    api.await_writes(1).await?;
    api.state.lock().first = Reply::OK;
    hosts[0].begin_stop(&old).await?;
    assert!(hosts[0].is_ready().await?, "a load balancer would drop the only host");

    let _new = hosts[1].start().await?;
    wait::until("the old host is unready", async || hosts[0].is_ready().await, |is_ready| !is_ready).await?;
    // It still accepts what a load balancer sends it.
    hosts[0].write(1..=WRITES).await?;
    hosts[1].await_outcomes(WRITES, 0).await?;
    latch.open();
    hosts[0].await_clean_exit(old).await?;
    hosts[1].await_outcomes(WRITES + 1, 0).await?;
    assert_eq!(api.effects(), [1; WRITES + 1]);
    Ok(())
}

forebay_testkit::on_backends! {
    [on_sqlite Sqlite, on_postgres Postgres]
    #[tokio::test(flavor = "multi_thread")]
    async fn rolling_restart_under_a_stream_of_webhooks_holds_no_write() -> anyhow::Result<()> {
        restart_under_load().await
    }
}

async fn restart_under_load() -> anyhow::Result<()> {
    // At 20 webhooks a second, several writes are always in flight.
    let api = Api::start(Reply::Delayed(Duration::from_millis(300)), Reply::OK).await?;
    let hosts = prepare_hosts(&api, 2)?;
    let mut processes = Vec::new();
    for host in &hosts {
        processes.push(host.start().await?);
    }
    let is_restarting = Cell::new(true);
    let stream = async {
        for number in (0..).take_while(|_| is_restarting.get()) {
            // A host refuses webhooks between its last write and its next start.
            let _ = hosts[number % hosts.len()].write([number]).await;
            env::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    let restarts = async {
        let mut restarted = Vec::new();
        for (host, process) in hosts.iter().zip(processes) {
            api.await_writes(api.effects().len() + WRITES).await?;
            process.signal(Signal::TERM)?;
            host.await_clean_exit(process).await?;
            restarted.push(host.start().await?);
        }
        is_restarting.set(false);
        Ok(restarted)
    };
    let ((), _processes) = tokio::try_join!(stream, restarts)?;
    let accepted = hosts[0].admin.events().await?.len();
    hosts[0].await_outcomes(accepted, 0).await?;
    assert_eq!(api.effects(), vec![1; accepted]);
    Ok(())
}

/// Lets every write fail for `duration`, under 20 webhooks a second, while four hosts restart in turn. The API answers
/// `HEAD` throughout, so only the operator's command shows that it has recovered.
async fn outage_under_load(duration: Duration) -> anyhow::Result<()> {
    const HOSTS: u32 = 4;
    let api = Api::start(error(502)?, error(502)?).await?;
    let hosts = prepare_hosts(&api, HOSTS as usize)?;
    let processes = try_join_all(hosts.iter().map(Host::start)).await?;
    let end = env::deadline(duration);
    let stream = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        for number in (0..).take_while(|_| !env::has_passed(end)) {
            ticks.tick().await;
            // A host refuses webhooks while it restarts.
            for host in hosts.iter().cycle().skip(number % hosts.len()).take(2) {
                if host.write([number]).await.is_ok() {
                    break;
                }
            }
        }
        anyhow::Ok(())
    };
    let restarts = async {
        let mut restarted = Vec::new();
        for (host, process) in hosts.iter().zip(processes) {
            env::sleep(duration / (HOSTS + 1)).await;
            process.signal(Signal::TERM)?;
            host.await_clean_exit(process).await?;
            restarted.push(host.start().await?);
        }
        Ok(restarted)
    };
    let ((), _processes) = tokio::try_join!(stream, restarts)?;
    api.state.lock().first = Reply::OK;
    let ids = Vec::from_iter(hosts[0].held().await?.into_iter().map(|mut held| held["id"].take()));
    println!("{} writes are held after {duration:?}", ids.len());
    // Each host may have had one in flight.
    assert!((1..=20 + hosts.len()).contains(&ids.len()), "{} are held", ids.len());
    let resolved = hosts[0].admin.post("/api/v1/messages/resolve", json!({"ids": ids, "as": "published"})).await?;
    assert_eq!(resolved.status, 200, "{resolved:?}");
    let accepted = hosts[0].admin.events().await?.len();
    for count in (0..accepted).step_by(1_000).chain([accepted]) {
        api.await_writes(count).await?;
    }
    assert!(api.effects().iter().all(|effects| *effects == 1));
    Ok(())
}

/// These outlast the shutdown timeout, the deadline of a message, or the waits between a lane's trials.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn api_that_always_fails_gets_each_write_once_in_the_end() -> anyhow::Result<()> {
        let api = Api::start(error(500)?, error(500)?).await?;
        let host = Host::prepare(&api, "")?;
        let _process = host.start().await?;
        for number in 0..WRITES {
            host.write([number]).await?;
            host.await_outcomes(0, number + 1).await?;
        }
        assert_eq!(api.effects(), [1; WRITES]);
        Ok(())
    }

    /// An outage does not turn a backlog into held writes. At 20 writes a second, an hour of it holds at most 20 more
    /// than were in flight when it began, however many hosts there are and however often they restart.
    #[apply(only_postgres)]
    #[tokio::test(flavor = "multi_thread")]
    async fn outage_holds_few_writes_on_four_hosts_that_restart() -> anyhow::Result<()> {
        outage_under_load(Duration::from_secs(10)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stop_waits_for_writes_of_thirty_seconds() -> anyhow::Result<()> {
        stop_during_calls(Duration::from_secs(30)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn writes_that_take_twenty_seconds_succeed() -> anyhow::Result<()> {
        let api = Api::start(Reply::Delayed(Duration::from_secs(20)), Reply::OK).await?;
        let host = Host::prepare(&api, "")?;
        let _process = host.start().await?;
        host.write(0..WRITES).await?;
        host.await_outcomes(WRITES, 0).await?;
        assert_eq!(api.effects(), [1; WRITES]);
        Ok(())
    }
}

mod campaign {
    use super::*;

    #[apply(only_postgres)]
    #[tokio::test(flavor = "multi_thread")]
    async fn hour_of_bad_gateways_on_four_hosts() -> anyhow::Result<()> {
        outage_under_load(Duration::from_secs(3_600)).await
    }
}
