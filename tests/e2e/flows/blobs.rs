//! Blobs, which are response bodies that the host keeps in its object store: storing, reading, attaching them to
//! requests, and deleting them again.

mod file_api;
mod hosts;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use sqlx::{ConnectOptions, Connection as _};

use self::file_api::{FileApi, content, receipt};
use super::*;

/// Part of the API's base URL, and so a secret.
const QUERY: &str = "key=a-secret-of-23-letters";
const MIB: usize = 1 << 20;

/// Starts a host whose destination `api` is a [`FileApi`].
async fn start(manifest: &str, settings: &str) -> anyhow::Result<(TestEnv, FileApi)> {
    let api = FileApi::start().await?;
    let mut env = TestEnv::prepare(manifest, &format!("[objects]\nreserve_mib = 0\n{settings}")).await?;
    reconfigure(&env, &format!("{}/api", env.api.address), &format!("{}/api?{QUERY}", api.address))?;
    env.harness.restart().await?;
    Ok((env, api))
}

fn reconfigure(env: &TestEnv, old: &str, new: &str) -> anyhow::Result<()> {
    let config = &env.harness.deployment.host.config;
    Ok(fs::write(config, fs::read_to_string(config)?.replace(old, new))?)
}

fn get(behaviour: &str, size: usize) -> Value {
    call(&format!("/{behaviour}/{size}"))
}

/// Sends a range of the latest blob.
fn put(behaviour: &str, range: &Value) -> Value {
    json!({"call": {"method": "PUT", "path": format!("/{behaviour}/0"), "blob": range}})
}

/// Returns the files of all blobs.
fn files(env: &TestEnv) -> anyhow::Result<Vec<PathBuf>> {
    let store = fs::read_dir(env.harness.deployment.host.data.join("blobs"))?.next().context("no store")??;
    let blobs = fs::read_dir(store.path())?
        .flatten()
        .filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"blob_"));
    Ok(blobs.map(|entry| entry.path()).collect())
}

/// Waits until there are `count` files, and the tenant's blobs have `bytes` in total.
async fn await_stored(env: &TestEnv, tenant: &str, count: usize, bytes: usize) -> anyhow::Result<()> {
    let stored = async || {
        let mut tenant = env.harness.admin().get(&format!("/api/v1/tenants/{tenant}")).await?;
        Ok((files(env)?.len(), tenant["storage"]["blob_bytes"].take()))
    };
    wait::until("the blobs are as expected", stored, |stored| *stored == (count, bytes.into())).await.map(drop)
}

async fn await_entry(api: &FileApi, entry: &str) -> anyhow::Result<()> {
    wait::until(entry, async || Ok(api.count(entry)), |count| *count > 0).await.map(drop)
}

/// Measures how far the host's resident memory has risen above its size when this was created.
struct MemoryRise {
    status: String,
    initial_kib: usize,
}

impl MemoryRise {
    fn start(env: &TestEnv) -> anyhow::Result<Self> {
        let pid = env.harness.host()?.pid()?.as_raw_nonzero();
        // Resets the peak.
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        let status = format!("/proc/{pid}/status");
        Ok(Self { initial_kib: Self::read(&status, "VmRSS:")?, status })
    }

    fn read(status: &str, field: &str) -> anyhow::Result<usize> {
        let text = fs::read_to_string(status)?;
        let value = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
        Ok(value.context("no such field")?.parse()?)
    }

    fn peak_mib(&self) -> anyhow::Result<usize> {
        Ok(Self::read(&self.status, "VmHWM:")?.saturating_sub(self.initial_kib) / 1_024)
    }
}

/// The memory that the host needs for a transfer does not depend on the transfer's size.
#[tokio::test(flavor = "multi_thread")]
async fn large_file_is_copied_across_kills_in_little_memory() -> anyhow::Result<()> {
    let size = std::env::var("FOREBAY_BLOB_MB").map_or(Ok(64), |size| size.parse())? * 1_000_000;
    let (mut env, api) = start("", "").await?;
    // The pack is compiled in the background.
    env.run("warm", json!([get("plain", 1)])).await?;
    let (mut memory, mut rises) = (MemoryRise::start(&env)?, Vec::new());
    let event = env.send("k", json!([get("stall", size), put("stall", &json!({}))])).await?;
    for stall in ["stalled GET", "stalled PUT"] {
        await_entry(&api, stall).await?;
        rises.push(memory.peak_mib()?);
        env.crash().await?;
        memory = MemoryRise::start(&env)?;
    }
    assert_eq!(env.results(&event).await?, [format!("200 blob {size}"), format!("200 {}", receipt(content(size)))]);
    rises.push(memory.peak_mib()?);
    println!("copied {size} bytes; the memory of the three processes rose by {rises:?} MiB");
    assert!(rises.iter().all(|rise| *rise < 50), "{rises:?}");
    assert_eq!([api.count("GET stall"), api.count("PUT stall")], [2, 2]);
    await_stored(&env, TENANT, 1, size).await
}

