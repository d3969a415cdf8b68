//! Stand-ins for the APIs that the demo's connector calls. They record every request.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Json;
use forebay_core::model::hash::fnv1a;
use http::{HeaderMap, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::dev::server::LocalServer;

/// The connector's destinations. Each is served under its name.
pub(super) const NAMES: [&str; 3] = ["payments", "warehouse", "mail"];
pub(super) const CHARGES: &str = "/payments/charges";
pub(super) const SHIPMENTS: &str = "/warehouse/shipments";
pub(super) const RECEIPTS: &str = "/mail/receipts";

/// A request of the connector, and the answer to it.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) path: String,
    pub(super) idempotency_key: Option<String>,
    pub(super) request: Value,
    pub(super) response: Value,
}

pub(super) struct Apis {
    server: LocalServer,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Apis {
    pub(super) async fn start() -> io::Result<Self> {
        let calls = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&calls);
        let server = LocalServer::start(move |uri: Uri, headers: HeaderMap, Json(request): Json<Value>| {
            let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok()).map(str::to_owned);
            let response = match uri.path() {
                // Like a real payment API, this answers a repeated key with the same charge.
                CHARGES => json!({ "id": format!("ch_{:06x}", fnv1a(key.iter().flat_map(|key| key.bytes())) >> 40) }),
                _ => json!({}),
            };
            let call = Call { path: uri.path().to_owned(), idempotency_key: key, request, response: response.clone() };
            recorded.lock().push(call);
            std::future::ready(Json(response))
        });
        Ok(Self { server: server.await?, calls })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Returns the requests since the last call, in order of arrival.
    pub(super) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.calls.lock())
    }
}
