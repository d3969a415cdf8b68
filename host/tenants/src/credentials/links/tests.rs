//! Two hosts on one store, a browser, and a provider whose token response is the code that it is sent.

mod accounts;
mod apps;
mod callbacks;
mod changes;
mod endpoints;
mod ownership;
mod phases;
mod reconnection;
mod several;
mod validity;

use std::sync::Arc;

use bytes::Bytes;
use forebay_api::{Connection, ConnectionStatus, Credential};
use forebay_core::http::Verdict;
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::Destination;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::outbound::Client;
use forebay_platform::outbound::testing::{Sink, SinkResponse};
use forebay_platform::secrets::Secrets;
use forebay_store::testing::Fixture;
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;
use crate::{Author, Change, Tenants, Traffic};

const PUBLIC_URL: &str = "https://hooks.example/prefix";
const RETURN_URL: &str = "https://app.example/done";
const OPERATOR: Author = Author::Operator { force: false };
const HOUR: Duration = Duration::from_secs(3_600);

struct World {
    fixture: Fixture,
    hosts: [Tenants; 2],
    provider: Sink,
    /// The response to a refresh.
    refresh: Arc<Mutex<Value>>,
    destination: Destination,
}

/// A browser that has opened a link.
#[derive(Clone)]
struct Tab {
    redirect_uri: String,
    state: String,
    cookie: String,
}

/// An empty tenant stands for the shared credential.
fn id(tenant: &str) -> CredentialId {
    CredentialId::new(tenant.parse().ok(), "crm".parse().unwrap())
}

fn tokens(name: &str, account: &str) -> Value {
    json!({
        "access_token": name, "refresh_token": format!("refresh-{name}"), "expires_in": 3_600,
        "org": account, "instance_url": "https://eu.crm.example",
    })
}

fn parameters(query: &[u8]) -> BTreeMap<String, String> {
    form_urlencoded::parse(query).into_owned().collect()
}

fn query(url: &str) -> BTreeMap<String, String> {
    parameters(url.split_once('?').unwrap().1.as_bytes())
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap())
}

/// Returns the error code or the status that the page or the return URL reports.
fn outcome(response: &Response<Bytes>) -> String {
    if !header(response, "location").starts_with(RETURN_URL) {
        return header(response, "forebay-error").to_owned();
    }
    let query = query(header(response, "location"));
    query.get("error").unwrap_or(&query["status"]).clone()
}

impl Tab {
    fn new(response: &Response<Bytes>, authorize_url: &str) -> Self {
        let (query, cookie) = (query(authorize_url), header(response, "set-cookie").split(';').next().unwrap());
        Self { redirect_uri: query["redirect_uri"].clone(), state: query["state"].clone(), cookie: cookie.to_owned() }
    }
}

impl World {
    async fn new() -> Self {
        let fixture = Fixture::new().await;
        let hosts = std::array::from_fn(|_| {
            let secrets = Secrets::open(fixture.directory.path(), fixture.env.clone()).unwrap();
            let clients = Client::allowing(&["127.0.0.0/8"]).into();
            Tenants::new(fixture.store.clone(), TenantDirectory::new([]), secrets, clients, fixture.env.clone())
        });
        let refresh = Arc::new(Mutex::new(Value::Null));
        let next = Arc::clone(&refresh);
        let provider = Sink::start(move |request| {
            let body = parameters(&request.body).remove("code").unwrap_or_else(|| next.lock().to_string());
            SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
        })
        .await;
        let mut destination = Destination::new("crm".parse().unwrap(), "https://crm.example/v3".parse().unwrap());
        destination.access.credential = Some(id("").name);
        let world = Self { fixture, hosts, provider, refresh, destination };
        world.put("", world.app(), OPERATOR).await.unwrap();
        for tenant in ["ada", "bob"] {
            world.set_state(tenant, TenantState::Active).await;
        }
        world
    }

    fn app(&self) -> Value {
        json!({
            "type": "oauth2", "client_id": "app", "client_secret": "first", "client_auth": "body",
            "authorize_url": "https://id.crm.example/authorize",
            "token_url": format!("http://{}/token", self.provider.address),
            "return_urls": [RETURN_URL], "account": "{/org}", "api_url": "{/instance_url}",
            "api_hosts": ["*.crm.example", "169.254.169.254"],
        })
    }

