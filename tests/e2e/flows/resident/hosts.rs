//! The steps of runs on two hosts. Each host has an API of its own, which shows who has sent a request.

use http::HeaderMap;
use http::header::RETRY_AFTER;

use super::*;
use crate::flows::await_one_active_shard;

struct Hosts([TestEnv; 2]);

impl Hosts {
    /// Starts two hosts, each of which owns the home shard of one of `api` and `api1`.
    async fn start(api_settings: &str) -> anyhow::Result<Self> {
        let settings = format!("[database]\nurl = '{}'\n[store]\nshards = 2\n", create_database_url());
        let start = async || TestEnv::with_api_settings(api_settings, &settings).await;
        let hosts = Self([start().await?, start().await?]);
        for host in &hosts.0 {
            await_one_active_shard(&host.harness).await?;
        }
        Ok(hosts)
    }

    /// Starts endless runs until both hosts are sending steps to `api`, and returns the number of those runs.
    async fn start_loops_on_both(&self) -> anyhow::Result<u64> {
        let mut runs = 0;
        for (index, host) in self.0.iter().enumerate() {
            // Either host may claim a new run.
            while host.sent("/api/").0 == 0 {
                let name = format!("loop{index}-{runs}");
                let event = host.send(&name, repeat(&name, ENDLESS, &["api"])).await?;
                host.item(&event, 0, |run| run["step_count"].as_u64() > Some(1)).await?;
                runs += 1;
            }
        }
        Ok(runs)
    }

    /// Waits until the steps of `runs` runs are queued, in lanes on both hosts that satisfy `condition`.
    async fn await_queued(&self, runs: u64, condition: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let lanes = async || {
            let mut lanes = Vec::new();
            for host in &self.0 {
                lanes.push(host.harness.admin().get("/api/v1/lanes?destination=api").await?["items"][0].take());
            }
            Ok(lanes)
        };
        let are_stopped = |lanes: &Vec<Value>| {
            lanes.iter().all(|lane| condition(lane) && lane["in_flight_messages"] == 0)
                && lanes.iter().filter_map(|lane| lane["pending"].as_u64()).sum::<u64>() == runs
        };
        wait::until("both lanes hold their steps back", lanes, are_stopped).await.map(drop)
    }

    fn sent(&self, prefix: &str) -> [usize; 2] {
        self.0.each_ref().map(|host| host.sent(prefix).0)
    }

    async fn replays(&self) -> anyhow::Result<f64> {
        Ok(self.0[0].resumptions("scripted", "replay").await? + self.0[1].resumptions("scripted", "replay").await?)
    }
}

const STEPS: usize = 20;

/// A step for a destination without a configured in-flight limit goes to a shard of the host that executes its run.
/// Gates and requested pauses still apply across hosts.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn each_host_sends_the_steps_of_its_runs_until_the_lane_stops() -> anyhow::Result<()> {
    let hosts = Hosts::start("").await?;
    steps_stay_on_the_host_of_their_run(&hosts).await?;
    hosts.0.iter().for_each(|host| host.requests.lock().clear());
    pause_and_retry_after_stop_the_steps_of_both_hosts(&hosts).await
}

async fn steps_stay_on_the_host_of_their_run(hosts: &Hosts) -> anyhow::Result<()> {
    // A run moves if the publisher has had to record a response, which a busy machine can cause.
    let run = async || {
        hosts.0.iter().for_each(|host| host.requests.lock().clear());
        assert_eq!(hosts.0[0].run("k", repeat("loop", STEPS, &["api", "api1"])).await?, [STEPS.to_string()]);
        Ok(hosts.sent("/"))
    };
    wait::until("one host sends all steps", run, |sent| sent.contains(&STEPS)).await.map(drop)
}

async fn pause_and_retry_after_stop_the_steps_of_both_hosts(hosts: &Hosts) -> anyhow::Result<()> {
    let runs = hosts.start_loops_on_both().await?;
    hosts.0[0].forebay("lane set api paused").await?;
    hosts.await_queued(runs, |lane| lane["gate"] == "paused").await?;

    // Only the first host's API asks for a pause.
    let headers = HeaderMap::from_iter([(RETRY_AFTER, "600".parse()?)]);
    hosts.0[0].answer("/api/", Reply::Custom { status: StatusCode::TOO_MANY_REQUESTS, headers, body: "".into() });
    hosts.0[1].forebay("lane set api open").await?;
    hosts.await_queued(runs, |lane| lane["gate"] == "open" && lane["throttled_until"].is_string()).await
}

/// In CI, `rules` has a limit on two hosts, and the executor's tests a step that another host has stored.
mod extended {
    use super::*;

    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn configured_limit_keeps_a_lane_on_its_shard_without_a_replay_for_every_step() -> anyhow::Result<()> {
        let hosts = Hosts::start("in_flight_messages = 8").await?;
        assert_eq!(hosts.0[0].run("k", repeat("loop", STEPS, &["api", "api1"])).await?, [STEPS.to_string()]);
        assert_eq!(hosts.sent("/"), [STEPS / 2; 2], "each host sends to one destination");
        let replays = hosts.replays().await?;
        assert!(replays <= 2.0, "{replays}");
        Ok(())
    }
}
