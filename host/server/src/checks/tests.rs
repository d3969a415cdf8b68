//! Tests of the health checks that need no running host.

use std::path::Path;

use super::*;
use crate::tests::{config, launch};

fn severity(findings: &[Finding], name: &str) -> Severity {
    findings.iter().find(|finding| finding.name == name).unwrap_or_else(|| panic!("{name}: {findings:?}")).severity
}

#[tokio::test]
async fn missing_store_passes_and_is_not_created() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let findings = doctor(Ok(config(&[])), &launch(&data)).await;
    assert!(findings.iter().all(|finding| finding.severity < Severity::Failure), "{findings:?}");
    assert_eq!(severity(&findings, "data directory"), Severity::Warning);
    assert!(!data.exists());
}

#[tokio::test]
async fn warns_when_data_directory_is_locked() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(&[]);
    let launch = launch(directory.path());
    let options = options::store(&config, &directories::prepare(&launch).unwrap()).unwrap();
    let store = forebay_store::Store::open(options, Env::system()).await.unwrap();
    let findings = doctor(Ok(config.clone()), &launch).await;
    let database = findings.iter().find(|finding| finding.name == forebay_store::DATABASE_LOCK_CHECK).unwrap();
    assert_eq!(database.severity, Severity::Warning);
    assert!(database.detail.contains("forebay.lock"), "{database:?}");

    store.close().await;
    let findings = doctor(Ok(config), &launch).await;
    for name in ["database", "schema", "shards", "coverage", "counters"] {
        assert_eq!(severity(&findings, name), Severity::Ok, "{findings:?}");
    }
}

#[tokio::test]
async fn startup_errors_are_critical() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("forebay.sqlite"), "not a database, but long enough ".repeat(100)).unwrap();
    let launch = LaunchOptions { packs: vec!["no-such.fpk".into()], ..launch(directory.path()) };
    let findings = doctor(Ok(config(&[("admin.token_file", "/no/such/token")])), &launch).await;
    for name in ["admin token", "pack", "database"] {
        assert_eq!(severity(&findings, name), Severity::Critical, "{findings:?}");
    }
    let unreadable = Config::load(&forebay_config::Sources { file: Some(Path::new("/no/such")), ..Default::default() });
    assert_eq!(doctor(unreadable, &launch).await[0].severity, Severity::Critical);
}

fn details<'f>(findings: &'f [Finding], name: &str) -> Vec<(Severity, &'f str)> {
    let matching = findings.iter().filter(|finding| finding.name == name);
    matching.map(|finding| (finding.severity, finding.detail.as_str())).collect()
}

#[test]
fn warns_of_destinations_that_the_address_guard_refuses() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (url, networks, is_refused) in [
        ("http://127.0.0.1:9000", "", true),
        ("http://LocalHost:9000/hooks", "", true),
        ("https://[fd00::1]", "'10.0.0.0/8'", true),
        ("postgres://app@10.0.0.5/shop", "", true),
        ("postgres://app@10.0.0.5/shop", "'10.0.0.0/8'", false),
        ("http://localhost:9000", "'127.0.0.1/32'", false),
        ("https://crm.example", "", false),
    ] {
        let text = format!("publish.allow_networks = [{networks}]\ndestinations.crm.url = '{url}'");
        std::fs::write(&file, text).unwrap();
        let config = Config::load(&forebay_config::Sources { file: Some(file.path()), ..Default::default() }).unwrap();
        let findings = configuration(&config);
        let warnings = details(&findings, "configuration");
        assert_eq!(warnings.len(), usize::from(is_refused), "{url}: {findings:?}");
        for (severity, text) in warnings {
            assert_eq!(severity, Severity::Warning);
            assert!(text.contains("line 2: `destinations.crm.url`") && text.contains("allow_networks"), "{text}");
        }
    }
}

#[tokio::test]
async fn startup_and_doctor_warn_that_nothing_reports_failed_runs() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(&[("operational_events.destination", "ops")]);
    for findings in [configuration(&config), doctor(Ok(config), &launch(directory.path())).await] {
        let results = details(&findings, "configuration");
        assert!(
            matches!(results[..], [(Severity::Warning, text)] if text.contains("`[notifications]`")),
            "{results:?}"
        );
    }
}

#[tokio::test]
async fn doctor_says_how_long_limited_retries_last() {
    let directory = tempfile::tempdir().unwrap();
    let document = serde_json::json!({"destinations": {
        "default": {"url": "http://127.0.0.1/"},
        "few": {"url": "http://127.0.0.1/", "attempts_max": 20},
        "many": {"url": "http://127.0.0.1/", "attempts_max": 100_000_000, "retry_initial_ms": 1, "retry_max_ms": 1},
    }});
    let config = Config::load(&forebay_config::Sources { document: Some(document), ..Default::default() });
    let findings = doctor(config, &launch(directory.path())).await;
    let [(Severity::Ok, text)] = details(&findings, "retries")[..] else { panic!("{findings:?}") };
    let seconds = text.strip_prefix("`few` gives up after 20 attempts (`attempts_max`), which take about ").unwrap();
    // The waits are 1, 2, 4 and 16 times 8 s, and jitter takes up to half of each.
    assert!((67..=135).contains(&seconds.strip_suffix(" s").unwrap().parse::<u32>().unwrap()), "{text}");
}

