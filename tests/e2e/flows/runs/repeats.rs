//! An operator's replay must not repeat a write unless that is allowed. A write whose response was lost is repeated
//! only with its idempotency key.

use forebay_testkit::apply;
use serde_json::{Value, json};

use super::super::{timer, write_pack};
use super::{Host, NEVER_MS, TestEnv, call, child, id, post};
use crate::support::harness::edit_config;
use crate::support::received;

impl Host {
    /// Starts a host whose pack has the setting `buggy`.
    async fn buggy() -> anyhow::Result<Self> {
        Self::launch(TestEnv::prepare("[settings]\nvalue = 'buggy'", "").await?, "scripted").await
    }

    /// Activates a second generation, whose setting is `fixed`.
    async fn fix(&self) -> anyhow::Result<()> {
        let fixed = write_pack(&self.env.harness, "[settings]\nvalue = 'fixed'")?;
        self.env.forebay(&format!("pack install {} --activate", fixed.display())).await.map(drop)
    }

    /// Runs a command that must exit with `code`, and returns its output.
    async fn exits_with(&self, code: i32, arguments: &str) -> anyhow::Result<String> {
        let output = self.env.try_forebay(arguments).await?;
        assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    async fn report(&self, code: i32, arguments: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.exits_with(code, &format!("{arguments} --json")).await?)?)
    }

    /// Runs `op` and then fails, unless the pack is fixed.
    async fn fail_after(&self, key: &str, op: Value) -> anyhow::Result<String> {
        let run = self.begin_ordered(key, json!([op, {"reject_unless": "fixed"}])).await?;
        self.ended(&run, "failed").await?;
        Ok(run)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_repeats_a_write_only_if_it_is_allowed() -> anyhow::Result<()> {
    let host = Host::buggy().await?;
    let changed = host.fail_after("changed", post("/changed/{setting}")).await?;
    let unchecked = host.fail_after("unchecked", post("/unchecked/{setting}")).await?;
    let same = host.fail_after("same", post("/same")).await?;
    host.fail_after("read", call("/read/{setting}")).await?;
    host.fail_after("refused", post("/refused/{setting}/404")).await?;
    host.fail_after("parent", child(&json!([post("/child")]))).await?;
    host.fix().await?;

    let difference = host.exits_with(4, &format!("run replay {changed}")).await?;
    assert!(difference.contains("/changed/buggy") && difference.contains("/changed/fixed"), "{difference}");
    host.exits_with(4, &format!("run replay {same} --from-start")).await?;
    let forecast = host.report(0, "run replay --status failed --dry-run").await?;
    assert!(forecast["matched"] == 6 && forecast["skipped"]["would_repeat"] == 2, "{forecast}");

    // The API accepts a replay without running its flow, which then stops by itself.
    let replays = host.api("runs/replay", json!({"ids": [unchecked]})).await?.json()?;
    let stopped = host.ended(&id(&replays["replays"][0]["run_id"])?, "failed").await?;
    assert_eq!(stopped["failure"]["class"], "repeated_write");

    let bulk = host.report(4, "run replay --status failed").await?;
    assert!(bulk["applied"] == 4 && bulk["skipped"]["would_repeat"] == 2, "{bulk}");
    host.env.harness.settle().await?;
    let counts =
        || ["/changed", "/unchecked", "/same", "/read", "/refused", "/child"].map(|path| host.env.count(path).0);
    assert_eq!(counts(), [1, 1, 1, 2, 2, 1]);

    assert_eq!(host.report(0, "run replay --status failed --allow-repeats").await?["applied"], 2);
    host.env.harness.settle().await?;
    assert_eq!(counts(), [2, 2, 1, 2, 2, 1]);
    assert_eq!(host.env.harness.admin().get("/api/v1/events?status=failed").await?["items"], json!([]));
    Ok(())
}

/// A replay does not silently repeat a write that may have been carried out, unless that is safe to repeat. It then
/// sends it unchanged and with the same idempotency key.
#[tokio::test(flavor = "multi_thread")]
async fn write_whose_response_is_lost_is_repeated_only_if_that_is_safe_or_allowed() -> anyhow::Result<()> {
    let host = Host::buggy().await?;
    let once = |path: &str| json!({"call": {"method": "POST", "path": path, "report_uncertain": true}});
    let uncertain = host.fail_after("uncertain", once("/changed/{setting}/hangup")).await?;
    let large = host.fail_after("large", post("/changed/{setting}/huge")).await?;
    let same = host.fail_after("same", once("/same/hangup,ok")).await?;
    let allowed = host.fail_after("allowed", once("/allowed/hangup,ok")).await?;
    let put = json!({"call": {"method": "PUT", "path": "/safe/hangup,ok", "report_uncertain": true}});
    let safe = host.fail_after("safe", put).await?;
    // The replay would repeat the failed read first, and forget the write's key meanwhile.
    let ops = json!([call("/find/404"), once("/create/hangup"), {"reject_unless": "fixed"}]);
    let later = host.begin_ordered("later", ops).await?;
    host.ended(&later, "failed").await?;
    host.fix().await?;

    for run in [uncertain, large, later, format!("{same} --from-start")] {
        host.exits_with(4, &format!("run replay {run}")).await?;
    }
    for run in [same, safe, format!("{allowed} --allow-repeats")] {
        host.exits_with(0, &format!("run replay {run}")).await?;
    }
    host.env.harness.settle().await?;
    let counts = ["/changed", "/create", "/same", "/safe", "/allowed"].map(|path| host.env.count(path));
    assert_eq!(counts, [(2, 2), (1, 1), (1, 1), (2, 1), (2, 1)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_does_not_repeat_a_write_whose_server_error_the_flow_has_allowed() -> anyhow::Result<()> {
    let host = Host::buggy().await?;
    let mut runs = Vec::new();
    for (method, status) in [("POST", 500), ("POST", 503), ("PUT", 500)] {
        let path = format!("/{method}/{status},ok");
        let write = json!({"call": {"method": method, "path": path, "allow": [status]}});
        runs.push(host.fail_after(&path, write).await?);
    }
    host.fix().await?;
    for run in &runs {
        host.exits_with(0, &format!("run replay {run}")).await?;
        host.ended(run, "succeeded").await?;
    }
    assert_eq!(["/POST/500", "/POST/503", "/PUT/500"].map(|path| host.env.count(path).0), [1, 2, 2]);
    Ok(())
}

/// A replay that would leave out a compensation stops.
#[tokio::test(flavor = "multi_thread")]
async fn replay_does_not_reuse_a_write_that_was_undone() -> anyhow::Result<()> {
    let host = Host::buggy().await?;
    let mut runs = Vec::new();
    // The second run goes on after its compensation, so only its flow shows whether a replay comes to that.
    for (name, afterwards) in [("last", json!("now")), ("earlier", call("/report"))] {
        let undo = json!({"compensate": [post(&format!("/undo/{name}"))]});
        let book = post(&format!("/book/{name}"));
        let run = host.begin(json!([book, call("/{setting}"), undo, afterwards, {"reject_unless": "fixed"}])).await?;
        host.ended(&run, "failed").await?;
        runs.push(run);
    }
    host.fix().await?;
    for run in &runs {
        host.exits_with(4, &format!("run replay {run}")).await?;
        host.exits_with(0, &format!("run replay {run} --allow-repeats")).await?;
    }
    host.ended(&runs[0], "succeeded").await?;
    let failure = &host.ended(&runs[1], "failed").await?["failure"];
    assert!(failure["class"] == "repeated_write" && failure.to_string().contains("--from-start"), "{failure}");
    host.exits_with(0, &format!("run replay {} --from-start --allow-repeats", runs[1])).await?;
    host.ended(&runs[1], "succeeded").await?;
    assert_eq!(["/book/last", "/book/earlier"].map(|path| host.env.count(path).0), [2, 2]);
    Ok(())
}

/// Unless the operator allows repeats, the replay of a success gives an identical message the same idempotency key.
#[tokio::test(flavor = "multi_thread")]
async fn replayed_message_keeps_its_key_unless_repeats_are_allowed() -> anyhow::Result<()> {
    let host = Host::buggy().await?;
    let mut run = host.begin(json!([{"emit": "sink"}])).await?;
    for (option, expected) in [("", (2, 1)), (" --allow-repeats", (3, 2)), ("", (4, 2))] {
        host.ended(&run, "succeeded").await?;
        run = id(&host.report(0, &format!("run replay {run}{option}")).await?["run"]["id"])?;
        host.ended(&run, "succeeded").await?;
        host.env.harness.settle_all().await?;
        let sink = &host.env.harness.sink;
        assert_eq!((sink.received().len(), received::messages(sink).len()), expected, "{option}");
    }
    Ok(())
}

/// The replay of a success stops if it would change the state or a timer, or if it has messages and its output differs
/// although its generation is the same.
#[tokio::test(flavor = "multi_thread")]
async fn replay_of_a_success_repeats_no_output_unasked() -> anyhow::Result<()> {
    let host = Host::buggy().await?;
    let outputs = [json!(["increment"]), json!([timer("t", NEVER_MS, &json!([]))]), json!(["now", {"emit": "api"}])];
    for (key, ops) in ["state", "timer", "message"].into_iter().zip(outputs) {
        let run = host.begin_ordered(key, ops).await?;
        host.ended(&run, "succeeded").await?;
        let replay = id(&host.api("runs/replay", json!({"ids": [run]})).await?.json()?["replays"][0]["run_id"])?;
        assert_eq!(host.ended(&replay, "failed").await?["failure"]["class"], "repeated_write", "{key}");
        host.exits_with(0, &format!("run replay {replay} --allow-repeats")).await?;
        host.ended(&replay, "succeeded").await?;
    }
    Ok(())
}

#[apply(super::super::one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn write_that_a_rule_has_found_to_fail_with_a_200_is_sent_again() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("[settings]\nvalue = 'buggy'", "").await?;
    let rules = "[destinations.api]\nresponse_rules = [\
        { statuses = [200], contains = 'nope', means = 'refused' }, \
        { statuses = [200], contains = 'busy', means = 'transient' }]";
    edit_config(&env.harness, |text| text.replace("[destinations.api]", rules))?;
    env.start_hosts().await?;
    let host = Host { env, pack: "scripted", peer: None };
    let handled = json!({"seq": [post("/handled/nope"), post("/fallback")]});
    let undone = json!({"seq": [post("/made"), {"compensate": [post("/undo/nope,ok")]}]});
    let runs = [
        host.fail_after("same", post("/same/nope,ok")).await?,
        host.fail_after("changed", post("/changed/{setting}/nope")).await?,
        host.fail_after("busy", json!({"call": {"method": "POST", "path": "/busy/busy,ok", "attempts": 1}})).await?,
        host.fail_after("handled", handled).await?,
        host.fail_after("undone", undone).await?,
        host.fail_after("again", post("/again/nope,ok")).await? + " --from-start",
    ];
    host.fix().await?;

    for run in runs {
        host.exits_with(0, &format!("run replay {run}")).await?;
    }
    host.env.harness.settle().await?;
    // A refusal spends its key, as a `400` does. One that the flow has coped with is reused.
    let counts = ["/same", "/changed", "/busy", "/handled", "/fallback", "/made", "/undo", "/again"];
    assert_eq!(
        counts.map(|path| host.env.count(path)),
        [(2, 2), (2, 2), (2, 1), (1, 1), (1, 1), (1, 1), (2, 2), (2, 2)]
    );
    assert_eq!(host.env.harness.admin().get("/api/v1/events?status=failed").await?["items"], json!([]));
    Ok(())
}
