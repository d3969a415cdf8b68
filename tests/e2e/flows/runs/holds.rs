//! Runs that wait for a person: those with a held step, and those that would wait for each other forever.

use super::*;
use crate::support::harness::edit_config;

impl Host {
    /// Starts a host whose destination `api` holds uncertain attempts, and whose notifications go to `sink`.
    async fn holding(manifest: &str) -> anyhow::Result<Self> {
        let env = TestEnv::prepare(manifest, "[notifications]\ndestination = 'sink'").await?;
        edit_config(&env.harness, |text| text.replace("attempts_max = 4", "attempts_max = 4\nuncertain = 'hold'"))?;
        Self::launch(env, "scripted").await
    }

    /// Like [`Self::holding`], with a schedule that performs `ops` and ticks only on request.
    async fn polling(ops: Value) -> anyhow::Result<Self> {
        let script = json!({"ops": ops});
        Self::holding(&format!("[settings]\non_tick = '{script}'\n[[schedules]]\nname = 'poll'\ncron = '0 0 29 2 *'"))
            .await
    }

    async fn poll_now(&self) -> anyhow::Result<String> {
        let start = json!({"pack": "scripted", "flow": "poll"});
        id(&self.env.api("POST", &format!("runs?tenant={TENANT}"), start).await?["id"])
    }

    /// Waits until a run has a held step, and returns the run.
    async fn held(&self, run: &str) -> anyhow::Result<Value> {
        let show = async || self.env.api("GET", &format!("runs/{run}"), Value::Null).await;
        wait::until("a step is held", show, |run| run["waiting"]["reason"] == "uncertain").await
    }

    /// Waits until a run has a held step, and returns the step's message.
    async fn held_message(&self, run: &str) -> anyhow::Result<String> {
        id(&self.held(run).await?["waiting"]["held"][0]["message_id"])
    }
}

