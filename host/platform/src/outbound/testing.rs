//! A loopback HTTP server for tests that records requests and sends scripted, possibly malformed, responses.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

use super::{Client, ClientOptions, PoolLimits};
use crate::env;

/// A name that does not resolve. Because of its leading hyphen, glibc says so without asking a name server.
pub const UNRESOLVABLE_NAME: &str = "-nowhere.invalid";

/// A loopback listener that nothing may connect to, for testing that the address guard is applied.
pub struct DeniedListener {
    listener: std::net::TcpListener,
    /// Leads to the listener, as the unspecified address does, but is denied even where `127.0.0.0/8` is allowed.
    pub address: SocketAddr,
}

impl DeniedListener {
    /// Listens on a free port.
    pub fn bind() -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Self { address: (Ipv4Addr::UNSPECIFIED, listener.local_addr().unwrap().port()).into(), listener }
    }

    /// Returns the number of connections since the last call, including those that have been closed.
    pub fn take_connections(&self) -> usize {
        self.listener.incoming().take_while(Result::is_ok).count()
    }
}

/// Scripted response of a [`Sink`].
#[derive(Debug, Clone)]
pub enum SinkResponse {
    /// Writes the bytes and keeps the connection open.
    Raw(String),
    /// Waits for a permit, then writes the bytes.
    Held(Arc<Semaphore>, String),
    /// Keeps the connection open without responding.
    Hang,
    /// Closes the connection without responding.
    Close,
    /// Writes the bytes and closes the connection.
    Truncated(String),
    /// Writes the bytes, then one more byte every few milliseconds until the client disconnects.
    Drip(String),
    /// Writes the bytes, then streams data at full speed until the client disconnects.
    Flood(String),
}

impl SinkResponse {
    /// Returns a complete response with `status` and an empty body.
    pub fn status(status: u16) -> Self {
        SinkResponse::Raw(format!("HTTP/1.1 {status} Test\r\ncontent-length: 0\r\n\r\n"))
    }
}

/// A request received by a [`Sink`].
#[derive(Debug, Clone)]
pub struct SinkRequest {
    /// The client's address, which identifies the connection.
    pub peer: SocketAddr,
    pub request_line: String,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl SinkRequest {
    /// Returns the first value of the header `name`, which must be lowercase.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(candidate, _)| candidate == name).map(|(_, value)| value.as_str())
    }
}

/// A running test server. Stops accepting connections when dropped.
pub struct Sink {
    pub address: SocketAddr,
    pub received: mpsc::UnboundedReceiver<SinkRequest>,
    /// Bytes written by each [`SinkResponse::Flood`] before the client disconnected.
    pub flooded: mpsc::UnboundedReceiver<usize>,
    /// Number of open connections.
    pub open: watch::Receiver<usize>,
    accept_task: JoinHandle<()>,
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

struct Script<F> {
    handler: F,
    received: mpsc::UnboundedSender<SinkRequest>,
    flooded: mpsc::UnboundedSender<usize>,
    open: watch::Sender<usize>,
}

impl Sink {
    /// Starts a server that calls `handler` for each request.
    pub async fn start(handler: impl Fn(&SinkRequest) -> SinkResponse + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (received_tx, received) = mpsc::unbounded_channel();
        let (flooded_tx, flooded) = mpsc::unbounded_channel();
        let (open_tx, open) = watch::channel(0);
        let script = Arc::new(Script { handler, received: received_tx, flooded: flooded_tx, open: open_tx });
        let accept_task = env::spawn("test sink", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let script = Arc::clone(&script);
                script.open.send_modify(|open| *open += 1);
                env::spawn("test sink connection", async move {
                    script.serve(stream).await;
                    script.open.send_modify(|open| *open -= 1);
                });
            }
        });
        Self { address, received, flooded, open, accept_task }
    }

    /// Waits for the next request.
    pub async fn next(&mut self) -> SinkRequest {
        self.received.recv().await.expect("the sink is running")
    }

    /// Waits until the number of open connections satisfies `predicate`.
    pub async fn wait_for_connections(&mut self, predicate: impl FnMut(&usize) -> bool) -> usize {
        *self.open.wait_for(predicate).await.expect("the sink is running")
    }
}

impl<F: Fn(&SinkRequest) -> SinkResponse> Script<F> {
    async fn serve(&self, stream: TcpStream) {
        let mut stream = BufReader::new(stream);
        while let Some(request) = read_request(&mut stream).await {
            let response = (self.handler)(&request);
            // The test may have finished already.
            let _ = self.received.send(request);
            match response {
                SinkResponse::Raw(bytes) => {
                    if stream.write_all(bytes.as_bytes()).await.is_err() {
                        return;
                    }
                }
                SinkResponse::Held(permits, bytes) => {
                    permits.acquire().await.expect("semaphore is never closed").forget();
                    if stream.write_all(bytes.as_bytes()).await.is_err() {
                        return;
                    }
                }
                SinkResponse::Hang => {
                    let _ = stream.read_u8().await;
                    return;
                }
                SinkResponse::Close => return,
                SinkResponse::Truncated(bytes) => {
                    let _ = stream.write_all(bytes.as_bytes()).await;
                    return;
                }
                SinkResponse::Drip(bytes) => {
                    let _ = stream.write_all(bytes.as_bytes()).await;
                    while stream.write_all(b".").await.is_ok() {
                        env::sleep(Duration::from_millis(5)).await;
                    }
                    return;
                }
                SinkResponse::Flood(bytes) => {
                    let _ = stream.write_all(bytes.as_bytes()).await;
                    // One chunk of the chunked coding.
                    let chunk = [b"10000\r\n".as_slice(), &[b'x'; 0x10000], b"\r\n"].concat();
                    let mut written = 0;
                    while stream.write_all(&chunk).await.is_ok() {
                        written += chunk.len();
                    }
                    let _ = self.flooded.send(written);
                    return;
                }
            }
        }
    }
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> Option<SinkRequest> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let mut lines = head.lines();
    let request_line = lines.next()?.to_owned();
    let headers: Vec<(String, String)> = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .collect();
    let mut request = SinkRequest { peer: stream.get_ref().peer_addr().ok()?, request_line, headers, body: Vec::new() };
    let length = request.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
    request.body.resize(length, 0);
    stream.read_exact(&mut request.body).await.ok()?;
    Some(request)
}

impl Client {
    /// Creates a test client that may call the given non-public networks.
    pub fn allowing(networks: &[&str]) -> Self {
        let options = ClientOptions {
            allow_networks: networks.iter().map(|network| (*network).to_owned()).collect(),
            ca_file: None,
            deny_addresses: Vec::new(),
            pool: PoolLimits {
                idle_connections_max: 1,
                connection_lifetime: std::time::Duration::from_secs(1),
                ..PoolLimits::DEFAULT
            },
            proxy: None,
        };
        Self::new(&options).unwrap()
    }
}
