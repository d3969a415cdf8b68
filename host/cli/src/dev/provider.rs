//! Mock provider API that serves the most recent fixture's responses to readers.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use forebay_admin::wire::fixture;
use forebay_wasm::ReadResponse;
use http::{StatusCode, Uri};
use parking_lot::Mutex;

use super::print_line;
use super::server::LocalServer;
use crate::fixture::read_response;

/// Remaining responses, keyed by pack and reader.
type Responses = BTreeMap<(String, String), VecDeque<ReadResponse>>;

/// An HTTP server with canned responses. Stops when dropped.
pub(super) struct MockProvider {
    server: LocalServer,
    responses: Arc<Mutex<Responses>>,
}

impl MockProvider {
    /// Starts the server with no responses.
    pub(super) async fn start() -> anyhow::Result<Self> {
        let responses = Arc::new(Mutex::new(Responses::new()));
        let shared = Arc::clone(&responses);
        // The body is read so that the connection stays usable.
        let server =
            LocalServer::start(move |uri: Uri, _body: Bytes| async move { respond(&shared, uri.path()) }).await?;
        Ok(Self { server, responses })
    }

    /// Returns the listen address. Each reader is served under `/PACK/READER`.
    pub(super) fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Replaces the responses for a pack's readers. Each call consumes one.
    pub(super) fn set_responses(
        &self,
        pack: &str,
        responses: BTreeMap<String, Vec<fixture::Response>>,
    ) -> anyhow::Result<()> {
        let mut parsed = Responses::new();
        for (reader, responses) in responses {
            let responses = responses.iter().map(read_response).collect::<anyhow::Result<_>>();
            let responses = responses.with_context(|| format!("invalid responses for `{reader}`"))?;
            parsed.insert((pack.to_owned(), reader), responses);
        }
        let mut current = self.responses.lock();
        current.retain(|(owner, _), _| owner != pack);
        current.extend(parsed);
        Ok(())
    }
}

/// Returns the next response. The last one repeats, because failed reads are retried.
fn respond(responses: &Mutex<Responses>, path: &str) -> Response {
    let mut parts = path.trim_start_matches('/').splitn(3, '/');
    let mut part = || parts.next().unwrap_or_default().to_owned();
    let (pack, reader, path) = (part(), part(), part());
    let mut responses = responses.lock();
    let queue = responses.get_mut(&(pack.clone(), reader.clone()));
    let next = queue.and_then(|queue| if queue.len() > 1 { queue.pop_front() } else { queue.front().cloned() });
    match next {
        Some(ReadResponse { status, headers, body }) => (status, headers, Body::from(body)).into_response(),
        None => {
            print_line(&format!(
                "  no response for reader `{reader}` of {pack} (/{path}): add one to the fixture's \"responses\""
            ));
            StatusCode::NOT_IMPLEMENTED.into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::http_client;

    #[tokio::test]
    async fn serves_responses_in_order_and_repeats_last() {
        let provider = MockProvider::start().await.unwrap();
        let set_responses =
            |text: &str| provider.set_responses("hubspot", serde_json::from_str(text).unwrap()).unwrap();
        let next = async |path: &str| {
            let url = format!("http://{}{path}", provider.address());
            let response = http_client(&url.parse().unwrap(), None).unwrap().get(url).send().await.unwrap();
            (response.status().as_u16(), response.bytes().await.unwrap())
        };
        assert_eq!(next("/hubspot/contacts/crm/v3").await.0, 501);
        set_responses(r#"{ "contacts": [ { "status": 429 }, { "status": 200, "body": [1] } ] }"#);
        assert_eq!(next("/hubspot/contacts/crm/v3").await.0, 429);
        for _ in 0..2 {
            assert_eq!(next("/hubspot/contacts/crm/v3").await, (200, Bytes::from_static(b"[1]")));
        }
        assert_eq!(next("/hubspot/deals/crm/v3").await.0, 501);
        set_responses("{}");
        assert_eq!(next("/hubspot/contacts/crm/v3").await.0, 501);
    }
}
