//! Tests of the registry that merges the destinations in a host's configuration with those stored in the database.

mod presets;

use std::sync::atomic::{self, AtomicU32};

use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::wakeups::without_timers;
use forebay_platform::outbound::Client;
use forebay_store::testing::{Fixture, tenant};
use forebay_store::{DestinationChange, ResourceOp, ResourceOutcome};

use super::*;

const WHSEC: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

/// Panics and decrements `remaining`, unless it is zero.
pub(super) fn inject_panic(remaining: &AtomicU32) {
    let decrement = |count: u32| count.checked_sub(1);
    let updated = remaining.try_update(atomic::Ordering::SeqCst, atomic::Ordering::SeqCst, decrement);
    assert!(updated.is_err(), "injected panic");
}

struct Harness {
    fixture: Fixture,
    registry: DestinationRegistry,
}

impl Harness {
    /// Opens a registry with the tenants `acme` and `umbrella` and the configured destination `fixed`.
    async fn open() -> Self {
        let fixture = Fixture::new().await;
        let dir = fixture.directory.path().join("secrets");
        std::fs::create_dir_all(dir.join("acme")).unwrap();
        std::fs::write(dir.join("acme/half"), WHSEC).unwrap();
        let in_flight_max = InFlightMax { messages: 200, bytes: 64 << 20 };
        let fixed =
            parse_destination(&"fixed".parse().unwrap(), r#"{"url":"https://fixed.example/"}"#, in_flight_max).unwrap();
        let secrets = Secrets::open(&dir, fixture.env.clone()).unwrap();
        let deps = DestinationDeps {
            configured: [fixed].into_iter().collect(),
            configured_tenants: vec![tenant(), "umbrella".parse().unwrap()],
            in_flight_max,
            check_capacity: Arc::new(|count| (count > 3).then(|| format!("{count} is too many"))),
            tenants: Tenants::new(
                fixture.store.clone(),
                TenantDirectory::default(),
                secrets.clone(),
                Client::allowing(&[]).into(),
                fixture.env.clone(),
            ),
            secrets,
            store: fixture.store.clone(),
        };
        Self { registry: DestinationRegistry::open(deps).await.unwrap(), fixture }
    }

    async fn change(&self, name: &str, operation: ResourceOp) {
        self.write(name, operation).await;
        self.registry.refresh(None).await.unwrap();
    }

    /// Writes a change to the store without refreshing the registry.
    async fn write(&self, name: &str, operation: ResourceOp) {
        let change =
            DestinationChange { name: name.parse().unwrap(), op: operation, expected: None, now: self.fixture.now() };
        let result = self.fixture.store.destinations().change(change).await.unwrap();
        assert!(matches!(result, ResourceOutcome::Applied(_)), "{result:?}");
    }

    async fn set(&self, name: &str, document: &str) {
        self.change(name, ResourceOp::Set(document.to_owned())).await;
    }

    fn names(&self) -> Vec<String> {
        self.registry.subscribe().borrow().values().map(|destination| destination.name.to_string()).collect()
    }
}

#[tokio::test]
async fn config_overrides_stored_and_invalid_ones_are_reported() {
    let harness = Harness::open().await;
    let mut changes = harness.registry.subscribe();
    harness.set("crm", r#"{"url":"https://crm.example/","ordering":"none"}"#).await;
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
    harness.set("fixed", r#"{"url":"https://other.example/"}"#).await;
    harness.set("greedy", r#"{"url":"https://greedy.example/","in_flight_messages":120}"#).await;
    harness.set("strange", r#"{"url":"https://strange.example/","future_option":1}"#).await;
    assert!(!changes.has_changed().unwrap(), "overridden and invalid destinations change nothing");
    assert_eq!(harness.names(), ["crm", "fixed"]);
    let fixed =
        harness.registry.subscribe().borrow().get(&"fixed".parse().unwrap()).unwrap().http().unwrap().url.clone();
    assert_eq!(fixed, "https://fixed.example/");
    let declare = |name: &str| DeclaredDestination {
        url: Some("https://api.example/v1".parse().unwrap()),
        ..name.parse::<DestinationName>().unwrap().into()
    };
    let referenced = ["crm", "none"].map(|name| ("github".parse().unwrap(), declare(name)));
    let findings = harness.registry.findings(referenced.into()).await.unwrap();
    assert!(findings[3].to_string().contains("forebay destination set none url=https://api.example/v1"));
    let warnings: Vec<String> = findings.into_iter().map(|finding| finding.detail).collect();
    assert_eq!(warnings.len(), 4, "{warnings:?}");
    assert!(warnings[0].contains("`fixed` is defined both in the configuration and through the API"), "{warnings:?}");
    assert!(warnings[1].contains("`greedy` is invalid") && warnings[1].contains("half of `publish.in_flight_max`"));
    assert!(warnings[2].contains("`strange`") && warnings[2].contains("not a known key"), "{warnings:?}");
    assert!(warnings[3].contains("pack `github` emits to unknown destination `none`"), "{warnings:?}");

    // A removed destination keeps its ordering until it is forgotten.
    harness.change("crm", ResourceOp::Remove).await;
    assert_eq!(harness.names(), ["fixed"]);
    assert_eq!(harness.registry.subscribe().borrow().ordering_of(&"crm".parse().unwrap()), Ordering::None);
    harness.change("crm", ResourceOp::Purge).await;
    assert_eq!(harness.registry.subscribe().borrow().ordering_of(&"crm".parse().unwrap()), Ordering::Exact);
}

#[tokio::test]
async fn secret_must_exist_for_at_least_one_tenant() {
    let harness = Harness::open().await;
    let check = |document: &str| harness.registry.check(&"crm".parse().unwrap(), document);
    let (_, warnings) = check(r#"{"url":"https://a.example/","secret":"half"}"#).unwrap();
    assert!(warnings.len() == 1 && warnings[0].contains("`half` for tenant `umbrella`"), "{warnings:?}");
    let problems = check(r#"{"url":"https://a.example/","secret":"none"}"#).unwrap_err();
    assert!(problems.len() == 1 && problems[0].contains("missing secret `none`"), "{problems:?}");
    assert!(check("[]").is_err() && check(r#"{"url":"gopher://a/"}"#).is_err());

    // Simulate destinations set on another host, which has the secrets.
    harness.set("crm", r#"{"url":"https://a.example/","secret":"none"}"#).await;
    harness.set("erp", r#"{"url":"https://a.example/","secret":"half"}"#).await;
    assert_eq!(harness.names(), ["crm", "erp", "fixed"]);
    let findings = harness.registry.findings(Vec::new()).await.unwrap();
    let severities: Vec<_> = findings.iter().map(|finding| finding.severity).collect();
    assert_eq!(severities, [health::Severity::Failure, health::Severity::Warning], "{findings:?}");
    assert!(findings[0].detail.contains("`crm`: missing secret `none`"), "{findings:?}");
    let (_, warnings) = check(r#"{"url":"https://b.example/"}"#).unwrap();
    assert_eq!(warnings, Vec::<String>::new(), "replacing a destination does not raise the count");
    let (_, warnings) = harness.registry.check(&"new".parse().unwrap(), r#"{"url":"https://b.example/"}"#).unwrap();
    assert_eq!(warnings, ["4 is too many"]);
}

#[tokio::test]
async fn invalid_destination_keeps_its_ordering() {
    let harness = Harness::open().await;
    let order = || harness.registry.subscribe().borrow().ordering_of(&"log".parse().unwrap());
    harness.set("log", r#"{"url":"https://log.example/","ordering":"exact"}"#).await;
    assert_eq!(order(), Ordering::Exact);
    let mut changes = harness.registry.subscribe();
    // This limit is valid only on a host with a higher `publish.in_flight_max`.
    harness.set("log", r#"{"url":"https://log.example/","ordering":"exact","in_flight_messages":120}"#).await;
    assert_eq!((harness.names(), order()), (vec!["fixed".to_owned()], Ordering::Exact));
    assert!(changes.has_changed().unwrap(), "the destination should become inactive");
    changes.mark_unchanged();
    let hashed = r#"{"url":"https://log.example/","ordering":"hashed","ordering_domains":3,"future_option":1}"#;
    harness.set("log", hashed).await;
    assert_eq!(order(), Ordering::Hashed { domains: 3 }, "the ordering applies despite unknown keys");
    harness.set("log", r#"{"url":"https://log.example/","ordering":"future_option"}"#).await;
    assert_eq!(order(), Ordering::Hashed { domains: 3 }, "an unknown ordering is ignored");
    harness.change("log", ResourceOp::Remove).await;
    assert_eq!(order(), Ordering::Hashed { domains: 3 });
}

#[tokio::test]
async fn poller_restarts_after_panic_and_fails_readiness_at_limit() {
    let harness = Harness::open().await;
    let (mut changes, stop) = (harness.registry.subscribe(), CancellationToken::new());
    let document = r#"{"url":"https://crm.example/"}"#;
    harness.write("crm", ResourceOp::Set(document.to_owned())).await;
    harness.registry.shared.injected_panics.store(env::PANICS_MAX - 1, atomic::Ordering::SeqCst);
    let poller = harness.registry.clone().run_supervised(None, stop.clone(), Duration::ZERO);
    let poller = env::spawn("destination poller", poller);
    changes.changed().await.unwrap();
    assert_eq!((harness.names(), harness.registry.check_polling()), (vec!["crm".to_owned(), "fixed".to_owned()], None));

    harness.registry.shared.injected_panics.store(u32::MAX, atomic::Ordering::SeqCst);
    harness.write("erp", ResourceOp::Set(document.to_owned())).await;
    poller.await.unwrap();
    assert_eq!(harness.names(), ["crm", "fixed"]);
    let error = harness.registry.check_polling().expect("readiness should report the disabled task").detail;
    assert!(error.contains("no longer applied") && error.contains("8 consecutive panics"), "{error}");
}

#[tokio::test]
async fn changed_resource_wakes_the_poller() {
    let harness = Harness::open().await;
    let mut changes = harness.registry.subscribe();
    tokio::time::pause();
    env::spawn("destination poller", harness.registry.clone().poll_loop(None, CancellationToken::new()));
    // The poller may find the first one without a wakeup, when it starts.
    for name in ["crm", "erp"] {
        without_timers(async {
            harness.write(name, ResourceOp::Set(r#"{"url":"https://a.example/"}"#.to_owned())).await;
            changes.changed().await.unwrap();
        })
        .await;
    }
}

#[tokio::test]
async fn changes_leave_the_other_destinations_in_place() {
    let harness = Harness::open().await;
    for name in ["acme.a", "acme.b", "crm"] {
        harness.set(name, r#"{"url":"https://a.example/"}"#).await;
    }
    harness.change("acme.a", ResourceOp::Purge).await;
    assert_eq!(harness.names(), ["crm", "fixed", "acme.b"]);
    // A deletion must not hit a later destination of the same name.
    harness.write("acme.b", ResourceOp::Purge).await;
    harness.set("acme.b", r#"{"url":"https://b.example/"}"#).await;
    assert_eq!(harness.names(), ["crm", "fixed", "acme.b"]);
}

#[test]
fn partitions_cannot_multiply_a_configured_limit() {
    for document in [
        r#"{"url":"https://a.example/","partitions":2,"in_flight_messages":8}"#,
        r#"{"url":"https://a.example/","partitions":2,"in_flight_mib":1}"#,
        r#"{"preset":"github","partitions":2}"#,
    ] {
        let host = InFlightMax { messages: 2_048, bytes: 64 << 20 };
        let errors = parse_destination(&"api".parse().unwrap(), document, host).unwrap_err();
        assert!(errors.concat().contains("`destinations.api.partitions` must be 1"), "{errors:?}");
    }
}

#[test]
fn destination_or_preset_gives_the_starting_limit() {
    for (document, host_max, expected) in [
        (r#"{"url":"https://a.example/","in_flight_initial":8}"#, 2_048, (8, Some(1_024))),
        (r#"{"preset":"openai"}"#, 2_048, (256, Some(1_024))),
        (r#"{"preset":"openai"}"#, 200, (100, Some(100))),
        (r#"{"preset":"openai","in_flight_messages":5}"#, 2_048, (5, None)),
    ] {
        let host = InFlightMax { messages: host_max, bytes: 64 << 20 };
        let limits = parse_destination(&"api".parse().unwrap(), document, host).unwrap().limits;
        assert_eq!((limits.messages, limits.adaptive_max), expected, "{document}");
    }
}

#[test]
fn only_an_exact_limit_keeps_steps_on_one_shard() {
    for (setting, keeps_steps_local) in [("in_flight_initial", true), ("in_flight_messages", false)] {
        let document = format!(r#"{{"url":"https://a.example/","{setting}":512}}"#);
        let host = InFlightMax { messages: 2_048, bytes: 64 << 20 };
        let destination = parse_destination(&"api".parse().unwrap(), &document, host).unwrap();
        assert_eq!(destination.limits.messages, 512, "{setting}");
        assert_eq!(destination.spread().keeps_steps_local, keeps_steps_local, "{setting}");
    }
}

#[test]
fn settings_that_would_reach_too_far_are_refused() {
    for (name, setting, problem) in [
        ("api", r#""redirect_hosts":["*.example."]"#, "must name the API's own domains"),
        ("acme.api", r#""http2":true"#, "cannot be set for a tenant's own destination"),
    ] {
        let host = InFlightMax { messages: 2_048, bytes: 64 << 20 };
        let document = format!(r#"{{"url":"https://a.example/",{setting}}}"#);
        let problems = parse_destination(&name.parse().unwrap(), &document, host).unwrap_err();
        assert!(problems.concat().contains(problem), "{problems:?}");
    }
}
