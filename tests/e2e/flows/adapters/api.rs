//! The HTTPS server for the tests of the HTTP adapters. It speaks only one version of HTTP, and makes each write wait
//! at a `Gate` until the test lets it through.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context;
use bytes::Bytes;
use forebay_platform::env;
use futures_util::{FutureExt, stream};
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Adapter;
use super::server::{Gate, WIDTH};
use crate::support::tls;

/// Accepts TLS connections until it is dropped.
pub(super) struct Listener {
    /// The settings of a destination that leads here.
    pub(super) settings: Value,
    _task: AbortOnDropHandle<()>,
}

impl Listener {
    /// Offers `protocols`, and passes each connection to `serve`.
    pub(super) async fn start<F>(
        protocols: &[&str],
        serve: impl Fn(TlsStream<TcpStream>) -> F + Clone + Send + 'static,
    ) -> anyhow::Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let acceptor = tls::acceptor(protocols)?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let mut settings = json!({"url": format!("https://{}", listener.local_addr()?)});
        if protocols.contains(&"h2") {
            settings["http2"] = true.into();
        }
        let task = env::spawn("test API", async move {
            while let Ok((socket, _)) = listener.accept().await {
                let handshake = acceptor.accept(socket);
                let serve = serve.clone();
                env::spawn("test API connection", async move {
                    let Ok(stream) = handshake.await else { return };
                    let connection = serve(stream);
                    connection.await;
                });
            }
        });
        Ok(Self { settings, _task: AbortOnDropHandle::new(task) })
    }
}

pub(super) fn is_http2(stream: &TlsStream<TcpStream>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice())
}

pub(super) struct Api {
    pub(super) listener: Listener,
    gates: Gates,
}

type Gates = Arc<[GateState; Gate::ALL.len()]>;

#[derive(Default)]
struct GateState {
    opened: CancellationToken,
    /// Each request that waits has a clone, which hyper drops if the client gives up.
    waiting: Arc<()>,
    arrived: AtomicUsize,
    applied: AtomicUsize,
}

impl Api {
    pub(super) async fn start(adapter: Adapter) -> anyhow::Result<Self> {
        let gates = Gates::default();
        let protocol = if adapter == Adapter::Http2 { "h2" } else { "http/1.1" };
        let shared = Arc::clone(&gates);
        let listener = Listener::start(&[protocol], move |stream| serve(stream, Arc::clone(&shared))).await?;
        Ok(Self { listener, gates })
    }

    pub(super) fn held(&self, gate: Gate) -> usize {
        Arc::strong_count(&self.gates[gate as usize].waiting) - 1
    }

    pub(super) fn applied(&self, gate: Gate) -> usize {
        self.gates[gate as usize].applied.load(Ordering::Relaxed)
    }

    pub(super) fn open(&self, gate: Gate) {
        self.gates[gate as usize].opened.cancel();
    }
}

/// Serves one connection. Its errors are ignored, because the host may disconnect at any time.
async fn serve(stream: TlsStream<TcpStream>, gates: Gates) {
    let service = service_fn(move |request| respond(request, Arc::clone(&gates)));
    if is_http2(&stream) {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.max_concurrent_streams(WIDTH as u32);
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    } else {
        let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
    }
}

async fn respond(
    request: Request<Incoming>,
    gates: Gates,
) -> anyhow::Result<Response<UnsyncBoxBody<Bytes, Infallible>>> {
    let name = request.uri().path().trim_start_matches('/');
    let gate = Gate::ALL.into_iter().find(|gate| gate.name() == name).context("no such gate")?;
    request.into_body().collect().await?;
    let state = &gates[gate as usize];
    let is_streamed = state.arrived.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
    let waiting = Arc::clone(&state.waiting);
    let mut passed = async move {
        let state = &gates[gate as usize];
        state.opened.cancelled().await;
        state.applied.fetch_add(1, Ordering::Relaxed);
        drop(waiting);
    }
    .boxed();
    // Every other request waits after the head of its response, because a client can account for that wait differently.
    if !is_streamed {
        passed.await;
        passed = async {}.boxed();
    }
    let body = stream::once(passed.map(|()| Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"done")))));
    Ok(Response::new(StreamBody::new(body).boxed_unsync()))
}