    async fn set_state(&self, tenant: &str, state: TenantState) {
        let update = TenantUpdate { create: true, state: Some(state), ..TenantUpdate::default() };
        self.hosts[0].resources.update_tenant(&tenant.parse().unwrap(), &update).await.unwrap();
    }

    async fn put(&self, tenant: &str, spec: Value, author: Author) -> Result<(), TenantError> {
        let spec = serde_json::from_value(spec).unwrap();
        self.hosts[0].credentials.submit(&id(tenant), Change::Replace(&spec), author).await
    }

    async fn patch(&self, tenant: &str, patch: Value, author: Author) -> Result<(), TenantError> {
        self.hosts[0].credentials.submit(&id(tenant), Change::Patch(patch.as_object().unwrap()), author).await
    }

    async fn link_with(&self, tenant: &str, request: Value) -> Result<String, TenantError> {
        let request = serde_json::from_value(request).unwrap();
        Ok(self.hosts[0].credentials.create_link(&id(tenant), &request, PUBLIC_URL).await?.url)
    }

    async fn link(&self, tenant: &str) -> String {
        self.link_with(tenant, json!({"return_url": RETURN_URL, "origin": "*"})).await.unwrap()
    }

    async fn send(&self, host: usize, request: http::request::Builder) -> Response<Bytes> {
        let (parts, ()) = request.body(()).unwrap().into_parts();
        self.hosts[host].credentials.serve_link(LinkPage::parse(&parts).unwrap()).await
    }

    async fn open(&self, link: &str) -> Tab {
        let response = self.send(1, Request::get(link)).await;
        assert_eq!(response.status(), 303, "{}", outcome(&response));
        Tab::new(&response, header(&response, "location"))
    }

    async fn callback(&self, host: usize, tab: &Tab, parameters: &[(&str, &str)]) -> Response<Bytes> {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish();
        let url = format!("{}?state={}&{query}", tab.redirect_uri, tab.state);
        self.send(host, Request::get(url).header("cookie", format!("other=é; {}", tab.cookie).into_bytes())).await
    }

    async fn consent(&self, tab: &Tab, tokens: &Value) -> String {
        outcome(&self.callback(0, tab, &[("code", &tokens.to_string())]).await)
    }

    async fn connect(&self, tenant: &str, tokens: &Value) -> String {
        self.consent(&self.open(&self.link(tenant).await).await, tokens).await
    }

    /// Returns the base URL and the token of a request, or the reason for its hold. Waits for any refresh first.
    async fn request(&self, tenant: &str) -> String {
        let (host, tenant) = (&self.hosts[1], tenant.parse().unwrap());
        host.resources.sync().await.unwrap();
        drop(host.try_access(None, &tenant, ConnectionNumber::FIRST, &self.destination, Traffic::Messages));
        host.credentials.drain().await;
        let access = match host.try_access(None, &tenant, ConnectionNumber::FIRST, &self.destination, Traffic::Messages)
        {
            Ok(access) => access,
            Err(hold) => return hold.reason.to_string(),
        };
        let (mut headers, url) = (HeaderMap::new(), access.base_url(self.destination.http().unwrap()));
        access.authenticate(&mut headers);
        assert_eq!(host.base_url(&tenant, ConnectionNumber::FIRST, &self.destination).as_ref(), Some(url));
        format!("{url} {}", headers["authorization"].to_str().unwrap())
    }

    async fn status(&self, tenant: &str) -> Credential {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1].credentials.status(&id(tenant)).unwrap()
    }

    async fn connection(&self, tenant: &str) -> Connection {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1].credentials.connection(&id(tenant)).unwrap()
    }

    async fn owner(&self, account: &str) -> String {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1]
            .credentials
            .account_owner(&id("").name, account)
            .map(|(name, _)| name.to_string())
            .unwrap_or_default()
    }

    /// Returns a number that every write to a resource increases.
    async fn version(&self) -> u64 {
        self.fixture.store.resources().since(0).await.unwrap().version
    }

    /// Returns the form of the latest token request.
    fn last_form(&mut self) -> BTreeMap<String, String> {
        parameters(&std::iter::from_fn(|| self.provider.received.try_recv().ok()).last().unwrap().body)
    }
}