/// A decision can be tied to one attempt. Whoever resolves a step as carried out may supply its response.
#[tokio::test(flavor = "multi_thread")]
async fn held_step_is_sent_again_answered_or_failed() -> anyhow::Result<()> {
    let host = Host::holding("").await?;
    let resent = host.begin(json!([post("/resent/hangup,hangup,ok")])).await?;
    let answered = host.begin(json!([post("/answered/hangup")])).await?;
    let failed = host.begin(json!([post("/failed/hangup")])).await?;

    let step = &host.held(&resent).await?["waiting"]["held"][0];
    assert_eq!((&step["method"], &step["path"]), (&json!("POST"), &json!("/resent/hangup,hangup,ok")), "{step}");
    let shown = host.env.forebay(&format!("run show {resent}")).await?;
    assert!(shown.contains("forebay run resolve") && shown.contains("--body"), "{shown}");
    let resolve = format!("runs/{resent}/resolve");
    let retry = json!({"as": "retry", "step": step["step"], "attempt": step["attempt"]});
    host.env.api("POST", &resolve, retry.clone()).await?;
    host.held(&resent).await?;
    // A repeated request must not decide about the next attempt.
    assert_refused(&host.api(&resolve, retry).await?, 409, "not_uncertain");
    host.env.forebay(&format!("run resolve {resent} --as retry")).await?;
    assert_eq!(host.results(&resent).await?, ["200 ok"]);

    host.held(&answered).await?;
    for (body, explanation) in [
        (json!({"as": "retry", "response": {}}), "only with `published`"),
        (json!({"as": "published", "response": {"status": 500}}), "200 to 399"),
        (json!({"as": "published", "response": {"headers": {"a b": ""}}}), "header"),
        (json!({"as": "published", "response": {"body_text": "x".repeat(65 * 1_024)}}), "limits.response_kib"),
    ] {
        assert_refused(&host.api(&format!("runs/{answered}/resolve"), body).await?, 422, explanation);
    }
    host.env.forebay(&format!("run resolve {answered} --as published --response-status 201 --body [7]")).await?;
    assert_eq!(host.results(&answered).await?, ["201 [7]"]);

    host.env.forebay(&format!("message resolve {} --as failed", host.held_message(&failed).await?)).await?;
    assert_eq!(host.results(&failed).await?, ["error failed"]);
    assert_eq!(["/resent", "/answered", "/failed"].map(|path| host.env.count(path)), [(3, 1), (1, 1), (1, 1)]);
    let audit = host.env.api("GET", "audit?operation=resolve_run", Value::Null).await?.to_string();
    assert!(audit.contains(&answered) && !audit.contains("[7]"), "{audit}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_resolves_all_held_steps() -> anyhow::Result<()> {
    let host = Host::holding("").await?;
    for (round, command) in ["run resolve --pack scripted", "message resolve --destination api"].iter().enumerate() {
        let mut runs = Vec::new();
        for index in 0..2 {
            runs.push(host.begin(json!([post(&format!("/{round}/{index}/hangup,ok"))])).await?);
            host.held(&runs[index]).await?;
        }
        host.env.forebay(&format!("{command} --as retry")).await?;
        for run in &runs {
            assert_eq!(host.results(run).await?, ["200 ok"]);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn destination_still_holds_after_its_shown_settings_are_written_back() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let url = format!("http://{}/hooks/token", host.env.harness.sink.address());
    for (name, keys) in [
        ("plain", json!({"url": url, "partitions": 2, "idempotent": true})),
        ("chosen", json!({"url": url, "uncertain": "retry", "ordering": "exact", "deadline_ms": 15_000})),
    ] {
        let path = format!("destinations/{name}");
        let shown = host.env.api("PUT", &path, keys.clone()).await?["destination"]["settings"].take();
        for key in ["uncertain", "ordering"] {
            assert_eq!(shown[key], keys[key], "{name}");
        }
        for method in ["PATCH", "PUT"] {
            assert_eq!(host.env.api(method, &path, shown.clone()).await?["destination"]["settings"], shown);
        }
    }
    Ok(())
}

/// If a held step ends without a response, and was not resolved as failed, its run does not send the same request
/// again, and a replay does so only if the operator allows repeats.
#[tokio::test(flavor = "multi_thread")]
async fn write_that_was_carried_out_is_sent_neither_by_a_retry_nor_by_a_replay() -> anyhow::Result<()> {
    let host = Host::holding("").await?;
    let attempt = |count: &str| {
        let headers = json!({"x-stainless-retry-count": count, "idempotency-key": count});
        json!({"call": {"method": "POST", "path": "/retried/hangup,ok", "headers": headers}})
    };
    let retried = host.begin(json!([attempt("0"), attempt("1"), post("/other/ok")])).await?;
    let replayed = host.begin(json!([post("/replayed/hangup,ok"), {"reject_unless": "never"}])).await?;
    for run in [&retried, &replayed] {
        host.env.forebay(&format!("message resolve {} --as published", host.held_message(run).await?)).await?;
    }
    let results = host.results(&retried).await?;
    host.ended(&replayed, "failed").await?;
    host.env.forebay(&format!("run replay {replayed}")).await?;
    host.ended(&replayed, "failed").await?;
    assert_eq!(["/retried", "/replayed"].map(|path| host.env.count(path).0), [1, 1]);
    assert_eq!(results, ["error uncertain", "error uncertain", "200 ok"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn write_that_was_carried_out_is_not_sent_by_a_successor() -> anyhow::Result<()> {
    let host = Host::holding("").await?;
    let write = post("/carried/hangup,ok");
    // The execution in between does not try the write.
    let later = continue_with(&json!([continue_with(&json!([write, post("/other/ok")]))]));
    let run = host.begin(json!([write, later])).await?;
    host.env.forebay(&format!("message resolve {} --as published", host.held_message(&run).await?)).await?;
    host.env.await_requests("/api/other/ok", 1).await?;
    assert_eq!(host.env.count("/carried").0, 1);
    Ok(())
}

/// A run repeats no write that may have been carried out, unless that is safe or the flow has asked to handle uncertain
/// attempts.
#[tokio::test(flavor = "multi_thread")]
async fn write_that_was_aborted_in_flight_is_sent_again_only_if_that_is_safe() -> anyhow::Result<()> {
    let host = Host::start().await?;
    for (method, result, sent) in [("POST", "error uncertain", 1), ("PUT", "200 ok", 2)] {
        let path = format!("/{method}/hang,ok");
        let write = json!({"call": {"method": method, "path": path}});
        let abort = json!({"timeout": {"ms": NEVER_MS, "ops": [{"race": [write, wait(method)]}]}});
        let run = host.begin(json!([abort, write])).await?;
        host.env.await_requests(&format!("/api{path}"), 1).await?;
        host.signal(method, 1).await?;
        assert_eq!(host.results(&run).await?.last().map(String::as_str), Some(result));
        assert_eq!(host.env.count(&path).0, sent);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn held_run_is_stuck_and_its_notification_counts_the_runs_behind_it() -> anyhow::Result<()> {
    let host = Host::holding("").await?;
    let release = host.env.hold("/api/first/ok");
    let run = host.begin_ordered("k", json!([call("/first/ok"), post("/hangup")])).await?;
    for index in 0..2 {
        host.begin_ordered("k", json!([{"result": index}])).await?;
    }
    release.open();
    assert_eq!(host.held(&run).await?["status"], "waiting");
    assert_eq!(Vec::from_iter(host.find_runs("stuck=true").await?.iter().map(|run| run["id"].clone())), [json!(run)]);
    host.env.await_sum("forebay_stuck_runs", "", 1).await?;
    let received = async || Ok(host.env.harness.sink.received());
    let sent = wait::until("it is reported", received, |sent| !sent.is_empty()).await?;
    let data = serde_json::from_slice::<Value>(&sent[0].body)?["data"].take();
    assert_eq!([&data["run_id"], &data["cause"], &data["runs_behind"]], [&json!(run), &json!("uncertain"), &json!(2)]);
    // A held step blocks no other step of its lane.
    assert_eq!(host.run(json!([post("/ok")])).await?, ["200 ok"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn held_step_ends_at_the_age_limit_and_is_not_replayed_unasked() -> anyhow::Result<()> {
    let host = Host::holding("flow_age_seconds = 3").await?;
    let run = host.begin(json!([post("/hangup,ok"), {"reject_unless": "never"}])).await?;
    assert_eq!(host.ended(&run, "failed").await?["steps"][0]["error"]["kind"], "uncertain");
    assert_eq!(host.env.try_forebay(&format!("run replay {run}")).await?.status.code(), Some(4));
    assert_eq!(host.env.count("/").0, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancellation_ends_a_hold_and_the_flow_compensates() -> anyhow::Result<()> {
    let host = Host::holding("").await?;
    let undo = json!({"compensate": [post("/undo/ok")]});
    let run = host.begin(json!([{"try": {"ops": [post("/write/hangup,ok")], "catch": [undo]}}])).await?;
    host.held(&run).await?;
    host.env.forebay(&format!("run cancel {run}")).await?;
    host.ended(&run, "cancelled").await?;
    host.env.try_forebay(&format!("run replay {run}")).await?;
    assert_eq!(["/write", "/undo"].map(|path| host.env.count(path).0), [1, 1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn erasure_deletion_and_a_drain_end_a_hold() -> anyhow::Result<()> {
    let host = Host::holding("").await?;
    host.env.forebay("tenant create acme").await?;
    let mut runs = Vec::new();
    for tenant in [TENANT, TENANT, "acme"] {
        let start = json!({"pack": "scripted", "flow": "child", "input": {"ops": [post("/hangup")]}});
        let run = id(&host.env.api("POST", &format!("runs?tenant={tenant}"), start).await?["id"])?;
        host.held(&run).await?;
        runs.push(run);
    }
    host.env.forebay(&format!("run erase {} --yes", runs[0])).await?;
    host.env.forebay("tenant delete acme --yes").await?;
    host.deploy_value("next").await?;
    host.env.forebay("pack drain scripted@1 --fail").await?;
    let held = async || host.env.api("GET", "messages?state=uncertain", Value::Null).await;
    wait::until("nothing is held", held, |list| list["items"] == json!([])).await?;
    assert_eq!(host.env.try_forebay(&format!("run replay {}", runs[1])).await?.status.code(), Some(4));
    assert_eq!(host.env.count("/").0, 3);
    Ok(())
}

/// The run's change to the state is kept unless a later tick has changed the state.
#[tokio::test(flavor = "multi_thread")]
async fn next_tick_passes_a_held_run_which_then_leaves_the_state_alone() -> anyhow::Result<()> {
    let host = Host::polling(json!([post("/tick/hangup,ok"), "increment"])).await?;
    let first = host.poll_now().await?;
    let message = host.held_message(&first).await?;
    for _ in 0..2 {
        host.ended(&host.poll_now().await?, "succeeded").await?;
    }
    host.env.forebay(&format!("message resolve {message} --as retry")).await?;
    host.ended(&first, "succeeded").await?;
    assert_eq!(host.env.api("GET", &format!("runs/{first}"), Value::Null).await?["displaced_by"], Value::Null);
    let state = host.begin_ordered("poll", json!(["get_state"])).await?;
    assert_eq!(host.results(&state).await?, ["2"]);
    Ok(())
}

/// The next tick of a schedule passes a run that waits for a held step. Until that run has ended, it and the later
/// ticks do not repeat each other's children, or writes that are not safe to repeat.
#[tokio::test(flavor = "multi_thread")]
async fn tick_leaves_the_writes_of_a_held_run_to_that_run() -> anyhow::Result<()> {
    for first_write in [post("/first/ok"), child(&json!([post("/first/ok")]))] {
        let ops = json!([call("/read"), first_write, post("/second/hangup,ok"), post("/third/ok"), "increment"]);
        let host = Host::polling(json!([{"try": {"ops": ops, "recover": true}}])).await?;
        let first = host.poll_now().await?;
        let message = host.held_message(&first).await?;
        host.ended(&host.poll_now().await?, "succeeded").await?;
        assert_eq!(["/first", "/second", "/third"].map(|path| host.env.count(path).0), [1, 1, 0]);
        // No tick has changed the state, so the next one must start where this run ends.
        host.env.forebay(&format!("message resolve {message} --as retry")).await?;
        host.ended(&first, "succeeded").await?;
        let state = host.begin_ordered("poll", json!(["get_state"])).await?;
        assert_eq!(host.results(&state).await?, ["1"]);
        assert_eq!(["/first", "/second", "/third"].map(|path| host.env.count(path).0), [1, 2, 1]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn held_run_does_not_repeat_the_writes_of_a_tick_that_has_passed_it() -> anyhow::Result<()> {
    let host = Host::polling(json!([call("/read"), post("/first/hangup,ok"), post("/second/ok")])).await?;
    let first = host.poll_now().await?;
    let message = host.held_message(&first).await?;
    host.ended(&host.poll_now().await?, "succeeded").await?;
    host.env.forebay(&format!("message resolve {message} --as retry")).await?;
    host.ended(&first, "succeeded").await?;
    assert_eq!(["/first", "/second"].map(|path| host.env.count(path).0), [2, 1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn resolved_run_and_tick_that_start_a_write_together_send_it_once() -> anyhow::Result<()> {
    let host = Host::polling(json!([post("/first/hangup,ok"), call("/gate/ok"), post("/second/ok")])).await?;
    let gate = host.env.hold("/api/gate/ok");
    let first = host.poll_now().await?;
    let message = host.held_message(&first).await?;
    let second = host.poll_now().await?;
    host.env.await_requests("/api/gate/ok", 1).await?;
    host.env.forebay(&format!("message resolve {message} --as retry")).await?;
    host.env.await_requests("/api/gate/ok", 2).await?;
    gate.open();
    for run in [&first, &second] {
        host.ended(run, "succeeded").await?;
    }
    assert_eq!(host.env.count("/second").0, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_that_call_each_others_source_key_go_on() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let mut runs = Vec::new();
    for (own, other) in [("a", "b"), ("b", "a")] {
        runs.push(host.begin_ordered(own, json!([wait(own), {"child": {"ops": [], "source_key": other}}])).await?);
    }
    for key in ["a", "b"] {
        host.signal(key, 1).await?;
    }
    let mut ends = Vec::new();
    for run in &runs {
        ends.extend(host.results(run).await?.pop());
    }
    ends.sort();
    assert_eq!(ends, ["error failed", "result null"]);
    let failed = host.find_runs("status=failed").await?;
    assert!(failed[0]["error"]["message"].to_string().contains("could never start"), "{failed:?}");
    Ok(())
}
