//! CLI output and exit codes.

use std::process::Command;

use forebay_testkit::github::Webhook;
use forebay_testkit::receiver::Reply;
use serde_json::Value;

use crate::support::cli::{forebay, json};
use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{cases, paths};

#[tokio::test(flavor = "multi_thread")]
async fn rejections_diagnose_a_wrong_secret() -> anyhow::Result<()> {
    let harness = Harness::start(&["github"]).await?;
    harness.deliver(&Webhook::signed(b"wrong", "one", "ping", "{}")).await?;
    let (code, log) = json(&harness, &["routes", "--rejections", "--tenant", "demo", "--route", "github", "--json"]);
    assert_eq!((code, log["items"][0]["reason"].as_str()), (Some(0), Some("signature_mismatch")));
    assert_eq!(
        json(&harness, &["routes", "--rejections", "--route", "other", "--json"]).1["items"],
        Value::Array(Vec::new())
    );
    let text = String::from_utf8(forebay(&harness, &["routes", "--rejections"]).stdout)?;
    assert!(text.contains("The secret `github` differs") && text.contains("x-hub-signature-256"), "{text}");
    Ok(())
}

#[test]
fn host_can_wait_for_its_database() -> anyhow::Result<()> {
    use std::io::BufRead as _;

    let directory = tempfile::tempdir()?;
    std::fs::write(directory.path().join("credentials.key"), "0123456789abcdef".repeat(4))?;
    let mut host = Command::new(paths::binary())
        .current_dir(&directory)
        .env("FOREBAY_DATABASE_URL", "postgres://user@127.0.0.1:1/none?sslmode=disable")
        .args("serve --wait-for-database --secrets . --intake 127.0.0.1:0 --admin 127.0.0.1:0".split(' '))
        .stderr(std::process::Stdio::piped())
        .spawn()?;
    let log = std::io::BufReader::new(host.stderr.take().unwrap()).lines().map_while(Result::ok);
    let failures = log.filter(|line| line.contains("failed to open the database; retrying")).take(2).count();
    host.kill()?;
    host.wait()?;
    assert_eq!(failures, 2);
    Ok(())
}

