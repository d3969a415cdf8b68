//! Sends the fixtures of the example packs to a real host, with provider signatures, and checks the messages received.

mod heavy;
mod kills;
mod paged_sync;
mod refund_bot;
mod sync;

use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use forebay_platform::env::Env;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::http::{Connection, HttpResponse};
use forebay_testkit::providers::Provider;
use forebay_testkit::sink::Sink;
use http::{Request, StatusCode};
use http_body_util::Full;
use serde_json::Value;

use crate::support::fixture::{self, Fixture};
use crate::support::harness::{DESTINATION_SETTINGS, Harness, event_ids};
use crate::support::received;

/// An example pack with its signature scheme and destinations.
struct Example {
    pack: &'static str,
    provider: Provider,
    secret: &'static str,
    /// Header name or JSON pointer that locates the dedup key.
    id: &'static str,
    destinations: &'static [&'static str],
}

const EXAMPLES: [Example; 3] = [
    Example {
        pack: "github",
        provider: Provider::GitHub,
        secret: "It's a Secret to Everybody",
        id: "x-github-delivery",
        // The harness already configures this pack's destination.
        destinations: &[],
    },
    Example {
        pack: "relay",
        provider: Provider::StandardWebhooks,
        secret: "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD",
        id: "webhook-id",
        destinations: &["relayed"],
    },
    Example {
        pack: "dunning",
        provider: Provider::Stripe,
        secret: "whsec_test_secret",
        id: "/id",
        destinations: &["stripe", "mail"],
    },
];

impl Example {
    fn delivery_id(&self, fixture: &Fixture) -> String {
        let from_body =
            || serde_json::from_slice::<Value>(&fixture.body).ok()?.pointer(self.id)?.as_str().map(str::to_owned);
        fixture.headers.get(self.id).cloned().or_else(from_body).unwrap_or_default()
    }

    /// Delivers `body` with the fixture's headers and a signature computed over `signed_body`.
    async fn deliver(
        &self,
        harness: &Harness,
        fixture: &Fixture,
        signed_body: &[u8],
        body: Bytes,
    ) -> anyhow::Result<HttpResponse> {
        let intake = harness.deployment.host.intake;
        let route = fixture.route.as_deref().unwrap_or(self.pack);
        let now = Env::system().now().as_millis() / 1_000;
        let mut request = Request::post(format!("/in/{TENANT}/{route}")).header("host", intake.to_string());
        let signature = self.provider.signature(self.secret, &self.delivery_id(fixture), now, signed_body);
        // Drop the fixture's stale timestamp. The signature supplies a current one.
        let headers = fixture.headers.iter().filter(|(name, _)| name.as_str() != "webhook-timestamp");
        for (name, value) in headers
            .map(|(name, value)| (name.as_str(), value))
            .chain(signature.iter().map(|(name, value)| (*name, value)))
        {
            request = request.header(name, value);
        }
        Connection::open(intake).await?.send(request.body(Full::new(body))?).await
    }
}

/// Starts a host with all example packs and their secrets and destinations.
async fn start_host() -> anyhow::Result<Harness> {
    let sink = Arc::new(Sink::start().await?);
    let names = EXAMPLES.iter().flat_map(|example| example.destinations);
    let settings: String = names.map(|name| destination(name, sink.address(), DESTINATION_SETTINGS)).collect();
    let mut harness = Harness::prepare_with_sink(sink, &EXAMPLES.map(|example| example.pack), &settings)?;
    for example in EXAMPLES.iter().filter(|example| example.pack != "github") {
        harness.deployment.add_secret(example.pack, example.secret)?;
    }
    harness.restart().await?;
    Ok(harness)
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_match_fixtures_and_reject_forgeries() -> anyhow::Result<()> {
    let harness = start_host().await?;
    let mut admitted = Vec::new();
    for example in &EXAMPLES {
        for fixture in fixture::load_all(example.pack)? {
            let case = format!("{}/{}", example.pack, fixture.name);
            let mut altered = fixture.body.to_vec();
            altered.push(b' ');
            let forged = example.deliver(&harness, &fixture, &fixture.body, altered.into()).await?;
            assert_eq!(forged.status, StatusCode::UNAUTHORIZED, "{case}: {forged:?}");
            // The checks below need a dedup key.
            if fixture.expected["anomalies"][0] == "dedup_key_missing" {
                continue;
            }
            let response = example.deliver(&harness, &fixture, &fixture.body, fixture.body.clone()).await?;
            admitted.push((case.clone(), event_ids(&response)?.remove(0), fixture.expected["events"][0].clone()));
            let duplicate = example.deliver(&harness, &fixture, &fixture.body, fixture.body.clone()).await?;
            assert_eq!(duplicate.json()?["duplicate"], true, "{case}: {duplicate:?}");
        }
    }
    harness.settle().await?;
    assert_eq!(harness.admin().events().await?.len(), admitted.len());
    let arrived = received::messages(&harness.sink);
    let mut sent = 0;
    for (case, event, expected) in admitted {
        let detail = harness.admin().event(&event).await?;
        let item = &detail["runs"][0];
        let status = if expected["ignored"].is_string() { "ignored" } else { "succeeded" };
        assert_eq!(item["status"], status, "{case}: {detail}");
        let note = if expected["ignored"].is_string() { &expected["ignored"] } else { &expected["note"] };
        assert_eq!(&item["note"], note, "{case}");
        let messages = expected["messages"].as_array().map(Vec::as_slice).unwrap_or_default();
        let timers = expected["timers"].as_array().map_or(0, Vec::len);
        assert_eq!(detail["messages"].as_array().map_or(0, Vec::len), messages.len() + timers, "{case}: {detail}");
        for message in messages.iter().filter(|message| message["due"] == "now") {
            let id = message["idempotency_key"].as_str().with_context(|| format!("{case}: message has no key"))?;
            let received =
                &arrived.get(&format!("demo:{id}")).with_context(|| format!("{case}: {id} did not arrive"))?[0];
            assert_eq!(received.path, format!("/{}", message["destination"].as_str().unwrap_or_default()), "{case}");
            let body: Value = serde_json::from_slice(&received.body)?;
            assert_eq!(body, message["body"], "{case}");
            sent += 1;
        }
    }
    assert_eq!(arrived.len(), sent, "received an unexpected message");

    // The relay forwards the body unchanged, but signs with the destination's secret.
    let relay = EXAMPLES.iter().find(|example| example.pack == "relay").context("no relay example")?;
    let fixture = fixture::load_all("relay")?.remove(0);
    let relayed = &arrived[&format!("demo:{}", relay.delivery_id(&fixture))][0];
    assert_eq!(relayed.body, fixture.body);
    assert!(!relayed.is_signed_with(relay.secret));
    Ok(())
}