/// A 2xx status for an incomplete upload is uncertain, and that request is not repeated.
#[tokio::test(flavor = "multi_thread")]
async fn incomplete_upload_that_may_have_taken_effect_is_not_repeated() -> anyhow::Result<()> {
    let (env, api) = start("", "").await?;
    for (behaviour, option, value, reason) in [
        ("deaf", "timeout_ms", json!(1_000), "HTTP 202, but the upload is incomplete: the destination stopped"),
        ("early-held", "timeout_ms", json!(60_000), "HTTP 202, but the upload is incomplete: this host cannot"),
        ("held", "report_uncertain", json!(true), "the upload is incomplete: this host cannot"),
    ] {
        let (mut upload, entry) = (put(behaviour, &json!({})), format!("PUT {behaviour}"));
        upload["call"][option] = value;
        // The file is larger than the buffers of a connection.
        let event = env.send(behaviour, json!([get("plain", 24 * MIB), upload])).await?;
        await_entry(&api, &entry).await?;
        if behaviour != "deaf" {
            files(&env)?.into_iter().try_for_each(fs::remove_file)?;
            api.release();
        }
        assert_eq!(env.results(&event).await?[1], "error uncertain", "{behaviour}");
        let step = env.finished(&event, 0).await?["steps"][1].to_string();
        assert!(step.contains(reason), "{step}");
        assert_eq!(api.count(&entry), 1, "{behaviour}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_quotas_erasure_and_retention_apply() -> anyhow::Result<()> {
    let (mut env, _) = start("blob_mib = 4", "[retention]\nstart_after_seconds = 0\n").await?;
    env.forebay("tenant create acme --quota-mib 3").await?;
    for (tenant, size, setting) in [(TENANT, 4 * MIB + 1, "limits.blob_mib"), ("acme", 3 * MIB, "--quota-mib")] {
        let ops = json!([get("plain", size), get("unsized", size), get("unsized", MIB)]);
        let event = env.send_to(tenant, json!({"key": "k", "ops": ops})).await?;
        assert_eq!(env.results(&event).await?, ["error too_large", "error too_large", "200 blob 1048576"]);
        let step = env.finished(&event, 0).await?["steps"][1].to_string();
        assert!(step.contains(setting), "{step}");
    }
    await_stored(&env, "acme", 2, MIB).await?;
    env.forebay("tenant delete acme --yes").await?;
    assert_eq!(files(&env)?.len(), 1);

    // The newest event and message are never deleted.
    env.run("k", json!([get("plain", 1)])).await?;
    env.harness.stop().await?;
    let database = env.harness.deployment.host.data.join("forebay.sqlite");
    let mut connection = sqlx::sqlite::SqliteConnectOptions::new().filename(database).connect().await?;
    let backdate = "UPDATE work_item SET finished_at = 1000; UPDATE message SET finished_at = 1000";
    sqlx::raw_sql(backdate).execute(&mut connection).await?;
    connection.close().await?;
    env.harness.restart().await?;
    await_stored(&env, TENANT, 0, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_blobs_are_private_and_missing_ones_are_reported() -> anyhow::Result<()> {
    let (mut env, _) = start("", "").await?;
    env.run("k", json!([get("plain", MIB), get("plain", MIB)])).await?;
    env.harness.stop().await?;
    let (data, backup) = (env.harness.deployment.host.data.clone(), env.harness.deployment.path().join("backup"));
    let copy = async |command: &str| {
        let mut forebay = tokio::process::Command::new(crate::support::paths::binary());
        let output = forebay.args([command, "--json", "--data"]).arg(&data).arg(&backup).output().await?;
        assert!(output.status.success() && String::from_utf8(output.stderr)?.contains("`objects.location`"));
        anyhow::Ok(serde_json::from_slice::<Value>(&output.stdout)?)
    };
    fs::write(&files(&env)?[0], "truncated")?;
    assert_eq!(copy("backup").await?["missing_blobs"], 1);
    fs::remove_dir_all(data.join("blobs"))?;
    let restored = copy("restore").await?;
    assert_eq!(restored["missing_blobs"], 1);

    let (copies, file) = (backup.with_extension("blobs"), files(&env)?.remove(0));
    let copied_file = copies.join(file.strip_prefix(data.join("blobs"))?);
    let replaced = PathBuf::from(restored["replaced"].as_str().context("nothing was replaced")?);
    for path in [&copies, &copied_file, &data.join("blobs"), &file, &replaced] {
        assert_eq!(fs::metadata(path)?.permissions().mode() & 0o077, 0, "{}", path.display());
    }
    fs::remove_dir_all(copies)?;
    fs::remove_file(file)?;
    assert_eq!(copy("restore").await?["missing_blobs"], 2);
    Ok(())
}

/// If the object store fails, or a host cannot find a blob, the operation is retried. That spends neither a step's
/// attempts nor a failure budget, and does not count against a destination's circuit.
#[tokio::test(flavor = "multi_thread")]
async fn missing_blob_delays_runs_until_it_is_restored() -> anyhow::Result<()> {
    let (mut env, api) = start("", "").await?;
    let wait = json!({"wait": {"name": "go", "key": "k"}});
    let mut events = Vec::new();
    for (key, op) in [("a", put("plain", &json!({}))), ("b", json!({"read_blob": {"length": 1}}))] {
        events.push(env.send(key, json!([get("plain", MIB), wait, op])).await?);
        env.waiting_at(&events[events.len() - 1], 1).await?;
    }
    let (data, backup) = (env.harness.deployment.host.data.clone(), env.harness.deployment.path().join("backup"));
    let arguments = format!("--data {} {}", data.display(), backup.display());
    env.forebay(&format!("backup {arguments}")).await?;
    files(&env)?.into_iter().try_for_each(fs::remove_file)?;
    let signals = json!([{"signal": {"name": "go", "key": "k"}}, {"signal": {"name": "go", "key": "k"}}]);
    env.run("c", signals.clone()).await?;

    // Both outlast their budgets of attempts and failures.
    env.item(&events[0], 0, |run| run["steps"][2]["failed_attempts"][4].is_object()).await?;
    let run = env.item(&events[1], 0, |run| run["attempt"].as_u64() > Some(5)).await?;
    assert!(run["finished_at"].is_null() && api.count("PUT plain") == 0, "{run}");
    let findings = env.harness.admin().get("/readyz").await?.to_string();
    assert!(findings.contains("the same `objects.location`"), "{findings}");

    env.harness.stop().await?;
    env.forebay(&format!("restore {arguments}")).await?;
    // Nothing more fits on the disk. The response to a write goes to the database, whereas a read is repeated.
    reconfigure(&env, "reserve_mib = 0", "reserve_mib = 1_000_000_000")?;
    env.harness.restart().await?;
    env.forebay("rewind --release").await?;
    env.run("c", signals).await?;
    assert_eq!(env.results(&events[0]).await?[2], format!("200 {}", receipt(content(MIB))));
    assert_eq!(env.results(&events[1]).await?[2], "read 0");
    let write = json!({"call": {"method": "POST", "path": format!("/full/{MIB}")}});
    env.send("e", json!([get("full", MIB)])).await?;
    assert_eq!(env.run("d", json!([write])).await?[0], env.results(&events[0]).await?[0]);
    wait::until("the read is repeated", async || Ok(api.count("GET full")), |count| *count > 5).await?;
    assert_eq!(api.count("POST full"), 1);
    Ok(())
}

/// Runs `forebay backup` or `forebay restore` with the file `backup` of the deployment.
async fn back_up_or_restore(env: &TestEnv, command: &str) -> anyhow::Result<String> {
    let (data, backup) = (&env.harness.deployment.host.data, env.harness.deployment.path().join("backup"));
    let mut forebay = tokio::process::Command::new(crate::support::paths::binary());
    crate::support::programs::run(forebay.args([command, "--json", "--data"]).arg(data).arg(backup)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_refuses_a_changed_blob_and_repairs_one_in_the_data_directory() -> anyhow::Result<()> {
    let (mut env, _) = start("", "").await?;
    env.run("k", json!([get("plain", MIB)])).await?;
    env.harness.stop().await?;
    back_up_or_restore(&env, "backup").await?;
    let file = files(&env)?.remove(0);
    let copy = env.harness.deployment.path().join("backup.blobs");
    let copy = copy.join(file.strip_prefix(env.harness.deployment.host.data.join("blobs"))?);
    let intact = fs::read(&file)?;
    let mut changed = intact.clone();
    changed[MIB / 2] ^= 1;
    for contents in [&changed[..], &intact[1..]] {
        fs::write(&copy, contents)?;
        let error = back_up_or_restore(&env, "restore").await.unwrap_err().to_string();
        assert!(error.contains("blob_") && error.contains("checksum"), "{error}");
    }
    fs::write(&copy, &intact)?;
    fs::write(&file, changed)?;
    back_up_or_restore(&env, "restore").await?;
    assert!(fs::read(&file)? == intact);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn response_to_a_write_is_in_a_backup_although_the_object_store_refused_it() -> anyhow::Result<()> {
    let (mut env, api) = start("", "").await?;
    env.harness.stop().await?;
    reconfigure(&env, "reserve_mib = 0", "reserve_mib = 1_000_000_000")?;
    env.harness.restart().await?;
    let write = json!({"call": {"method": "POST", "path": format!("/plain/{MIB}")}});
    assert_eq!(env.run("k", json!([write])).await?, [format!("200 blob {MIB}")]);
    let report: Value = serde_json::from_str(&back_up_or_restore(&env, "backup").await?)?;
    assert_eq!((&report["missing_blobs"], api.count("POST plain")), (&json!(0), 1));
    Ok(())
}

mod smoke {
    use super::*;

    /// A response body becomes a blob if it exceeds `limits.response_kib`, or if the request has the option `store`.
    /// Only runs of the blob's own tenant and pack can read or send it.
    #[tokio::test(flavor = "multi_thread")]
    async fn blobs_are_read_and_attached_in_ranges() -> anyhow::Result<()> {
        let (env, api) = start("", "").await?;
        let (size, whole) = (8 * MIB, json!({}));
        let file = content(size).collect::<Vec<_>>().concat();
        let sent = |bytes: &[u8]| format!("200 {}", receipt([bytes.to_vec()]));
        let range = json!({"offset": 65_521, "length": 5});
        let child = json!({"child": {"ops": [{"read_blob": range}, "return_results"]}});
        let uploads = [put("plain", &range), put("moved", &whole), put("flaky", &whole), put("early", &whole)];
        let results =
            env.run("k", json!([get("unsized", size), {"read_blob": range}, child, {"seq": uploads}])).await?;
        assert_eq!(results[..3], [&format!("200 blob {size}"), "read 65521", r#"result ["read 65521"]"#]);
        assert_eq!(results[3..], [sent(b"65521"), sent(&file), sent(&file), "202 ".to_owned()]);
        let received = async || Ok(api.count(&receipt(content(size))));
        wait::until("the upload that was accepted early is complete", received, |count| *count >= 4).await?;

        let store = json!({"call": {"path": "/plain/1", "store": true}});
        let ops = json!([get("echo", 50_000), put("plain", &whole), get("plain", 1), store, "blob_id"]);
        let results = env.run("k", ops).await?;
        assert_eq!(results[1..4], [&sent(&vec![b'*'; 50_000 * QUERY.len()]), "200 0", "200 blob 1"]);

        let (id, requests) = (&results[4]["id ".len()..], api.count("PUT plain"));
        let script =
            |size: u32, op: &Value| json!({"key": "k", "blob": {"id": id, "offset": 0, "size": size}, "ops": [op]});
        let (upload, read) = (put("plain", &whole), json!({"read_blob": {}}));
        assert_eq!(env.results(&env.send_to(TENANT, script(1, &read)).await?).await?, ["read 0"]);
        assert_eq!(env.results(&env.send_to(TENANT, script(2, &upload)).await?).await?, ["error failed"]);
        assert_eq!(env.results(&env.send_to("other", script(1, &upload)).await?).await?, ["error failed"]);
        let failure = env.finished(&env.send_to("other", script(1, &read)).await?, 0).await?["failure"].to_string();
        assert!(failure.contains("does not exist in this tenant and pack"), "{failure}");
        assert_eq!(api.count("PUT plain"), requests);
        Ok(())
    }
}