#[test]
fn errors_and_help_never_echo_credentials() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    for (line, expected) in [
        ("FOREBAY_DATABASE_URL=mysql://u:hunter@-hunter#hunter%rd@127.0.0.1/a migrate", "percent-encode"),
        ("FOREBAY_DATABASE_URL=mysql://u:hunter@-hunter/hunter@127.0.0.1/a serve", "percent-encode"),
        ("FOREBAY_DATABASE_URL=mysql://localhost:1/hunter@127.0.0.1/a doctor", "percent-encode"),
        ("FOREBAY_DATABASE_URL=mysql://u:hunter@127.0.0.1:1/a migrate", "cannot be reached"),
        ("FOREBAY_DATABASE_URL=mysql://u:hunter@127.0.0.1:1/a migrate --help", "FOREBAY_DATABASE_URL"),
        ("FOREBAY_ADMIN_URL=http://u:hunter@127.0.0.1:1 status --help", "FOREBAY_ADMIN_URL"),
        ("FOREBAY_ADMIN_URL=http://u:hunter@127.0.0.1:1 status", "FOREBAY_ADMIN_TOKEN"),
        ("FOREBAY_ADMIN_URL=http://u:hunter^@127.0.0.1:1 status", "--admin"),
        ("FOREBAY_ADMIN_TOKEN=hunter\n status", "header"),
        ("FOREBAY_ADMIN_TOKEN_FILE=hunter serve", "cannot be read"),
        ("FOREBAY_ADMIN_TOKNE=hunter doctor", "did you mean `FOREBAY_ADMIN_TOKEN`"),
        ("migrate --database-url=oracle://u:hunter@127.0.0.1:1/a", "unsupported URL scheme"),
        ("migrate mysql://u:hunter@127.0.0.1:1/a", "unexpected argument"),
        ("status --token=hunter", "unexpected argument '--token'"),
        ("destination set crm whsec_hunter", "KEY=VALUE"),
        ("destination set crm hunter2Hunter2hunter2==", "KEY=VALUE"),
        ("destination set crm hunter2==", "KEY=VALUE"),
        ("destination set crm hunter2A=", "KEY=VALUE"),
        ("secret set github hunter --tenant acme", "standard input"),
        ("credential set crm --tenant acme bearer token=@hunter", "`token=@`"),
        ("destination set url=https://a.example/hunter weight=1", "destination name"),
    ] {
        let (variables, args): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.starts_with("FOREBAY_"));
        let variables = variables.iter().filter_map(|variable| variable.split_once('='));
        let output = Command::new(paths::binary()).current_dir(&directory).envs(variables).args(args).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        assert!(text.contains(expected) && !text.contains("hunter"), "{line}: {text}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn command_output_matches_api() -> anyhow::Result<()> {
    let harness = Harness::start(&["github"]).await?;
    let delivery = signed("one", "pull_request", cases::github_body("pull_request"));
    let event = event_ids(&harness.deliver(&delivery).await?)?.remove(0);
    harness.settle().await?;

    let (code, stats) = json(&harness, &["status", "--json"]);
    assert_eq!((code, &stats), (Some(0), &harness.admin().stats().await?));
    let (code, events) = json(&harness, &["event", "show", "--json"]);
    assert_eq!((code, &events["items"][0]["id"]), (Some(0), &Value::from(event.as_str())));
    let (code, detail) = json(&harness, &["event", "show", &event, "--json"]);
    assert_eq!((code, &detail["dedup_key"]), (Some(0), &Value::from("one")));
    let (code, messages) = json(&harness, &["message", "show", "--json"]);
    assert_eq!(code, Some(0));
    let message = messages["items"][0]["id"].as_str().expect("missing message ID").to_owned();
    let (code, detail) = json(&harness, &["message", "show", &message, "--json"]);
    assert_eq!((code, &detail["event_id"]), (Some(0), &Value::from(event.as_str())));

    let expectations: [(&[&str], &str); 7] = [
        (&["status"], "retrying"),
        (&["event", "show"], &event),
        (&["event", "show", &event], "github@1"),
        (&["message", "show", &message], "http"),
        (&["run", "show", "--pack", "github"], "blocked behind lane heads"),
        (&["lane", "show", "--tenant", "demo"], "ELIGIBLE FROM"),
        (&["message", "show", "--help"], "retry_backoff"),
    ];
    for (args, text) in expectations {
        let output = forebay(&harness, args);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() && stdout.contains(text), "{args:?}: {stdout}");
    }
    let (code, queue) = json(&harness, &["run", "show", "--pack", "github", "--json"]);
    assert_eq!((code, &queue["items"]), (Some(0), &Value::Array(Vec::new())));
    let (code, lanes) = json(&harness, &["lane", "show", "--degraded", "--json"]);
    assert_eq!((code, &lanes["items"]), (Some(0), &Value::Array(Vec::new())));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_and_reschedule_require_pending_message() -> anyhow::Result<()> {
    let harness = Harness::start(&["github"]).await?;
    let mut body: Value = serde_json::from_slice(&cases::github_body("pull_request"))?;
    body["action"] = "opened".into();
    let event = event_ids(&harness.deliver(&signed("one", "pull_request", body.to_string())).await?)?.remove(0);
    harness.settle().await?;
    let messages = harness.admin().event(&event).await?["messages"].clone();
    let id_in_state = |state: &str| {
        let found = messages.as_array().into_iter().flatten().find(|message| message["state"] == state);
        found.and_then(|message| message["id"].as_str()).expect("no message in that state").to_owned()
    };
    let (published, scheduled) = (id_in_state("published"), id_in_state("scheduled"));

    assert_eq!(forebay(&harness, &["message", "cancel", &published]).status.code(), Some(4), "too late");
    let output = forebay(&harness, &["message", "reschedule", &scheduled, "--in", "30d"]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(forebay(&harness, &["message", "cancel", &scheduled]).status.code(), Some(0));
    assert_eq!(
        forebay(&harness, &["message", "reschedule", &scheduled, "--in", "1s"]).status.code(),
        Some(4),
        "too late"
    );
    let (_, detail) = json(&harness, &["message", "show", &scheduled, "--json"]);
    assert_eq!(detail["state"], "cancelled");
    assert_eq!(harness.sink.received().len(), 1, "the cancelled message must not be sent");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_match_error_kind() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["github"]).await?;
    let unknown = format!("evt_{}", "0".repeat(32));
    for (args, code) in [
        (&["--version"][..], 0),
        (&["no-such-command"], 2),
        (&["event", "show", "not-an-id"], 2),
        (&["event", "show", &unknown], 3),
        (&["config", "--check", "/no/such/file"], 2),
    ] {
        let output = forebay(&harness, args);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
        assert!(code == 0 || !output.stderr.is_empty(), "{args:?} printed no error");
    }
    assert!(harness.stop().await?.success());
    assert_eq!(forebay(&harness, &["status"]).status.code(), Some(5), "the host is unreachable");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn common_mistakes_name_their_cause() -> anyhow::Result<()> {
    let harness = Harness::start(&["github"]).await?;
    let intake = format!("http://{}", harness.deployment.host.intake);
    let directory = harness.deployment.path().to_str().expect("path is not UTF-8");
    for (args, code, cause) in [
        (&["routes", "--admin", &intake][..], 1, "the host's admin listener"),
        (&["tenant", "create", "acme", "--admin", &intake], 1, "the host's admin listener"),
        (&["routes", "--admin", "127.0.0.1:8081"], 2, "--admin or FOREBAY_ADMIN_URL"),
        (&["pack", "install", directory], 2, "`forebay pack build "),
        (&["pack", "preview", directory], 2, "`forebay pack build "),
        (&["rewind", "--release", "--acknowledge", "7"], 3, "there is no rewind 7, so nothing has changed"),
    ] {
        let output = forebay(&harness, args);
        let error = String::from_utf8(output.stderr)?;
        assert!(output.status.code() == Some(code) && error.contains(cause), "{args:?}: {}, {error}", output.status);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_config_key_suggests_closest_match() -> anyhow::Result<()> {
    let harness = Harness::prepare(&["github"], "").await?;
    let file = harness.deployment.path().join("wrong.toml");
    std::fs::write(&file, "[inbound]\nworker_per_pack = 4\n")?;
    let output = forebay(&harness, &["config", "--check", file.to_str().expect("path is not UTF-8")]);
    assert_eq!(output.status.code(), Some(2));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("line 2") && stderr.contains("inbound.workers_per_pack"), "{stderr}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_database_url_is_rejected_and_redacted() -> anyhow::Result<()> {
    let harness = Harness::prepare(&["github"], "").await?;
    let file = harness.deployment.path().join("wrong.toml");
    for (url, reason) in [
        ("oracle://user:hunter2@db/forebay", "unsupported URL scheme"),
        ("mysql://user:hunter2@db:3306", "missing database name"),
    ] {
        std::fs::write(&file, format!("[database]\nurl = \"{url}\"\n"))?;
        let output = forebay(&harness, &["config", "--check", file.to_str().expect("path is not UTF-8")]);
        assert_eq!(output.status.code(), Some(2), "{url}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("database.url") && stderr.contains(reason) && !stderr.contains("hunter2"), "{stderr}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_suggests_admin_only_if_it_is_missing() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let (data, url) = (harness.deployment.host.data.to_string_lossy(), format!("http://{}", harness.admin().address));
    let suggests = |args: &[&str]| String::from_utf8_lossy(&forebay(&harness, args).stdout).contains("pass --admin");
    assert!(!suggests(&["doctor", "--data", &data]), "FOREBAY_ADMIN_URL names the host");
    let mut alone = Command::new(paths::binary());
    let alone = alone.args(["doctor", "--data", &data]).env_remove("FOREBAY_ADMIN_URL").output()?;
    assert!(String::from_utf8_lossy(&alone.stdout).contains("pass --admin"));
    assert!(!suggests(&["doctor", "--data", &data, "--admin", &url]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_the_missing_secret_of_an_installed_pack() -> anyhow::Result<()> {
    let harness = Harness::start_with(&[], "[forward.shop]\nverify = 'stripe'\nto = ['sink']").await?;
    let (data, url) = (harness.deployment.host.data.to_string_lossy(), format!("http://{}", harness.admin().address));
    let text = String::from_utf8(forebay(&harness, &["doctor", "--data", &data, "--admin", &url]).stdout)?;
    assert!(text.contains("route `shop` of pack `forward-shop`: missing secret `shop`"), "{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_missing_bucket() -> anyhow::Result<()> {
    let harness = Harness::prepare(&[], "").await?;
    let (config, endpoint) = (&harness.deployment.host.config, harness.sink.address());
    let keys = "[objects]\naccess_key_id = 'a'\nsecret_access_key = 'b'";
    std::fs::write(config, format!("{keys}\nlocation = 's3://indexes?endpoint=http://{endpoint}'"))?;
    let (status, headers) = (http::StatusCode::NOT_FOUND, http::HeaderMap::new());
    harness.sink.set_reply(Reply::Custom { status, headers, body: "".into() });
    let text = String::from_utf8(forebay(&harness, &["doctor", "--config", &config.to_string_lossy()]).stdout)?;
    assert!(text.contains("failure  object store"), "{text}");
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn replay_runs_once_and_resends_messages() -> anyhow::Result<()> {
        let harness = Harness::start(&["github"]).await?;
        let mut body: Value = serde_json::from_slice(&cases::github_body("pull_request"))?;
        body["action"] = "opened".into();
        let event = event_ids(&harness.deliver(&signed("one", "pull_request", body.to_string())).await?)?.remove(0);
        harness.settle().await?;
        let before = harness.admin().event(&event).await?;
        let parent = before["runs"][0]["id"].as_str().expect("missing work item ID");

        let (code, replay) = json(&harness, &["run", "replay", &event, "--json"]);
        assert_eq!((code, &replay["already_replayed"]), (Some(0), &Value::from(false)), "{replay}");
        // The run had succeeded, so its replay is another one.
        let (_, shown) = json(&harness, &["run", "show", replay["run"]["id"].as_str().expect("missing ID"), "--json"]);
        assert_eq!((&shown["id"], &shown["execution"]["replay_of"]), (&replay["run"]["id"], &parent.into()));
        let audit = harness.admin().get("/api/v1/audit?operation=replay_runs").await?;
        assert_eq!(audit["items"].as_array().map(Vec::len), Some(1), "{audit}");
        harness.settle().await?;
        let (code, repeated) = json(&harness, &["run", "replay", parent, "--json"]);
        assert_eq!((code, &repeated["already_replayed"]), (Some(0), &Value::from(true)), "{repeated}");
        assert_eq!(repeated["run"]["id"], replay["run"]["id"]);

        let after = harness.admin().event(&event).await?;
        assert_eq!(after["runs"][1]["status"], "succeeded", "{after}");
        let emitted = before["messages"].as_array().map_or(0, Vec::len);
        assert_eq!(after["messages"].as_array().map(Vec::len), Some(2 * emitted), "{after}");
        assert_eq!(harness.sink.received().len(), 2, "expected the original and the replayed message");
        let output = forebay(&harness, &["run", "replay", &format!("run_{}", "0".repeat(32))]);
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_checks_host_and_data_dir() -> anyhow::Result<()> {
        let mut harness = Harness::start(&["github"]).await?;
        let data = harness.deployment.host.data.to_str().expect("path is not UTF-8").to_owned();
        let secrets = harness.deployment.host.secrets.display().to_string();
        let admin = format!("http://{}", harness.deployment.host.admin);
        let status = |findings: &Value, name: &str| {
            let found = findings["findings"].as_array().into_iter().flatten().find(|finding| finding["name"] == name);
            found.map(|finding| finding["severity"].clone()).unwrap_or_default()
        };
        let (code, running) =
            json(&harness, &["doctor", "--data", &data, "--secrets", &secrets, "--admin", &admin, "--json"]);
        assert_eq!(code, Some(0), "{running}");
        assert_eq!((status(&running, "readiness"), status(&running, "database lock")), ("ok".into(), "ok".into()));

        assert!(harness.stop().await?.success());
        let (code, stopped) =
            json(&harness, &["doctor", "--data", &data, "--secrets", &secrets, "--admin", &admin, "--json"]);
        assert_eq!((code, status(&stopped, "host")), (Some(1), "failure".into()), "{stopped}");
        let (code, offline) = json(&harness, &["doctor", "--data", &data, "--secrets", &secrets, "--json"]);
        assert_eq!(code, Some(0), "{offline}");
        for name in ["database", "schema", "coverage"] {
            assert_eq!(status(&offline, name), "ok", "{offline}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn shard_list_and_checkpoint() -> anyhow::Result<()> {
        let harness = Harness::start(&["github"]).await?;
        harness.deliver(&signed("one", "pull_request", cases::github_body("pull_request"))).await?;
        harness.settle().await?;
        let (code, shards) = json(&harness, &["status", "shards", "--json"]);
        assert_eq!((code, shards["items"].as_array().map(Vec::len)), (Some(0), Some(1)), "{shards}");
        let shard = &shards["items"][0];
        assert!(shard["owner"].is_string() && shard["local"]["applied"].as_u64() > Some(0), "{shard}");
        assert_eq!(
            (&shard["local"]["lag"], &shard["local"]["restored_from"]),
            (&Value::from(0), &Value::from("store")),
            "{shard}"
        );
        assert_eq!((&shard["fault"], &shard["checkpoint"]), (&Value::Null, &Value::Null), "{shard}");
        assert!(shard["local"]["pressure"].is_array(), "{shard}");
        for resource in ["disk", "descriptors", "channels", "index", "unrecorded_attempts"] {
            let pressure = format!("forebay_timeline_pressure{{shard=\"0\",resource=\"{resource}\"}}");
            assert!(harness.admin().metric(&pressure).await?.is_some(), "{resource}");
        }
        assert!(harness.admin().metric("forebay_descriptors_free").await? > Some(0.0));
        assert_eq!(harness.admin().metric("forebay_publish_outcomes_waiting").await?, Some(0.0));
        assert!(harness.admin().metric("forebay_store_sync_seconds_count").await? > Some(0.0));

        let (code, result) = json(&harness, &["shard", "checkpoint", "0", "--json"]);
        assert_eq!(code, Some(0), "{result}");
        assert_eq!(result["checkpoint"]["applied"], shard["local"]["applied"], "{result}");
        let (_, shards) = json(&harness, &["status", "shards", "--json"]);
        assert_eq!(shards["items"][0]["checkpoint"], result["checkpoint"], "{shards}");

        let run = |args: &[&str]| {
            let output = forebay(&harness, args);
            (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let (code, text) = run(&["shard", "checkpoint", "0"]);
        assert!(code == Some(0) && text.starts_with("checkpointed shard 0: "), "{code:?} {text}");
        let (code, table) = run(&["status", "shards"]);
        let header =
            ["SHARD", "OWNER", "EPOCH", "APPLIED", "LAG", "PENDING", "IN FLIGHT", "LANES", "CHECKPOINT", "BLOCKED"];
        assert!(code == Some(0) && header.iter().all(|column| table.contains(column)), "{table}");
        let owner = shard["owner"].as_str().unwrap_or_default();
        assert!(table.lines().nth(1).is_some_and(|row| row.starts_with('0') && row.contains(owner)), "{table}");

        assert_eq!(run(&["shard", "checkpoint", "7"]).0, Some(3), "unknown shard");
        assert_eq!(run(&["shard", "checkpoint", "first"]).0, Some(2), "invalid shard number");
        Ok(())
    }
}
