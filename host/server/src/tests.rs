//! Tests of starting and stopping a whole host, including startups that fail.

use std::path::Path;
use std::time::Duration;

use forebay_executor::SLOTS_SAFE_MAX;
use forebay_testkit::http;

use super::*;
use tokio::net::TcpListener;

/// The default shutdown timeout.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Builds a configuration with ephemeral ports and the given overrides.
pub(super) fn config(keys: &[(&'static str, &str)]) -> Config {
    let listen = [("intake.listen", "127.0.0.1:0"), ("admin.listen", "127.0.0.1:0")];
    let flags =
        listen.iter().chain(keys).map(|(key, value)| FlagOverride { flag: "test", key, value: (*value).to_owned() });
    Config::load(&Sources { flags: flags.collect(), ..Sources::default() }).unwrap()
}

pub(super) fn launch(data: &Path) -> LaunchOptions {
    LaunchOptions { data: data.to_owned(), secrets: None, packs: Vec::new() }
}

async fn start(data: &Path) -> Result<RunningApp, StartError> {
    App::start(config(&[]), launch(data)).await
}

#[tokio::test]
async fn starts_serves_and_stops() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("made/on/demand");
    let running = start(&data).await.unwrap();
    let (intake, admin) = (running.intake_addr(), running.admin_addr());
    assert_eq!(http::get(admin, "/healthz").await.unwrap().status, 200);
    assert_eq!(http::get(admin, "/api/v1/stats").await.unwrap().status, 200);
    let response = http::post(intake, "/in/default/nowhere", &serde_json::json!({})).await.unwrap();
    assert_eq!(response.status, 404);
    running.shutdown(TIMEOUT).await.unwrap();
    assert!(http::get(admin, "/healthz").await.is_err(), "admin listener should be closed");
    assert!(http::get(intake, "/").await.is_err(), "intake listener should be closed");
    start(&data).await.unwrap().shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn data_directory_is_exclusive() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path()).await.unwrap();
    let second = start(dir.path()).await.err();
    assert!(matches!(second, Some(StartError::Store(_))), "{second:?}");
    assert_eq!(http::get(first.admin_addr(), "/healthz").await.unwrap().status, 200, "first host is unaffected");
    first.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn invalid_database_file_is_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    let database = dir.path().join("forebay.sqlite");
    std::fs::write(&database, "unrelated file contents".repeat(1_000)).unwrap();
    let error = start(dir.path()).await.err();
    assert!(matches!(error, Some(StartError::Store(_))), "{error:?}");
    assert!(std::fs::read_to_string(&database).unwrap().starts_with("unrelated file"), "file was modified");
}

#[tokio::test]
async fn failed_startup_stops_started_components() {
    let dir = tempfile::tempdir().unwrap();
    let missing = LaunchOptions { secrets: Some(dir.path().join("nowhere")), ..launch(dir.path()) };
    let error = App::start(config(&[]), missing).await.err();
    assert!(matches!(error, Some(StartError::Secrets(_))), "{error:?}");
    start(dir.path()).await.unwrap().shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn invalid_inputs_fail_before_store_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let no_pack = LaunchOptions { packs: vec![dir.path().join("missing.fpk")], ..launch(&data) };
    let error = App::start(config(&[]), no_pack).await.err().unwrap();
    assert!(error.to_string().contains("missing.fpk"), "{error}");

    let token_file = dir.path().join("token");
    std::fs::write(&token_file, "short\n").unwrap();
    let keys = [("admin.token_file", token_file.to_str().unwrap())];
    let error = App::start(config(&keys), launch(&data)).await.err().unwrap();
    assert!(error.to_string().contains("shorter than 16 bytes"), "{error}");

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let error = App::start(config(&[("admin.listen", &address)]), launch(&data)).await.err().unwrap();
    assert!(error.to_string().starts_with(&format!("admin cannot listen on {address}")), "{error}");
    assert!(!data.join("forebay.sqlite").exists());
}

#[tokio::test]
async fn rejects_leftover_indexes_without_database() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path()).await.unwrap();
    // Wait for readiness, so that every shard has created its index.
    while http::get(running.admin_addr(), "/readyz").await.unwrap().status != 200 {}
    running.shutdown(TIMEOUT).await.unwrap();
    let database = dir.path().join("forebay.sqlite");
    for suffix in ["", "-wal", "-shm"] {
        let _ = std::fs::remove_file(dir.path().join(format!("forebay.sqlite{suffix}")));
    }
    for exists in [false, true] {
        if exists {
            std::fs::write(&database, "").unwrap();
        }
        let error = start(dir.path()).await.err().unwrap().to_string();
        assert!(error.contains("timeline") && error.contains("restore the database from a backup"), "{error}");
        let findings = checks::doctor(Ok(config(&[])), &launch(dir.path())).await;
        let finding = findings.iter().find(|finding| finding.name == "database").unwrap();
        assert_eq!((finding.is_critical(), &finding.to_string()), (true, &error));
    }
    assert_eq!(std::fs::metadata(&database).unwrap().len(), 0, "database should not be initialized");
    // Apply the remedy that the error suggests.
    for leftover in ["timeline", "checkpoints"] {
        let _ = std::fs::remove_dir_all(dir.path().join(leftover));
    }
    start(dir.path()).await.unwrap().shutdown(TIMEOUT).await.unwrap();
}

#[test]
fn preflight_reports_all_problems_with_lines() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("forebay.toml");
    let text = "[database]\nurl = 'mysql://'\n[admin]\ntoken_file = '/dev/zero'\n[publish]\nca_file = '/nope'\n\
                [objects]\nlocation = '/proc/x'\n";
    std::fs::write(&file, text).unwrap();
    let config = Config::load(&Sources { file: Some(&file), ..Sources::default() }).unwrap();
    let error = list(&checks::configuration(&config)).replace(&file.display().to_string(), "forebay.toml");
    for (line, expected) in [
        (2, "`database.url` is invalid: "),
        (4, "`admin.token_file` is invalid: /dev/zero is not a regular file"),
        (6, "`publish.ca_file` refers to /nope, which cannot be read"),
        (8, "`objects.location` is invalid: /proc is not writable"),
    ] {
        assert!(error.contains(&format!("forebay.toml line {line}: {expected}")), "{expected}\n{error}");
    }
    let nul = super::tests::config(&[("objects.location", "a\0b")]);
    assert!(list(&checks::configuration(&nul)).contains("NUL"));
    assert_eq!(checks::configuration(&super::tests::config(&[])), []);
}

#[tokio::test]
async fn every_metric_has_help_text() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path()).await.unwrap();
    let response = http::get(running.admin_addr(), "/metrics").await.unwrap();
    let text = String::from_utf8_lossy(&response.body).into_owned();
    let mut count = 0;
    for name in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        // Skip the metrics that the telemetry unit test records.
        if !name.starts_with("forebay_telemetry_test") {
            assert!(text.contains(&format!("# HELP {name} ")), "{name} has no help");
            count += 1;
        }
    }
    assert!(count > 10, "{text}");
    running.shutdown(TIMEOUT).await.unwrap();
}

#[test]
fn default_worker_count_is_safe_maximum() {
    let config = forebay_config::Config::load(&forebay_config::Sources::default()).unwrap();
    assert_eq!(crate::options::slots(&config), SLOTS_SAFE_MAX);
}
