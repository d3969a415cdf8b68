//! Blobs on several hosts, with and without a shared object store.

use forebay_testkit::database::cluster::{Cluster, Replication, Topology};
use forebay_testkit::{local_servers, moto};

use super::*;
use crate::operations::doctor::{await_finding, doctor, finding};

const CHECK: &str = "object store";
const SIZE: usize = 2_000_000;
const COPIES: usize = 12;

/// Starts a host whose destinations `api` and `sink` are both `api`. `objects` has the keys of its `[objects]`.
async fn join(api: &FileApi, database: &str, objects: &str) -> anyhow::Result<TestEnv> {
    let mut env = prepare(api, database, objects).await?;
    env.harness.restart().await?;
    Ok(env)
}

async fn prepare(api: &FileApi, database: &str, objects: &str) -> anyhow::Result<TestEnv> {
    let settings =
        format!("[objects]\nreserve_mib = 0\n{objects}\n[database]\nurl = '{database}'\n[store]\nshards = 6");
    let env = TestEnv::prepare("", &settings).await?;
    for old in [format!("{}/api", env.api.address), format!("{}/sink", env.harness.sink.address())] {
        reconfigure(&env, &old, &format!("{}/api", api.address))?;
    }
    Ok(env)
}

/// Starts runs that each copy a file from one destination to the other, on all `hosts` in turn.
async fn start_copies(hosts: &[&TestEnv], count: usize) -> anyhow::Result<Vec<String>> {
    let mut upload = put("plain", &json!({}));
    upload["call"]["to"] = "sink".into();
    let mut events = Vec::new();
    for (index, host) in hosts.iter().cycle().take(count).enumerate() {
        events.push(host.send(&index.to_string(), json!([get("plain", SIZE), upload])).await?);
    }
    Ok(events)
}

async fn assert_copied(host: &TestEnv, api: &FileApi, events: &[String]) -> anyhow::Result<()> {
    let intact = receipt(content(SIZE));
    for event in events {
        assert_eq!(host.results(event).await?, [format!("200 blob {SIZE}"), format!("200 {intact}")]);
    }
    assert!(api.count(&intact) >= events.len());
    Ok(())
}

/// A host reports a failure if it does not find the objects of another running host. While it cannot see the objects of
/// an older host, it postpones the downloads that can be repeated.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn hosts_without_a_shared_location_say_so_and_lose_no_copy() -> anyhow::Result<()> {
    let api = FileApi::start().await?;
    let database = Backend::current().create_database();
    let join_with_own_disk = async || {
        let mut host = prepare(&api, &database, "").await?;
        let data = host.harness.deployment.host.data.display().to_string();
        host.harness.deployment.host.env.push(("FOREBAY_OBJECTS_LOCATION", data));
        host.harness.restart().await?;
        anyhow::Ok(host)
    };
    let mut first = join_with_own_disk().await?;
    assert_eq!(doctor(&first.harness, &[]).await?.0, Some(0), "a single host needs no shared location");

    let mut second = join_with_own_disk().await?;
    for host in [&second.harness, &first.harness] {
        await_finding(host, CHECK, "`objects.location`").await?;
        assert!(fs::read_to_string(&host.deployment.host.log)?.contains("cannot see the objects of other hosts"));
        let (code, report) = doctor(host, &[]).await?;
        assert!(code == Some(1) && finding(&report, CHECK).contains("`objects.location`"), "{report}");
    }
    let events = start_copies(&[&first, &second], COPIES).await?;

    // Only the first host has stored blobs, so nothing needs to be copied.
    second.harness.stop().await?;
    assert!(files(&second)?.is_empty());
    let location = first.harness.deployment.host.data.display().to_string();
    second.harness.deployment.host.env.push(("FOREBAY_OBJECTS_LOCATION", location));
    second.harness.restart().await?;
    assert_copied(&second, &api, &events).await?;
    // Readiness reports the result of a periodic check, which may precede the other host's restart.
    let reported = async || Ok(finding(&first.harness.admin().get("/readyz").await?, CHECK));
    wait::until("the first host recovers", reported, |finding| !finding.contains("failure")).await?;
    assert!(finding(&doctor(&second.harness, &[]).await?.1, CHECK).contains("shared by all 2 running hosts"));

    // A host with a new disk takes over, and later gets the blobs.
    first.harness.stop().await?;
    second.harness.stop().await?;
    second.harness.deployment.host.env.pop();
    second.harness.restart().await?;
    await_finding(&second.harness, CHECK, "blobs that were checked are missing").await?;
    assert_eq!(doctor(&second.harness, &[]).await?.0, Some(1));
    for file in files(&first)? {
        let path = file.strip_prefix(&first.harness.deployment.host.data)?;
        fs::copy(&file, second.harness.deployment.host.data.join(path))?;
    }
    assert_eq!(doctor(&second.harness, &[]).await?.0, Some(0));
    await_finding(&second.harness, CHECK, "none").await
}

