//! The shop and the carrier that send the demo's webhooks.
//!
//! `forebay demo` runs a sample pack on a local host. This module plays the two providers, and signs their webhooks
//! with the secrets that the pack's routes verify.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_core::model::ids::EventId;
use forebay_core::model::pack::Manifest;
use forebay_platform::env::{self, Env};
use forebay_wasm::PackFile;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::http_client;
use forebay_authoring::demo::PACK;
use forebay_authoring::dev::{setup, sign};
use forebay_authoring::fixture::Fixture;

/// The wait before a webhook is sent again to a busy host.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The host's answer to a webhook that it has stored. Each of the demo's webhooks has exactly one event.
#[derive(Debug, Deserialize)]
pub(super) struct WebhookReceipt {
    pub(super) duplicate: bool,
    pub(super) events: [EventId; 1],
}

/// Signs and sends webhooks for the routes of the demo's pack.
pub(super) struct Sender {
    manifest: Manifest,
    secrets: PathBuf,
    http: reqwest::Client,
    env: Env,
}

impl Sender {
    /// Generates the secrets of the routes in the directory `secrets`.
    pub(super) fn new(secrets: PathBuf) -> anyhow::Result<Self> {
        let manifest = PackFile::parse(PACK)?.manifest;
        let env = Env::system();
        setup::generate_secrets(&manifest, &secrets, &env)?;
        Ok(Self { manifest, secrets, http: http_client(&Uri::from_static("http://127.0.0.1"), None)?, env })
    }

    /// Returns Shopify's webhook for a new order.
    pub(super) fn order(&self, id: u64) -> anyhow::Result<Fixture<'_>> {
        let headers =
            [("x-shopify-topic", "orders/create".to_owned()), ("x-shopify-webhook-id", format!("order-{id}"))];
        self.signed("orders", &headers, &json!({ "id": id, "email": "ada@example.com", "total_price": "49.00" }))
    }

    /// Returns the carrier's webhook for a shipped order.
    pub(super) fn parcel(&self, order: u64) -> anyhow::Result<Fixture<'_>> {
        let body = json!({ "type": "parcel.shipped", "order": order.to_string() });
        self.signed("parcels", &[("webhook-id", format!("parcel-{order}"))], &body)
    }

    fn signed(&self, path: &str, headers: &[(&'static str, String)], body: &Value) -> anyhow::Result<Fixture<'_>> {
        let route = self.manifest.routes.iter().find(|route| route.path.as_str() == path).context("no such route")?;
        let mut webhook =
            Fixture { route, query: String::new(), headers: HeaderMap::new(), body: body.to_string().into() };
        webhook.headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        for (name, value) in headers {
            webhook.headers.insert(HeaderName::from_static(name), value.parse()?);
        }
        let name = route.verification.secret().context("the route has no secret")?;
        let secret = std::fs::read_to_string(self.secrets.join(name.as_str()))?;
        // Neither scheme signs the URL.
        sign::sign(&mut webhook, "", &self.secrets, sign::first_secret(&secret)?, self.env.now())?;
        Ok(webhook)
    }

    /// Sends a webhook. Like a provider, it tries again while the host is too busy.
    pub(super) async fn send(&self, intake: SocketAddr, webhook: &Fixture<'_>) -> anyhow::Result<reqwest::Response> {
        let url = format!("http://{intake}/in/{}/{}", setup::TENANT, webhook.route.path);
        loop {
            let request = self.http.post(&url).headers(webhook.headers.clone()).body(webhook.body.clone());
            let response = request.send().await?;
            if response.status() != StatusCode::SERVICE_UNAVAILABLE {
                return Ok(response);
            }
            env::sleep(RETRY_DELAY).await;
        }
    }

    /// Sends a webhook that the host must accept.
    pub(super) async fn deliver(&self, intake: SocketAddr, webhook: &Fixture<'_>) -> anyhow::Result<WebhookReceipt> {
        let response = self.send(intake, webhook).await?;
        ensure!(response.status() == StatusCode::ACCEPTED, "a valid webhook got {}", response.status());
        Ok(response.json().await?)
    }
}
