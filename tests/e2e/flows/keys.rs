//! A request that is repeated after a restore or in a replay must have the same idempotency key, so that its receiver
//! can recognize it. To *draw* is to take random values, which must be repeated in the same way.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Context;
use forebay_testkit::apply;
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::TENANT;
use forebay_wasm::PackFile;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{TestEnv, dialects_outside_ci, timer};
use crate::support::harness::{event_ids, signed};
use crate::support::programs::run;
use crate::support::{paths, wait};

const FORWARD: &str = "\n[forward.github]\nverify = 'github'\nto = ['sink']\n";

fn post(path: &str) -> Value {
    json!({"call": {"method": "POST", "path": path}})
}

/// A request whose path has secure random bytes in it, as the body or a header of a client's request would.
fn post_drawn(prefix: &str, status: u16) -> Value {
    json!({"seq": [{"secure_bytes": 16}, post(&format!("{prefix}/{{last}}/{status}"))]})
}

/// Starts a host whose pack deduplicates by `id`.
async fn start() -> anyhow::Result<TestEnv> {
    let database = match Backend::current() {
        Backend::Sqlite => String::new(),
        server => format!("[database]\nurl = '{}'\n[store]\nshards = 1\n", server.create_database()),
    };
    let mut env = TestEnv::prepare("", &format!("idempotency_key_hours = 24\n{database}{FORWARD}")).await?;
    let file = env.harness.deployment.host.packs[0].clone();
    let PackFile { manifest_text, component, .. } = PackFile::parse(&fs::read(&file)?)?;
    let manifest = manifest_text.replace(r#"dedup_key = "none""#, "dedup_key = { pointer = '/id' }");
    fs::write(&file, PackFile::encode(&manifest, &component)?)?;
    let dir = env.harness.deployment.path().join("pack");
    fs::create_dir_all(dir.join("fixtures"))?;
    fs::write(dir.join("pack.toml"), format!("build = {{ kind = 'component' }}\n{manifest}"))?;
    fs::write(dir.join("component.wasm"), component)?;
    env.harness.restart().await?;
    Ok(env)
}

impl TestEnv {
    /// Runs `backup` or `restore`.
    async fn copy_store(&self, command: &str) -> anyhow::Result<()> {
        let deployment = &self.harness.deployment;
        let file = deployment.path().join("backup.sqlite");
        run(Command::new(paths::binary()).args([command, "--data"]).arg(&deployment.host.data).arg(file))
            .await
            .map(drop)
    }

    /// Waits for `count` requests, and removes them from the log. Returns their paths and keys, sorted.
    async fn take_requests(&self, count: usize) -> anyhow::Result<Vec<(String, String)>> {
        self.await_requests("/api", count).await?;
        let mut taken = Vec::new();
        for request in self.requests.lock().drain(..) {
            taken.push((request.path.clone(), request.headers["x-key"].to_str()?.to_owned()));
        }
        taken.sort();
        Ok(taken)
    }

    /// Waits for the run with this index to end, and returns the paths of the `count` requests that it has made.
    async fn paths_of(&self, event: &str, index: usize, count: usize) -> anyhow::Result<Vec<String>> {
        self.finished(event, index).await?;
        Ok(self.take_requests(count).await?.into_iter().map(|(path, _)| path).collect())
    }
}

/// Sends webhooks that cause every kind of request and message. Returns their paths and keys, sorted.
///
/// The branch `first` overtakes `second`.
async fn cause_effects(env: &TestEnv, first: &str, second: &str) -> anyhow::Result<Vec<(String, String)>> {
    let earlier = env.harness.sink.received().len();
    let latch = env.hold(&format!("/api/{second}/1"));
    let branch = |name: &str| json!({"seq": [post(&format!("/{name}/1")), post(&format!("/{name}/2"))]});
    let child = json!({"child": {"ops": [post("/same"), post_drawn("/child", 200)]}});
    let ops = json!([
        {"join": [branch("a"), branch("b")]},
        post("/same"),
        post("/same"),
        post_drawn("/drawn", 200),
        post("/{random}/ok"),
        child,
        child,
        timer("later", 1, &json!([post("/same"), post_drawn("/timer", 200)])),
    ]);
    let ops = [ops, json!([post("/same"), {"emit": "sink"}, {"emit": "sink"}])];
    for (tenant, id, ops) in [(TENANT, 1, &ops[0]), (TENANT, 2, &ops[1]), (TENANT, 3, &ops[1]), ("other", 2, &ops[1])] {
        env.send_to(tenant, json!({"id": id, "key": "k", "ops": ops})).await?;
    }
    event_ids(&env.harness.deliver(&signed("1", "push", "{}")).await?)?;
    env.await_requests(&format!("/api/{first}/2"), 1).await?;
    latch.open();

    let mut effects = env.take_requests(17).await?;
    let messages = async || Ok(env.harness.sink.received().len() - earlier);
    wait::until("the messages arrive", messages, |count| *count >= 7).await?;
    effects.extend(env.harness.sink.received().into_iter().skip(earlier).map(|message| (message.path, message.id)));
    effects.sort();
    Ok(effects)
}

/// Events that are stored again after a rewind draw the same random values, and make their requests with the same
/// idempotency keys, in whatever order their steps start.
#[tokio::test(flavor = "multi_thread")]
async fn webhooks_that_a_restore_has_lost_repeat_their_keys() -> anyhow::Result<()> {
    let mut env = start().await?;
    env.copy_store("backup").await?;
    let lost = cause_effects(&env, "a", "b").await?;
    assert_eq!(BTreeSet::from_iter(lost.iter().map(|(_, key)| key)).len(), lost.len(), "{lost:#?}");
    env.harness.kill().await?;
    env.copy_store("restore").await?;
    env.harness.restart().await?;
    // The steps now have other numbers.
    assert_eq!(cause_effects(&env, "b", "a").await?, lost);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn run_and_replay_repeat_the_keys_of_the_steps_that_a_restore_has_lost() -> anyhow::Result<()> {
    let mut env = start().await?;
    let ops = json!([{"wait": {"name": "go", "key": "k"}}, post("/pay/400"), {"reject_unless": "fixed"}]);
    let event = env.send("k", ops).await?;
    env.waiting_at(&event, 0).await?;
    env.copy_store("backup").await?;
    let mut histories = Vec::new();
    for _ in 0..2 {
        env.forebay(&format!("run signal scripted go k --tenant {TENANT}")).await?;
        env.finished(&event, 0).await?;
        env.forebay(&format!("run replay {event}")).await?;
        env.finished(&event, 1).await?;
        histories.push(env.take_requests(2).await?);
        env.harness.kill().await?;
        env.copy_store("restore").await?;
        env.harness.restart().await?;
        env.forebay("rewind --release").await?;
    }
    assert_ne!(histories[0][0], histories[0][1]);
    assert_eq!(histories[0], histories[1]);
    Ok(())
}

/// Returns for each path of `after` whether it is also in `before`.
fn is_same(before: &[String], after: &[String]) -> Vec<bool> {
    after.iter().map(|path| before.contains(path)).collect()
}

/// If a replay sends a write again that was rejected with a 4xx status, it draws new random values for that write. An
/// idempotency key that a client library drew at random is therefore new to the API.
#[apply(dialects_outside_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn replay_draws_anew_only_for_rejected_writes() -> anyhow::Result<()> {
    let env = start().await?;
    let fail = json!({"reject_unless": "fixed"});

    // A value in any form changes in each replay, also in one that starts over.
    let event = env.send("a", json!([post("/1/{random}/200"), post("/2/{random}/400"), fail])).await?;
    let mut seen = env.paths_of(&event, 0, 2).await?;
    for (index, options, expected) in
        [(1, "", &[false][..]), (2, "", &[false]), (3, " --from-start --allow-repeats", &[true, false])]
    {
        env.forebay(&format!("run replay {event}{options}")).await?;
        let paths = env.paths_of(&event, index, expected.len()).await?;
        assert_eq!(is_same(&seen, &paths), expected, "{seen:?}, {paths:?}");
        seen.extend(paths);
    }

    // Of the writes of one segment, the success is not repeated, and the one that may have taken effect keeps its value.
    let join = json!({"join": [post_drawn("/1", 200), post_drawn("/2", 400), post_drawn("/3", 502)]});
    let event = env.send("b", json!([join, fail])).await?;
    let seen = env.paths_of(&event, 0, 3).await?;
    env.forebay(&format!("run replay {event} --allow-repeats")).await?;
    let mut paths = env.paths_of(&event, 1, 2).await?;
    paths.dedup();
    assert_eq!(is_same(&seen, &paths), [false, true], "{seen:?}, {paths:?}");

    // The tools that repeat a replay give it the values that it had.
    let event = env.send("d", json!([post_drawn("/1", 400)])).await?;
    let original = env.finished(&event, 0).await?;
    env.forebay(&format!("run replay {event}")).await?;
    let replay = env.finished(&event, 1).await?;
    assert_ne!(replay["note"], original["note"]);
    let verified: Value = serde_json::from_str(&env.forebay(&format!("event verify {event} --json")).await?)?;
    assert!(verified["same"].as_u64() >= Some(1), "{verified}");
    let dir = env.harness.deployment.path().join("pack");
    let export = format!("event fixture {}", replay["id"].as_str().context("no ID")?);
    fs::write(dir.join("fixtures/run.request.json"), env.forebay(&export).await?)?;
    env.forebay(&format!("pack test {} --bless", dir.display())).await?;
    let expected: Value = serde_json::from_slice(&fs::read(dir.join("fixtures/run.expected.json"))?)?;
    assert_eq!(expected[0]["events"][0]["note"], replay["note"]);
    Ok(())
}

/// In CI, the store's `redraws` have these cases.
mod extended {
    use super::*;

    /// After a status such as `409`, an earlier attempt may still take effect, so every key stays the same.
    #[tokio::test(flavor = "multi_thread")]
    async fn replay_keeps_the_values_of_handled_rejections_and_of_conflicts() -> anyhow::Result<()> {
        let env = start().await?;
        let fail = json!({"reject_unless": "fixed"});

        // A rejection that the flow has handled is taken over, unless the replay starts over.
        let event = env.send("c", json!([post_drawn("/1", 400), post_drawn("/2", 200), fail])).await?;
        let seen = env.paths_of(&event, 0, 2).await?;
        env.forebay(&format!("run replay {event}")).await?;
        assert_eq!(env.paths_of(&event, 1, 0).await?, [""; 0]);
        env.forebay(&format!("run replay {event} --from-start --allow-repeats")).await?;
        assert_eq!(is_same(&seen, &env.paths_of(&event, 2, 2).await?), [false, true]);

        // A 409 can mean that an earlier attempt is still running, so neither the drawn key nor the host's changes.
        let event = env.send("e", json!([post_drawn("/1", 409), fail])).await?;
        let run = env.finished(&event, 0).await?;
        let first = env.take_requests(1).await?;
        assert_eq!(run["steps"][0]["idempotency_key"], first[0].1);
        env.forebay(&format!("run replay {event}")).await?;
        env.finished(&event, 1).await?;
        assert_eq!(env.take_requests(1).await?, first);
        Ok(())
    }
}
