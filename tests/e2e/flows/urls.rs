//! A run's absolute URLs and secure random bytes must be the same after a crash, and in the tools that repeat the run.

use std::fs;

use anyhow::Context;
use forebay_testkit::receiver::Reply;
use forebay_wasm::PackFile;
use http::header::LOCATION;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::{Value, json};

use super::TestEnv;
use crate::support::paths;

const DESTINATIONS: &str = "[{ name = 'api', url = 'https://api.example/v1', hosts = ['files.invalid'] }, 'sink']";

fn fetch(url: &str) -> Value {
    json!({"call": {"url": url}})
}

/// Starts a host whose pack declares [`DESTINATIONS`], and writes the pack's sources to the directory `pack`.
async fn start() -> anyhow::Result<TestEnv> {
    let mut env = TestEnv::prepare("", "").await?;
    let PackFile { manifest_text, component, .. } = PackFile::parse(&fs::read(paths::pack("scripted"))?)?;
    let manifest = manifest_text.replace(r#"["api", "sink"]"#, DESTINATIONS);
    fs::write(&env.harness.deployment.host.packs[0], PackFile::encode(&manifest, &component)?)?;
    let dir = env.harness.deployment.path().join("pack");
    fs::create_dir_all(dir.join("fixtures"))?;
    fs::write(dir.join("pack.toml"), format!("build = {{ kind = 'component' }}\n{manifest}"))?;
    fs::write(dir.join("component.wasm"), component)?;
    env.harness.restart().await?;
    Ok(env)
}

mod smoke {
    use super::*;

    /// A guest's secure random bytes are the same in every attempt, journal replay, replay and dry run.
    #[tokio::test(flavor = "multi_thread")]
    async fn urls_and_random_bytes_are_the_same_after_a_crash_and_in_every_tool() -> anyhow::Result<()> {
        let mut env = start().await?;
        let (base, signature) = (format!("http://{}/api", env.api.address), "s".repeat(8_000));
        let headers = HeaderMap::from_iter([(LOCATION, HeaderValue::from_static("/api/moved"))]);
        env.answer("/api/old", Reply::Custom { status: StatusCode::MOVED_PERMANENTLY, headers, body: "".into() });
        let ops = json!([
            {"secure_bytes": 16},
            fetch("https://API.example:443/v1/group%2Fproject/{last}/a?b[]=c d|{e}#f"),
            fetch(&format!("{base}/signed?signature={signature}")),
            fetch("https://localhost:9/secret?signature=secret"),
            fetch("https://api.example/v1/old"),
            {"wait": {"name": "go", "key": "k"}},
            {"secure_bytes": 16},
        ]);
        let event = env.send("k", ops).await?;
        env.waiting_at(&event, 4).await?;
        env.crash().await?;
        let signal = json!({"pack": "scripted", "name": "go", "key": "k"});
        let sent =
            env.harness.admin().post(&format!("/api/v1/signals?tenant={}", super::super::TENANT), signal).await?;
        assert!(sent.status.is_success(), "{:?}", sent.body);
        let (results, run) = (env.results(&event).await?, env.finished(&event, 0).await?);
        assert_eq!(results[1..5], ["200 a", "200 signed", "error refused", "200 moved"]);
        let bytes = results[0].strip_prefix("bytes ").context("no random bytes")?;
        let requests = env.requests.lock().clone();
        assert_eq!(requests.len(), 4);
        assert_eq!(requests[0].path, format!("/api/group%2Fproject/{bytes}/a"));
        assert_eq!(requests[0].query.as_deref(), Some("b[]=c%20d|{e}"));
        assert_eq!(requests[1].query, Some(format!("signature={signature}")));
        assert_ne!(results[6], results[0]);
        assert_ne!(env.run("k", json!([{"secure_bytes": 16}])).await?[0], results[0]);

        let shown = env.forebay(&format!("run show {}", run["id"].as_str().context("no ID")?)).await?;
        let refusal = r#"refused: no destination covers https://localhost:9: add `{ name = "NAME", url = "#;
        for expected in [refusal, &format!("api {base}/signed?…"), "redirected to /moved"] {
            assert!(shown.contains(expected) && !shown.contains("signature"), "{shown}");
        }

        let verified: Value = serde_json::from_str(&env.forebay(&format!("event verify {event} --json")).await?)?;
        assert_eq!(verified["same"], 1, "{verified}");
        let dir = env.harness.deployment.path().join("pack");
        fs::write(dir.join("fixtures/run.request.json"), env.forebay(&format!("event fixture {event}")).await?)?;
        env.forebay(&format!("pack test {} --bless", dir.display())).await?;
        let expected: Value = serde_json::from_slice(&fs::read(dir.join("fixtures/run.expected.json"))?)?;
        assert_eq!(expected[0]["events"][0]["note"], run["note"]);

        // This version no longer covers the API, and declares a destination that does not exist.
        let PackFile { manifest_text, component, .. } =
            PackFile::parse(&fs::read(&env.harness.deployment.host.packs[0])?)?;
        let changed = manifest_text.replace(DESTINATIONS, "['api', { name = 'crm', url = 'https://crm.example/v2' }]");
        let file = dir.join("changed.fpk");
        fs::write(&file, PackFile::encode(&changed, &component)?)?;
        let installed = env.forebay(&format!("pack install {}", file.display())).await?;
        assert!(installed.contains("forebay destination set crm url=https://crm.example/v2"), "{installed}");
        assert!(env.forebay("pack show").await?.contains("without a credential: files.invalid"));
        let preview: Value = serde_json::from_str(&env.forebay("pack preview scripted@2 --json").await?)?;
        assert_eq!((&preview["events"], &preview["changed"]), (&json!(2), &json!(1)), "{preview}");
        let results = |side: &str| [0, 1].map(|step| preview["differences"][0][side]["steps"][step]["result"].clone());
        assert_eq!([results("before"), results("after")], [["200", "200"], ["refused", "200"]]);
        Ok(())
    }
}
