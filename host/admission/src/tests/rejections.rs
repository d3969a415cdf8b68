//! Tests of the rejection log.

use std::sync::Arc;

use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_store::testing::{GENERATION, pack};

use super::client::request;
use super::fixture::{Harness, Setup, manifest, plain_route, signature};
use crate::response::Rejection;
use crate::{ActiveGeneration, RejectionLog, RouteTable};

#[tokio::test]
async fn entries_name_the_cause_and_contain_no_values() {
    let wrong = signature(b"another body");
    for (path, header, cause) in [
        ("/in/acme/github?key=hunter2", "x-hub-signature-256", "The secret `github` differs"),
        ("/in/acme/github", "stripe-signature", "expects `x-hub-signature-256`, but the request has `stripe-sig"),
        ("/in/acme/github", "x-other", "No secret is set at the provider"),
        ("/hooks/in/acme/GitHub/", "x-other", "must be exactly /in/acme/github."),
        ("/in/acme/gihtub", "x-other", "none of its active packs declares the route `gihtub`"),
        ("/in/acme/github/hunter2", "x-other", "The path is not /in/TENANT/ROUTE"),
    ] {
        let harness = Harness::start(Setup::default()).await;
        let reply = harness.send(&request("POST", path, &[(header, &wrong)], b"hunter2")).await;
        let [entry] = &harness.intake.rejections.list(None, None, 10)[..] else { panic!("expected one entry") };
        assert!(entry.likely_cause.contains(cause), "{entry:?}");
        assert_eq!(entry.status, reply.status);
        assert_eq!(entry.header_names, ["host", header, "content-length"]);
        let text = format!("{entry:?}");
        assert!(!text.contains("hunter2") && !text.contains(&wrong), "{text}");
    }
}

#[test]
fn floods_are_bounded_and_do_not_hide_other_reasons() {
    let tenants: Vec<TenantName> = (0..1_100).map(|number| format!("n{number}").parse().unwrap()).collect();
    let manifest = Arc::new(manifest("pack", vec![plain_route("hook")]));
    let (routes, log) = (RouteTable::empty(), RejectionLog::default());
    routes
        .replace(
            &tenants.iter().map(|name| (name.clone(), 1)).collect(),
            &[ActiveGeneration { pack: pack(), number: GENERATION, manifest }],
        )
        .unwrap();
    let record = |rejection, path: &str, second: i64| {
        let (parts, ()) = http::Request::post(path).body(()).unwrap().into_parts();
        log.record(rejection, &parts, &routes, Timestamp::from_millis(second * 1_000));
    };
    record(Rejection::TooLarge, "/in/n0/hook", 0);
    for second in 0..2_000 {
        record(Rejection::Method, "/in/n0/hook", second);
        record(Rejection::NoRoute, &format!("/in/n0/scan-{second}"), second);
    }
    let counts: Vec<_> =
        log.list(tenants.first(), "hook".parse().ok().as_ref(), 100).iter().map(|entry| entry.count).collect();
    assert_eq!(counts, [10, 10, 10, 10, 10, 1]);
    assert_eq!(log.list(None, None, 100).len(), 6 + 64);

    for tenant in &tenants {
        record(Rejection::Truncated, &format!("/in/{tenant}/hook"), 3_000);
    }
    assert_eq!(log.list(None, None, usize::MAX).len(), 1_024 + 64);
}
