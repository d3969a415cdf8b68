//! The keys of a whole manifest, with their defaults and with every value set.

use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::verification::Verification;
use http::HeaderName;

use super::*;

#[test]
fn omitted_keys_use_defaults() {
    let manifest = parse_manifest(MINIMAL).unwrap();
    assert_eq!(manifest.limits, GuestLimits::DEFAULT);
    assert_eq!(manifest.imports, [ImportName::Clock, ImportName::Random, ImportName::Log]);
    assert!(manifest.destinations.is_empty() && manifest.settings.is_empty());
    let route = &manifest.routes[0];
    assert_eq!(route.verification, Verification::Plain);
    assert_eq!((&route.dedup_key, &route.source_key), (&None, &None));
    assert_eq!((route.ordering, &route.response), (Ordering::None, &AckResponse::Receipt));
    assert_eq!(route.queue_class, QueueClassRule::Fixed(QueueClass::Default));
}

#[test]
fn parses_all_keys() {
    let text = r#"
        name = "acme"
        version = "1.2.3"
        imports = ["log", "config", "clock", "random"]
        destinations = ["crm", "mail"]
        build = { kind = "rust", path = "guest" }
        limits = { fuel = 5, memory_mib = 2, deadline_ms = 30, output_kib = 4, messages = 1, log_kib = 0, concurrency = 3 }
        settings = { greeting = "hello" }
        [[routes]]
        path = "hooks"
        verify = "github"
        secret = "webhook"
        ordering = "source"
        source_key = { pointer = "/repository/full_name" }
        failed_head = { retrying = "skip", failed = "block" }
        queue_class = { header = "X-GitHub-Event", values = { push = "interactive", status = "bulk" } }
        keep_headers = ["X-GitHub-Event"]
        response = { status = 204 }
    "#;
    let parsed = parse_with_build(text).unwrap();
    assert_eq!(parsed.build, BuildRule::Rust { path: "guest".into() });
    let manifest = parsed.manifest;
    assert_eq!(manifest.imports, ImportName::ALL);
    let limits = GuestLimits {
        fuel: 5,
        memory_bytes: 2 << 20,
        is_memory_default: false,
        deadline: Duration::from_millis(30),
        output_bytes: 4 << 10,
        messages: 1,
        log_bytes: 0,
        concurrency: 3,
        ..GuestLimits::DEFAULT
    };
    assert_eq!(manifest.limits, limits);
    assert_eq!(manifest.settings["greeting"], "hello");
    let route = &manifest.routes[0];
    assert_eq!(route.dedup_key, Some(KeyRule::Header(HeaderName::from_static("x-github-delivery"))));
    assert_eq!(route.source_key, Some(KeyRule::Pointer("/repository/full_name".to_owned())));
    assert_eq!(route.failed_head, FailedHeadPolicy { retrying: HeadPolicy::Skip, failed: HeadPolicy::Block });
    let queue_class = QueueClassRule::ByValue {
        location: KeyRule::Header(HeaderName::from_static("x-github-event")),
        classes: [("push".to_owned(), QueueClass::Interactive), ("status".to_owned(), QueueClass::Bulk)].into(),
        otherwise: QueueClass::Default,
    };
    assert_eq!(route.queue_class, queue_class);
    assert_eq!(manifest.queue_classes(), QueueClasses::ALL);
    assert_eq!(route.keep_headers, [HeaderName::from_static("x-github-event")]);
    assert_eq!(route.response, AckResponse::Constant(empty(204)));
}

#[test]
fn implicit_import_may_also_be_declared() {
    let text = format!("imports = ['log']\nbuild = {{ kind = 'typescript' }}{MINIMAL}");
    assert_eq!(parse_manifest(&text).unwrap().imports, [ImportName::Log, ImportName::Clock, ImportName::Random]);
}
