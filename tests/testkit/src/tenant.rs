//! A tenant that is created at runtime, and uses a host as a customer would.

use std::net::SocketAddr;

use anyhow::{Context, ensure};
use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};

use super::deployment::GITHUB_SECRET;
use super::github::Webhook;
use super::http::{Connection, HttpResponse};

/// A running host that allows loopback addresses in `publish.tenant_networks`.
#[derive(Debug, Clone)]
pub struct Target {
    /// Listen address for webhooks.
    pub intake: SocketAddr,
    /// Listen address of the admin API.
    pub admin: SocketAddr,
    /// The host's `admin.token`.
    pub admin_token: String,
    /// The path of a route that accepts GitHub webhooks signed with [`GITHUB_SECRET`].
    pub route: String,
}

/// A tenant with an `admin` token of its own.
#[derive(Debug, Clone)]
pub struct Tenant {
    /// The tenant's name.
    pub name: String,
    /// The host that it calls.
    pub target: Target,
    token: String,
}

impl Tenant {
    /// Creates the tenant, its webhook secret and its token, as the operator.
    pub async fn create(target: &Target, name: &str) -> anyhow::Result<Self> {
        let mut tenant = Self { name: name.to_owned(), target: target.clone(), token: target.admin_token.clone() };
        tenant.call("PATCH", &format!("tenants/{name}"), &json!({})).await?;
        tenant.call("PUT", &format!("tenants/{name}/secrets/github"), &json!({"values": [GITHUB_SECRET]})).await?;
        let token = json!({"name": "customer", "roles": ["admin"]});
        let created = tenant.call("POST", &format!("tokens?tenant={name}"), &token).await?.json()?;
        created["token"].as_str().context("the response has no token")?.clone_into(&mut tenant.token);
        Ok(tenant)
    }

    /// Creates or replaces the destination `TENANT.NAME`.
    pub async fn set_destination(&self, name: &str, settings: &Value) -> anyhow::Result<()> {
        self.call("PUT", &format!("destinations/{}", self.destination(name)), settings).await.map(drop)
    }

    /// Returns the full name of one of the tenant's own destinations.
    pub fn destination(&self, name: &str) -> String {
        format!("{}.{name}", self.name)
    }

    /// Calls the API on a new connection. Fails unless the status is successful.
    pub async fn call(&self, method: &str, path: &str, body: &Value) -> anyhow::Result<HttpResponse> {
        let request = self.request(method, path, body.to_string().into())?;
        let response = Connection::open(self.target.admin).await?.send(request).await?;
        ensure!(response.status.is_success(), "{method} {path}: {} {:?}", response.status, response.body);
        Ok(response)
    }

    /// Builds a request for a path below `/api/v1/`.
    pub fn request(&self, method: &str, path: &str, body: Bytes) -> anyhow::Result<Request<Full<Bytes>>> {
        let request = Request::builder()
            .method(method)
            .uri(format!("/api/v1/{path}"))
            .header(http::header::HOST, "localhost")
            .header(http::header::CONTENT_TYPE, "application/json")
            .header(http::header::AUTHORIZATION, format!("Bearer {}", self.token));
        Ok(request.body(Full::new(body))?)
    }

    /// Builds a request for the send API.
    pub fn send_request(&self, body: &Value) -> anyhow::Result<Request<Full<Bytes>>> {
        self.request("POST", &format!("messages?tenant={}", self.name), body.to_string().into())
    }

    /// Builds a signed push webhook for the target's route.
    pub fn webhook_request(&self, id: &str, body: Bytes) -> anyhow::Result<Request<Full<Bytes>>> {
        let path = format!("/in/{}/{}", self.name, self.target.route);
        Webhook::signed(GITHUB_SECRET.as_bytes(), id, "push", body).request("localhost", &path)
    }
}