/// On a database server without `objects.location`, new blobs are kept in the database, so every host can read them and
/// none is lost with a host's disk.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn blobs_outlast_their_host_if_no_location_is_configured() -> anyhow::Result<()> {
    let api = FileApi::start().await?;
    let database = Backend::current().create_database();
    let mut first = join(&api, &database, "").await?;
    first.forebay("lane set sink paused").await?;
    let events = start_copies(&[&first], 1).await?;
    first.waiting_at(&events[0], 1).await?;
    assert!(files(&first)?.is_empty(), "the blob would be lost with this disk");

    let second = join(&api, &database, "").await?;
    let (code, report) = doctor(&second.harness, &[]).await?;
    assert_eq!(code, Some(0), "{report}");
    first.harness.stop().await?;
    second.forebay("lane set sink open").await?;
    assert_copied(&second, &api, &events).await?;
    await_finding(&second.harness, CHECK, "none").await
}

/// This needs `moto` and a replicated database.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs postgres s3"]
    async fn moto_holds_the_blobs_of_three_hosts_through_a_failover() -> anyhow::Result<()> {
        let moto = moto::Server::start("objects").await?;
        let mut cluster = Cluster::start(Topology::Postgres(Replication::Synchronous))?;
        let api = FileApi::start().await?;
        let database = cluster.url();
        let endpoint = moto.endpoint();
        let bucket = |prefix: &str| {
            format!(
                "location = 's3://objects/{prefix}?endpoint={endpoint}'\naccess_key_id = 'a'\nsecret_access_key = 'b'"
            )
        };
        let shared = bucket("shared");
        let first = join(&api, &database, &shared).await?;
        let second = join(&api, &database, &shared).await?;
        let third = join(&api, &database, &shared).await?;
        let hosts = [&first, &second, &third];

        // At the failover, some copies have their blob and wait to upload it, and the others have only just started.
        first.forebay("lane set sink paused").await?;
        let mut events = start_copies(&hosts, COPIES).await?;
        for event in &events[..COPIES / 2] {
            first.waiting_at(event, 1).await?;
        }
        events.extend(start_copies(&hosts, COPIES).await?);
        tokio::task::block_in_place(|| cluster.fail_over())?;
        for host in hosts {
            wait::until("the host writes again", async || host.forebay("lane set sink open").await, |_| true).await?;
        }
        assert_copied(&third, &api, &events).await?;
        for host in hosts {
            await_finding(&host.harness, CHECK, "none").await?;
        }
        let (code, report) = doctor(&second.harness, &[]).await?;
        assert!(code == Some(0) && report.to_string().contains("shared by all 3 running hosts"), "{report}");

        let stray = join(&api, &database, &bucket("other")).await?;
        await_finding(&stray.harness, CHECK, "cannot see the objects of other hosts").await
    }
}