#[tokio::test]
async fn doctor_points_at_a_stray_character_in_a_secret_file() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("secrets")).unwrap();
    std::fs::write(directory.path().join("secrets/signing"), "first\nsecond \r\n").unwrap();
    let document = serde_json::json!({"destinations": {"crm": {"url": "http://127.0.0.1/", "secret": "signing"}}});
    let config = Config::load(&forebay_config::Sources { document: Some(document), ..Default::default() });
    let findings = doctor(config, &launch(directory.path())).await;
    let warning = (Severity::Warning, "secret `signing`: value 2 ends with a space (U+0020)");
    assert!(details(&findings, SECRETS_CHECK).contains(&warning), "{findings:?}");
}

#[tokio::test]
async fn doctor_says_that_a_configured_number_of_executors_is_exact() {
    let directory = tempfile::tempdir().unwrap();
    let launch = launch(directory.path());
    let findings = doctor(Ok(config(&[("inbound.workers_per_pack", "8")])), &launch).await;
    let results = details(&findings, "executors");
    assert!(matches!(results[..], [(Severity::Ok, text)] if text.starts_with("exactly 8 ")), "{results:?}");
    for keys in [&[][..], &[("inbound.workers_per_pack", "0")]] {
        assert_eq!(details(&doctor(Ok(config(keys)), &launch).await, "executors"), []);
    }
}

fn write_pack(dir: &Path, name: &str) -> std::path::PathBuf {
    let manifest = format!(
        "name = \"{name}\"\nversion = \"0.1.0\"\n[build]\nkind = \"rust\"\n[[routes]]\npath = \"{name}\"\n\
         verify = \"standard-webhooks\"\nsecret = \"{name}\"\n"
    );
    let path = dir.join(format!("{name}.fpk"));
    std::fs::write(&path, forebay_wasm::PackFile::encode(&manifest, b"unused").unwrap()).unwrap();
    path
}

#[tokio::test]
async fn checks_referenced_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let secrets = dir.path().join("secrets");
    std::fs::create_dir(&secrets).unwrap();
    let launch = LaunchOptions {
        packs: vec![write_pack(dir.path(), "inx")],
        secrets: Some(secrets.clone()),
        ..launch(&dir.path().join("data"))
    };
    let file = dir.path().join("forebay.toml");
    std::fs::write(&file, "destinations.out = { url = 'http://a.example/', secret = 'outx' }").unwrap();
    let run_doctor = async |tenants: &str| {
        let environment = vec![("FOREBAY_TENANTS".into(), tenants.into())];
        let sources = forebay_config::Sources { file: Some(&file), environment, ..Default::default() };
        doctor(Config::load(&sources), &launch).await
    };
    let findings = run_doctor("default").await;
    let results = details(&findings, "secrets");
    assert_eq!(results.len(), 2, "{results:?}");
    assert_eq!(results[0].0, Severity::Failure);
    assert!(results[0].1.starts_with("route `inx` of pack `inx`: missing secret `inx`"), "{results:?}");
    assert!(results[1].1.starts_with("destination `out`: missing secret `outx`"), "{results:?}");

    std::fs::write(secrets.join("inx"), "whsec_!!!notbase64\n").unwrap();
    std::fs::create_dir(secrets.join("acme")).unwrap();
    std::fs::write(secrets.join("acme/outx"), "whsec_c2VjcmV0\n").unwrap();
    let findings = run_doctor("acme, globex").await;
    let results = details(&findings, "secrets");
    assert_eq!(results[0].0, Severity::Failure);
    assert!(results[0].1.contains("is not a valid key") && !results[0].1.contains("notbase64"), "{results:?}");
    assert_eq!(results[1].0, Severity::Warning, "missing in only one tenant: {results:?}");

    std::fs::write(secrets.join("inx"), "whsec_c2VjcmV0\n").unwrap();
    std::fs::write(secrets.join("outx"), "whsec_c2VjcmV0\n").unwrap();
    let findings = run_doctor("acme, globex").await;
    assert_eq!(details(&findings, "secrets").len(), 1);
    assert_eq!(severity(&findings, "secrets"), Severity::Ok);
}

#[tokio::test]
async fn reports_every_invalid_path() {
    let directory = tempfile::tempdir().unwrap();
    for file in ["timeline", "cache"] {
        std::fs::write(directory.path().join(file), "").unwrap();
    }
    let keys = [("publish.ca_file", "/nope"), ("objects.location", "/proc/x")];
    let findings = doctor(Ok(config(&keys)), &launch(directory.path())).await;
    let results = details(&findings, "data directory");
    for file in ["timeline", "cache"] {
        assert!(
            results.iter().any(|(severity, detail)| *severity == Severity::Critical && detail.contains(file)),
            "{results:?}"
        );
    }
    assert_eq!(severity(&findings, "certificate authorities"), Severity::Critical);
    assert_eq!(severity(&findings, "object store"), Severity::Critical);
}
