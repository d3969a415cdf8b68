//! With its default limits, a flow parses any webhook that intake accepts, and sends it on.

use bytes::Bytes;
use data_encoding::BASE64;
use http::Request;
use http_body_util::Full;

use super::*;

const MIB: usize = 1 << 20;

/// Prepares a host that also serves the pack `ts-large`.
async fn prepare() -> anyhow::Result<TestEnv> {
    let mut env = TestEnv::prepare("", "deadline_ms = 60_000").await?;
    env.harness.deployment.host.packs.push(paths::pack("ts-large"));
    // A debug build on a busy machine is slow.
    env.set_env(&[("FOREBAY_FLOW_DEADLINE_MS", "10000"), ("FOREBAY_INTAKE_DEADLINE_MS", "60000")]);
    Ok(env)
}

/// Returns a push of just under `bytes`, written as `JSON.stringify` would.
fn push(action: &str, path: &str, bytes: usize) -> Bytes {
    let commit = |index: usize| {
        let author = json!({"name": "Zoë", "email": "zoe@example.com"});
        let id = format!("{index:040x}");
        json!({"id": id, "message": "Fix it", "author": author, "added": [], "modified": ["README.md"]}).to_string()
    };
    let commits = Vec::from_iter((0..(bytes - 100) / (commit(0).len() + 1)).map(commit)).join(",");
    format!(r#"{{"action":"{action}","path":"{path}","commits":[{commits}]}}"#).into()
}

/// Sends a webhook until intake has room for it, as a provider would, and returns its run once that has ended.
async fn deliver(env: &TestEnv, body: &Bytes) -> anyhow::Result<Value> {
    let send = async || {
        let request = Request::post(format!("/in/{TENANT}/large")).header("host", "localhost");
        let request = request.header("content-type", "application/json").body(Full::new(body.clone()))?;
        event_ids(&Connection::open(env.harness.deployment.host.intake).await?.send(request).await?)
    };
    env.finished(&wait::until("the webhook is accepted", send, |_| true).await?[0], 0).await
}

/// Checks that the run succeeds, and returns the bodies that the API has received since the last call.
async fn relay(env: &TestEnv, body: &Bytes) -> anyhow::Result<Vec<Bytes>> {
    let run = deliver(env, body).await?;
    ensure!(run["status"] == "succeeded", "{}", run["failure"]);
    env.await_requests("/api", 1).await?;
    Ok(env.requests.lock().drain(..).map(|request| request.body).collect())
}

mod slow {
    use super::*;

    #[apply(one_and_two_hosts)]
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn bodies_beyond_a_row_are_sent_whole() -> anyhow::Result<()> {
        let mut env = prepare().await?;
        env.start_hosts().await?;
        // The second attempt has its body from the journal.
        let retried = push("json", "/busy,ok", 6 * MIB);
        assert!(relay(&env, &retried).await? == [retried.clone(), retried]);
        let message = push("message", "", 6 * MIB);
        assert!(relay(&env, &message).await? == [message]);
        let file = push("base64", "/ok", 4 * MIB);
        assert!(relay(&env, &file).await? == [json!({"content": BASE64.encode(&file)}).to_string()]);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn failure_for_memory_names_the_line_and_the_limit_of_a_small_host() -> anyhow::Result<()> {
        let mut env = prepare().await?;
        env.set_env(&[("FOREBAY_MEMORY_GUEST_MAX_MIB", "64"), ("FOREBAY_INBOUND_FAILURES_MAX", "1")]);
        env.harness.restart().await?;
        let failure = deliver(&env, &push("hoard", "", 2 * MIB)).await?["failure"].to_string();
        assert!(failure.contains("more than 64 MiB") && failure.contains("pack.ts:8:"), "{failure}");
        assert!(!failure.contains("alloc"), "{failure}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn request_beyond_the_limit_names_its_line() -> anyhow::Result<()> {
        let mut env = prepare().await?;
        env.set_env(&[("FOREBAY_INBOUND_FAILURES_MAX", "1")]);
        env.harness.restart().await?;
        let failure = deliver(&env, &push("oversize", "", 1_000)).await?["failure"].to_string();
        assert!(failure.contains("`limits.output_kib`") && failure.contains("pack.ts:9:"), "{failure}");
        Ok(())
    }
}

#[cfg(target_os = "linux")]
mod extended {
    use forebay_testkit::cgroup::Cgroup;
    use futures_util::future::try_join_all;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs cgroups node"]
    async fn webhooks_of_25_mib_pass_through_a_host_of_1_gib() -> anyhow::Result<()> {
        let limit = Cgroup::with_memory(1_024)?;
        let mut env = prepare().await?;
        limit.apply(&mut env.harness.deployment.host);
        env.harness.restart().await?;
        let body = push("json", "/ok", 25 * MIB);
        let outcome = async {
            ensure!(relay(&env, &body).await? == [body.clone()], "the webhook was not sent on whole");
            try_join_all((0..10).map(|_| deliver(&env, &body))).await
        };
        let outcome = outcome.await;
        // The cgroup can be removed only once the host has ended.
        let mut process = env.harness.take_host()?;
        assert_eq!(process.exit_status()?, None, "the host has died");
        let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()?.as_raw_nonzero()))?;
        println!("{:?}", status.lines().find(|line| line.starts_with("VmHWM")));
        process.kill().await?;
        for run in outcome? {
            assert_eq!(run["status"], "succeeded", "{}", run["failure"]);
        }
        assert_eq!(env.requests.lock().iter().filter(|request| request.body == body).count(), 10);
        Ok(())
    }
}
