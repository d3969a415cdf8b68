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
pub const NAMES: [&str; 3] = ["payments", "warehouse", "mail"];
/// Path at which the connector charges a card.
pub const CHARGES: &str = "/payments/charges";
/// Path at which it orders a shipment.
pub const SHIPMENTS: &str = "/warehouse/shipments";
/// Path at which it sends a receipt.
pub const RECEIPTS: &str = "/mail/receipts";

/// A request of the connector, and the answer to it.
#[derive(Debug, Clone)]
pub struct Call {
    /// Path of the request.
    pub path: String,
    /// Value of its `Idempotency-Key` header.
    pub idempotency_key: Option<String>,
    /// Its body.
    pub request: Value,
    /// The body of the answer.
    pub response: Value,
}

/// One server that plays all of the APIs.
pub struct Apis {
    server: LocalServer,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Apis {
    /// Starts the server on a free port.
    ///
    /// # Errors
    ///
    /// Fails if no port of the loopback interface can be bound.
    pub async fn start() -> io::Result<Self> {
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

    /// Returns the address on which it listens.
    pub fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Returns the requests since the last call, in order of arrival.
    pub fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.calls.lock())
    }
}
