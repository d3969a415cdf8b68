//! Runs that sleep, or wait for a signal or for a request to their callback URL, with and without a timeout.

use std::time::Duration;

use anyhow::Context;
use forebay_platform::env;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::http::{self, HttpResponse};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::{Host, NEVER_MS, assert_refused, call, id, sleep, time, wait, wait_at_most};
use crate::support::harness::event_ids;

/// Returns the result of a wait that has received what [`Host::signal`] sends.
pub(super) fn received(key: &str, n: u32) -> String {
    format!("signal {}", json!({"key": key, "n": n}))
}

impl Host {
    /// Returns what has become of a signal.
    async fn fate(&self, signal: &str) -> anyhow::Result<Value> {
        Ok(self.env.harness.admin().event(signal).await?["signal"].take())
    }

    /// Returns the URL that a flow sends to `path` as the body.
    pub(super) async fn callback_url(&self, path: &str) -> anyhow::Result<String> {
        let path = format!("/api{path}");
        self.env.await_requests(&path, 1).await?;
        let body = self.env.requests.lock().iter().find(|request| request.path == path).map(|sent| sent.body.to_vec());
        Ok(String::from_utf8(body.context("no request")?)?)
    }

    pub(super) async fn call_back(&self, url: &str, body: &Value) -> anyhow::Result<HttpResponse> {
        let public = self.env.harness.deployment.host.intake;
        let path = url.strip_prefix(&format!("http://{public}")).context("the URL is not below `public_url`")?;
        http::post(self.peer.as_ref().map_or(public, |peer| peer.deployment.host.intake), path, body).await
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn runs_sleep_and_wait_for_signals() -> anyhow::Result<()> {
        let host = &Host::start().await?;
        tokio::try_join!(
            sleep_is_never_early(host),
            each_source_ends_a_wait(host),
            early_signals_are_kept_in_order(host),
            each_signal_ends_one_wait(host),
            signal_passes_the_lane_that_its_run_blocks(host),
            loser_of_a_race_stays_available(host),
            signal_for_one_run_reaches_no_other(host),
            signal_or_timeout_wins(host),
            signal_stays_within_its_tenant(host),
            bad_signals_are_refused(host),
            callback_url_accepts_one_request(host),
            callback_url_ends_with_its_run(host),
        )?;
        Ok(())
    }
}

async fn sleep_is_never_early(host: &Host) -> anyhow::Result<()> {
    let ops = json!([call("/nap/a"), sleep(300), call("/nap/b"), {"sleep_until": 1}, sleep(0)]);
    assert_eq!(host.run(ops).await?, ["200 a", "slept", "200 b", "slept", "slept"]);
    let arrival =
        |path: &str| host.env.requests.lock().iter().find(|sent| sent.path == path).map(|sent| sent.received_at);
    assert!(arrival("/api/nap/b") >= arrival("/api/nap/a").map(|at| at + Duration::from_millis(300)));

    let run = host.waiting(&host.begin(json!([sleep(NEVER_MS)])).await?, "sleep").await?;
    assert!(time(&run["waiting_for"][0]["until"])? >= time(&run["created_at"])? + Duration::from_millis(NEVER_MS));
    Ok(())
}

pub(super) async fn each_source_ends_a_wait(host: &Host) -> anyhow::Result<()> {
    let run = host.begin(json!(vec![wait_at_most("sources", NEVER_MS); 4])).await?;
    let waiting_at = async |step: u32| {
        host.until(&run, "the run waits for the next signal", |run| run["waiting_for"][0]["step"] == step).await
    };
    let shown = waiting_at(0).await?["waiting_for"][0].take();
    assert!(shown["target"] == "go" && shown["key"] == "sources" && shown["until"].is_string(), "{shown}");
    let signal = host.signal("sources", 1).await?;

    waiting_at(1).await?;
    let request = json!({"pack": host.pack, "name": "go", "key": "sources", "body": 2, "idempotency_key": "sources"});
    for is_duplicate in [false, true] {
        let sent = host.api(&format!("signals?tenant={TENANT}"), request.clone()).await?;
        assert_eq!(sent.json()?["duplicate"], is_duplicate, "{sent:?}");
    }
    waiting_at(2).await?;
    host.env.forebay(&format!("run signal {} go sources --tenant {TENANT} --body 3", host.pack)).await?;
    waiting_at(3).await?;
    assert_eq!(host.run(json!([{"signal": {"name": "go", "key": "sources", "body": 4}}])).await?, ["sent"]);

    assert_eq!(host.results(&run).await?, [&received("sources", 1), "signal 2", "signal 3", "signal 4"]);
    assert_eq!(host.fate(&signal).await?["consumed_by"], run);
    Ok(())
}

async fn early_signals_are_kept_in_order(host: &Host) -> anyhow::Result<()> {
    let first = host.signal("early", 1).await?;
    host.signal("early", 2).await?;
    assert_eq!(host.signal("early", 1).await?, first);
    let kept = host.env.harness.admin().get("/api/v1/events?signal=kept&key=early").await?;
    assert_eq!(kept["items"].as_array().map(Vec::len), Some(2), "{kept}");
    // An available signal wins even against a timeout that has passed.
    let ops = json!([wait("early"), wait_at_most("early", 0), wait_at_most("early", 0)]);
    assert_eq!(host.run(ops).await?, [&received("early", 1), &received("early", 2), "timeout"]);
    Ok(())
}

async fn each_signal_ends_one_wait(host: &Host) -> anyhow::Result<()> {
    let mut runs = Vec::new();
    for _ in 0..2 {
        let run = host.begin(json!([wait("shared")])).await?;
        host.waiting(&run, "wait").await?;
        runs.push(run);
    }
    for (n, run) in (1..).zip(&runs) {
        assert_eq!(host.show(run).await?["status"], "waiting");
        host.signal("shared", n).await?;
        assert_eq!(host.results(run).await?, [received("shared", n)]);
    }
    Ok(())
}

async fn signal_passes_the_lane_that_its_run_blocks(host: &Host) -> anyhow::Result<()> {
    let head = host.begin_ordered("lane", json!([wait("lane"), "increment"])).await?;
    let follower = host.begin_ordered("lane", json!(["increment"])).await?;
    host.waiting(&head, "wait").await?;
    assert_eq!(host.show(&follower).await?["status"], "queued");
    host.signal("lane", 1).await?;
    assert_eq!(host.results(&head).await?, [&received("lane", 1), "1"]);
    assert_eq!(host.results(&follower).await?, ["2"]);
    Ok(())
}

pub(super) async fn loser_of_a_race_stays_available(host: &Host) -> anyhow::Result<()> {
    let slow = host.env.hold("/api/race/slow");
    let run = host.begin(json!([
        {"race": [wait("race"), sleep(1)]},
        {"race": [wait("race"), {"path": "/race/fast"}]},
        wait_at_most("race", 1),
        {"race": [sleep(NEVER_MS), {"path": "/race/slow"}, wait("race-end")]},
    ]));
    let run = run.await?;
    host.env.await_requests("/api/race/slow", 1).await?;
    let signal = host.signal("race", 1).await?;
    let winner = host.signal("race-end", 2).await?;
    // A run does not end before its requests have, even those that have lost a race.
    wait::until("the signal wins", async || host.fate(&winner).await, |fate| fate["state"] == "consumed").await?;
    slow.open();
    assert_eq!(host.results(&run).await?, ["slept", "200 fast", "timeout", &received("race-end", 2)]);
    assert_eq!(host.fate(&signal).await?["state"], "kept");
    assert_eq!(host.run(json!([wait("race")])).await?, [received("race", 1)]);
    Ok(())
}

pub(super) async fn signal_for_one_run_reaches_no_other(host: &Host) -> anyhow::Result<()> {
    let path = format!("signals?tenant={TENANT}");
    let send = async |run: &str, name: &str, n: u32| {
        let body = json!({"key": "one", "n": n});
        let request =
            json!({"pack": host.pack, "name": name, "key": "one", "run": run, "body": body, "idempotency_key": "one"});
        anyhow::Ok(host.api(&path, request).await?.status.as_u16())
    };
    let timed_out = host.begin(json!([wait_at_most("one", 1)])).await?;
    host.ended(&timed_out, "succeeded").await?;
    let older = host.begin(json!([wait("one")])).await?;
    host.waiting(&older, "wait").await?;
    let named = host.begin(json!([super::continue_with(&json!([wait("one")]))])).await?;
    host.waiting(&host.successor(&named).await?, "wait").await?;

    assert_eq!(send(&timed_out, "go", 1).await?, 409);
    assert_eq!(send(&named, "other", 2).await?, 409);
    assert_eq!(send(&named, "go", 3).await?, 202);
    assert_eq!(host.results(&named).await?, [received("one", 3)]);
    assert_eq!(send(&named, "go", 3).await?, 202, "a retry");
    assert_eq!(host.run(json!([wait_at_most("one", 1)])).await?, ["timeout"]);
    host.signal("one", 4).await?;
    assert_eq!(host.results(&older).await?, [received("one", 4)]);
    Ok(())
}

/// Sends signals at about the time of their timeouts. Either may win.
pub(super) async fn signal_or_timeout_wins(host: &Host) -> anyhow::Result<()> {
    let race = async |n: u32| {
        let key = format!("close-{n}");
        let run = host.begin(json!([wait_at_most(&key, 500)])).await?;
        let shown = host.until(&run, "the wait begins", |run| run["step_count"] == 1).await?;
        let at = time(&shown["steps"][0]["started_at"])? + Duration::from_millis(460 + 10 * u64::from(n));
        env::sleep(at.since(env::Env::system().now())).await;
        let signal = host.signal(&key, n).await?;
        let (results, state) = (host.results(&run).await?, host.fate(&signal).await?["state"].take());
        let expected = if state == "consumed" { received(&key, n) } else { "timeout".to_owned() };
        assert_eq!(results, [expected], "the signal is {state}");
        anyhow::Ok(())
    };
    try_join_all((0..8).map(race)).await.map(drop)
}

async fn signal_stays_within_its_tenant(host: &Host) -> anyhow::Result<()> {
    let run = host.begin(json!([wait("tenant")])).await?;
    host.waiting(&run, "wait").await?;
    let through_route =
        http::post(host.env.harness.deployment.host.intake, "/in/other/go", &json!({"key": "tenant"})).await?;
    let request = json!({"pack": host.pack, "name": "go", "key": "tenant"});
    let through_api = host.api("signals?tenant=other", request.clone()).await?;
    for signal in [event_ids(&through_route)?.remove(0), id(&through_api.json()?["event_id"])?] {
        assert_eq!(host.fate(&signal).await?["state"], "kept");
    }
    assert_refused(&host.api("signals?tenant=nobody", request).await?, 404, "nobody");
    host.signal("tenant", 1).await?;
    assert_eq!(host.results(&run).await?, [received("tenant", 1)]);
    Ok(())
}

async fn bad_signals_are_refused(host: &Host) -> anyhow::Result<()> {
    let run = host.begin(json!([wait("bad")])).await?;
    let send = async |name: &str, body: String| {
        host.api(
            &format!("signals?tenant={TENANT}"),
            json!({"pack": host.pack, "name": name, "key": "bad", "body": body}),
        )
        .await
    };
    assert_refused(&send("go", "x".repeat(64 * 1_024)).await?, 413, "limits.response_kib");
    assert_refused(&send("callback", String::new()).await?, 422, "reserved");
    host.signal("bad", 1).await?;
    assert_eq!(host.results(&run).await?, [received("bad", 1)]);
    assert!(host.failure(json!([{"signal": {"name": "callback", "key": ""}}])).await?.contains("reserved"));
    Ok(())
}

pub(super) async fn callback_url_accepts_one_request(host: &Host) -> anyhow::Result<()> {
    let hand_over = json!({"call": {"method": "POST", "path": "/callback/once", "body": "{callback}"}});
    let run = host.begin(json!(["callback", hand_over, {"wait_callback": {}}, wait("callback-end")])).await?;
    let url = host.callback_url("/callback/once").await?;
    let (start, last) = url.split_at(url.len() - 1);
    for forged in [format!("{start}{}", if last == "0" { 1 } else { 0 }), start.to_owned()] {
        assert_refused(&host.call_back(&forged, &json!("forged")).await?, 404, "unknown_callback");
    }
    let responses = try_join_all((0..4).map(async |n| host.call_back(&url, &json!(n)).await)).await?;
    let winner = responses.iter().position(|response| response.status == 202).context("no request was accepted")?;
    for (_, response) in responses.iter().enumerate().filter(|(n, _)| *n != winner) {
        assert_refused(response, 409, "callback_used");
    }
    host.signal("callback-end", 1).await?;
    assert_eq!(host.results(&run).await?[2], format!("signal {winner}"));
    assert_refused(&host.call_back(&url, &json!(winner)).await?, 409, "callback_used");
    Ok(())
}

async fn callback_url_ends_with_its_run(host: &Host) -> anyhow::Result<()> {
    let results = host.run(json!(["callback", {"wait_callback": {"timeout_ms": 1}}])).await?;
    assert_eq!(results[1], "timeout");
    assert_refused(&host.call_back(results[0].trim_start_matches("url "), &json!(1)).await?, 410, "callback_gone");
    Ok(())
}
