//! Mock HubSpot: sends signed webhook batches and serves the contacts batch read API.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::TENANT;
use forebay_testkit::http::{Connection, HttpResponse};
use hmac::{Hmac, KeyInit, Mac};
use http::Request;
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::Sha256;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// Client secret used to sign webhooks.
pub(crate) const SECRET: &str = "hubspot client secret";
/// Access token required for batch reads.
pub(crate) const TOKEN: &str = "pat-eu1-token";
/// Public URL of the host, which is part of the signed data.
pub(crate) const PUBLIC_URL: &str = "https://hooks.example.com";

/// Faults to inject into batch reads.
#[derive(Debug, Clone, Default)]
pub(crate) struct Faults {
    /// Contacts omitted from the response.
    pub(crate) missing: BTreeSet<u64>,
    /// Contacts that fail the whole request with `500`.
    pub(crate) crashing: BTreeSet<u64>,
    /// Status returned for every request, with `retry-after: 1`.
    pub(crate) error_status: Option<u16>,
    /// URL to redirect every request to.
    pub(crate) redirects_to: Option<String>,
    /// Whether to hang without responding.
    pub(crate) hangs: bool,
    /// Whether to respond with an endless body.
    pub(crate) endless_body: bool,
}

/// A recorded batch read request.
#[derive(Debug, Clone)]
pub(crate) struct BatchRead {
    /// The `authorization` header.
    pub(crate) authorization: String,
    /// Requested contact IDs.
    pub(crate) contacts: Vec<u64>,
}

/// The mock API server. Stops accepting connections when dropped.
pub(crate) struct HubSpot {
    /// Listen address.
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<State>>,
    accept_task: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    faults: Faults,
    reads: Vec<BatchRead>,
}

impl Drop for HubSpot {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

impl HubSpot {
    /// Starts the server on an ephemeral port.
    pub(crate) async fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("failed to bind the mock HubSpot API")?;
        let address = listener.local_addr()?;
        let state = Arc::new(Mutex::new(State::default()));
        let server_state = Arc::clone(&state);
        let accept_task = env::spawn("provider API", async move {
            while let Ok((stream, _)) = listener.accept().await {
                drop(env::spawn("provider API connection", serve(stream, Arc::clone(&server_state))));
            }
        });
        Ok(Self { address, state, accept_task })
    }

    /// Returns the host configuration that points the destination of the pack's reader at this server.
    pub(crate) fn settings(&self) -> String {
        format!(
            "[intake]\npublic_url = \"{PUBLIC_URL}\"\n\
             [destinations.hubspot]\nurl = \"http://{}/api\"\ncredential = \"hubspot\"\n",
            self.address
        )
    }

    /// Sets the faults for subsequent requests.
    pub(crate) fn set_faults(&self, faults: Faults) {
        self.state.lock().faults = faults;
    }

    /// Returns the batch reads received so far, in order.
    pub(crate) fn reads(&self) -> Vec<BatchRead> {
        self.state.lock().reads.clone()
    }
}

/// Builds a `contact.propertyChange` event.
pub(crate) fn contact_change(event: u64, contact: u64, occurred_at: i64) -> Value {
    json!({
        "eventId": event, "subscriptionId": 12, "portalId": 62515, "appId": 54321, "occurredAt": occurred_at,
        "subscriptionType": "contact.propertyChange", "attemptNumber": 0, "objectId": contact,
        "propertyName": "lifecyclestage", "propertyValue": "customer", "changeSource": "CRM_UI",
    })
}

/// Delivers a batch of events to `intake`, signed for `public_url`.
pub(crate) async fn deliver_to(
    intake: SocketAddr,
    public_url: &str,
    changes: &[Value],
) -> anyhow::Result<HttpResponse> {
    let path = format!("/in/{TENANT}/hubspot");
    let (body, time) = (Value::from(changes).to_string(), Env::system().now().as_millis().to_string());
    let mut mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes())?;
    mac.update(format!("POST{public_url}{path}{body}{time}").as_bytes());
    let request = Request::post(&path)
        .header("host", "10.0.0.7:8080")
        .header("content-type", "application/json")
        .header("x-hubspot-request-timestamp", time)
        .header("x-hubspot-signature-v3", STANDARD.encode(mac.finalize().into_bytes()))
        .body(Full::new(Bytes::from(body)))?;
    Connection::open(intake).await?.send(request).await
}

async fn serve(stream: TcpStream, state: Arc<Mutex<State>>) {
    let mut stream = BufReader::new(stream);
    // Serve until the client disconnects.
    while let Ok(Some(request)) = read_request(&mut stream).await {
        let faults = {
            let mut state = state.lock();
            state.reads.push(request.clone());
            state.faults.clone()
        };
        if faults.hangs {
            let _ = stream.read_u8().await;
            return;
        }
        if faults.endless_body {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 104857600\r\n\r\n").await;
            while stream.write_all(&[b' '; 65_536]).await.is_ok() {}
            return;
        }
        if stream.write_all(render_response(&faults, &request).as_bytes()).await.is_err() {
            return;
        }
    }
}

fn render_response(faults: &Faults, read: &BatchRead) -> String {
    let response = |status: u16, extra_headers: &str, body: &str| {
        format!(
            "HTTP/1.1 {status} Mock\r\n{extra_headers}content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    if let Some(status) = faults.error_status {
        return response(status, "retry-after: 1\r\n", "{}");
    }
    if let Some(location) = &faults.redirects_to {
        return response(302, &format!("location: {location}\r\n"), "");
    }
    if read.authorization != format!("Bearer {TOKEN}") {
        return response(401, "", r#"{"category":"INVALID_AUTHENTICATION"}"#);
    }
    if read.contacts.iter().any(|contact| faults.crashing.contains(contact)) {
        return response(500, "", "{}");
    }
    let found = read.contacts.iter().filter(|contact| !faults.missing.contains(contact));
    let results: Vec<Value> = found
        .map(|contact| {
            json!({ "id": contact.to_string(), "properties": { "email": format!("{contact}@example.com") }, "archived": false })
        })
        .collect();
    let status = if results.len() == read.contacts.len() { 200 } else { 207 };
    response(status, "", &json!({ "status": "COMPLETE", "results": results }).to_string())
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> anyhow::Result<Option<BatchRead>> {
    let mut request_line = String::new();
    if stream.read_line(&mut request_line).await? == 0 {
        return Ok(None);
    }
    anyhow::ensure!(request_line.starts_with("POST /api/crm/v3/objects/contacts/batch/read "), "{request_line}");
    let (mut length, mut authorization) = (0, String::new());
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let Some((name, value)) = line.trim_end().split_once(':') else { break };
        match name.to_ascii_lowercase().as_str() {
            "content-length" => length = value.trim().parse()?,
            "authorization" => value.trim().clone_into(&mut authorization),
            _ => {}
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let body: Value = serde_json::from_slice(&body)?;
    let inputs = body["inputs"].as_array().context("request has no `inputs`")?;
    let contact = |input: &Value| input["id"].as_str().and_then(|id| id.parse().ok()).context("input has no valid id");
    Ok(Some(BatchRead { authorization, contacts: inputs.iter().map(contact).collect::<anyhow::Result<_>>()? }))
}
