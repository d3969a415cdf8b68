//! The host must stay within its memory budgets for all guests together, and for the responses to their requests.

use super::*;

/// Returns a figure of the host's `/proc/PID/status`, in MiB.
fn memory_mib(env: &TestEnv, name: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", env.harness.host()?.pid()?.as_raw_nonzero()))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)).context("no such figure")?;
    Ok(line.split_whitespace().nth(1).context("no value")?.parse::<u64>()? >> 10)
}

fn large_reply() -> Reply {
    Reply::Custom { status: StatusCode::OK, headers: Default::default(), body: vec![b'x'; 900_000].into() }
}

/// Large responses to steps share a bounded amount of memory until they are recorded. A response that does not fit is
/// read later, and that wait spends neither its timeout nor an attempt.
#[tokio::test(flavor = "multi_thread")]
async fn large_responses_that_arrive_together_wait_for_memory() -> anyhow::Result<()> {
    const RUNS: usize = 300;
    // This leaves 32 MiB for responses.
    let memory = "[memory]\nguests_mib = 16\nbuffers_mib = 128";
    let env =
        TestEnv::with_api_settings(&format!("in_flight_messages = {RUNS}\ndeadline_ms = 300_000"), memory).await?;
    let latch = Latch::default();
    env.answer("/api/", Reply::After(latch.clone(), Box::new(large_reply())));
    let mut events = Vec::new();
    for key in 0..RUNS {
        events.push(env.send(&key.to_string(), repeat(&key.to_string(), 1, &["api"])).await?);
    }
    env.await_requests("/api/", RUNS).await?;
    let before = memory_mib(&env, "VmRSS")?;
    latch.open();
    for event in &events {
        assert_eq!(env.results(event).await?, ["1"]);
    }
    assert_eq!(env.sent("/api/"), (RUNS, RUNS));
    // The bodies alone have 257 MiB.
    let growth = memory_mib(&env, "VmHWM")? - before;
    assert!(growth < 257, "{growth} MiB");
    Ok(())
}

/// The unit tests of `forebay-wasm` check the budget without filling gigabytes.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn flows_that_allocate_without_end_fail_and_leave_the_host_and_others_alone() -> anyhow::Result<()> {
        const FLOWS: u64 = 64;
        // This is the default budget of a host with 512 MiB.
        let mut env = TestEnv::with_defaults("[memory]\nguests_mib = 128\n[inbound]\nfailures_max = 1").await?;
        let hostile = PackFile::parse(&std::fs::read(paths::pack("hostile"))?)?;
        let manifest = hostile.manifest_text.replace("memory_mib = 16", "memory_mib = 64");
        let path = env.harness.deployment.path().join("greedy.fpk");
        std::fs::write(&path, PackFile::encode(&manifest, &hostile.component)?)?;
        env.harness.kill().await?;
        env.harness.deployment.host.packs.push(path);
        env.harness.restart().await?;
        let before = memory_mib(&env, "VmRSS")?;

        // All of them are claimed at once when the tenant is enabled.
        env.forebay("tenant set demo --state suspended").await?;
        let intake = env.harness.deployment.host.intake;
        let mut events = Vec::new();
        for number in 0..FLOWS {
            let body = json!({"do": "allocate", "number": number});
            events.extend(event_ids(&forebay_testkit::http::post(intake, "/in/demo/hostile", &body).await?)?);
        }
        env.forebay("tenant set demo --state active").await?;
        assert_eq!(env.run("k", repeat("other", 5, &["api"])).await?, ["5"]);
        for event in &events {
            let run = env.finished(event, 0).await?;
            assert!(run["status"] == "failed" && run.to_string().contains("needs more than 64 MiB"), "{run}");
        }
        // The budget, one guest's limit, and the stacks and pool slots of the instances.
        let growth = memory_mib(&env, "VmHWM")? - before;
        assert!(growth <= 128 + 64 + 2 * FLOWS, "{growth} MiB");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn runs_that_grow_before_they_end_leave_no_more_than_the_budget_in_the_pool() -> anyhow::Result<()> {
        const RUNS: usize = 100;
        const BUDGET_MIB: u64 = 128;
        let api = "in_flight_messages = 128\ndeadline_ms = 300_000";
        let env = TestEnv::with_api_settings(api, &format!("[memory]\nguests_mib = {BUDGET_MIB}")).await?;
        let mut runs = Vec::new();
        for key in 0..RUNS {
            let latch = Latch::default();
            env.answer(&format!("/api/{key}/"), Reply::After(latch.clone(), Box::new(large_reply())));
            runs.push((env.send(&key.to_string(), repeat(&key.to_string(), 1, &["api"])).await?, latch));
        }
        env.await_requests("/api/", RUNS).await?;
        let before = memory_mib(&env, "RssAnon")?;
        // One at a time, so that the budget never has a reason to evict any.
        for (event, latch) in runs {
            latch.open();
            assert_eq!(env.results(&event).await?, ["1"]);
        }
        let growth = memory_mib(&env, "RssAnon")?.saturating_sub(before);
        assert!(growth <= BUDGET_MIB, "{growth} MiB");
        Ok(())
    }
}
