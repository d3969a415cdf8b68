//! Requests to a server that speaks only HTTP/2, and writes its frames by hand.

use std::path::{Path, PathBuf};

use http_body_util::BodyExt;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::outbound::{BodyError, ConnectError, describe_broken_connection, find_cause};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const UNKNOWN: u8 = 0x7f;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns a response with the status 200, whose head is followed by `frames`.
fn response(stream: u32, frames: &[u8]) -> Vec<u8> {
    [&frame(HEADERS, END_HEADERS, stream, &[0x88]), frames, &frame(DATA, END_STREAM, stream, b"")].concat()
}

fn certificate(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/certificates").join(name)
}

/// Returns what the server sends for the request on a stream.
type Script = fn(u32) -> Vec<u8>;

struct Server {
    port: u16,
    pool: TestPool,
    /// The number of connections that were accepted, and of those that have ended.
    connections: watch::Receiver<(usize, usize)>,
}

impl Server {
    async fn start(script: Script) -> Self {
        Self::with_protocols(vec![b"h2".to_vec()], script).await
    }

    async fn with_protocols(protocols: Vec<Vec<u8>>, script: Script) -> Self {
        let chain = CertificateDer::pem_file_iter(certificate("localhost.pem")).unwrap().map(Result::unwrap).collect();
        let key = PrivateKeyDer::from_pem_file(certificate("localhost.key")).unwrap();
        let mut config = crate::tls::server().with_no_client_auth().with_single_cert(chain, key).unwrap();
        config.alpn_protocols = protocols;
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (counts, connections) = watch::channel((0, 0));
        env::spawn("test server", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (acceptor, counts) = (acceptor.clone(), counts.clone());
                counts.send_modify(|(accepted, _)| *accepted += 1);
                env::spawn("test connection", async move {
                    let _closed = serve(acceptor, stream, script).await;
                    counts.send_modify(|(_, ended)| *ended += 1);
                });
            }
        });
        let tls = client_config("", Some(&certificate("authority.pem"))).unwrap();
        Self { port, pool: Pool { tls, ..pool(|_| {}) }, connections }
    }

    fn request(&self) -> Request<Full<Bytes>> {
        Request::get(format!("https://localhost:{}/", self.port)).body(Full::default()).unwrap()
    }

    async fn get(&self) -> Result<IncomingBody, Error> {
        let mut request = self.request();
        request.extensions_mut().insert(AllowHttp2);
        Ok(self.pool.request(None, request).0.await?.into_body())
    }

    async fn read(&self) -> Result<Bytes, BodyError> {
        let body = self.get().await.map_err(|error| BodyError::Interrupted(describe_broken_connection(&error)))?;
        Ok(body.collect().await?.to_bytes())
    }
}

async fn serve(acceptor: TlsAcceptor, stream: TcpStream, script: Script) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(acceptor.accept(stream).await?);
    reader.read_exact(&mut [0; 24]).await?;
    // It allows one stream at a time.
    writer.write_all(&frame(SETTINGS, 0, 0, &[0, 3, 0, 0, 0, 1])).await?;
    loop {
        writer.flush().await?;
        let mut head = [0; 9];
        reader.read_exact(&mut head).await?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        reader.read_exact(&mut vec![0; length as usize]).await?;
        if head[3] == HEADERS {
            writer.write_all(&script(u32::from_be_bytes([head[5], head[6], head[7], head[8]]))).await?;
        }
    }
}

#[tokio::test]
async fn connection_is_reused_only_after_its_response_has_ended() {
    let server = Server::start(|stream| response(stream, &frame(DATA, 0, stream, b"ok"))).await;
    let unread = server.get().await.unwrap();
    for _ in 0..3 {
        assert_eq!(server.read().await.unwrap(), "ok");
    }
    assert_eq!(*server.connections.borrow(), (2, 0));
    assert_eq!(unread.collect().await.unwrap().to_bytes(), "ok");
}

/// Even with HTTP/2, a connection carries one request at a time, so no request waits for another's stream or fails with
/// it.
#[tokio::test]
async fn open_streams_hold_up_no_request_and_end_with_their_connections() {
    let mut server = Server::start(|stream| frame(HEADERS, END_HEADERS, stream, &[0x88])).await;
    let mut bodies = Vec::new();
    for _ in 0..4 {
        bodies.push(server.get().await.unwrap());
    }
    drop(bodies);
    server.connections.wait_for(|counts| *counts == (4, 4)).await.unwrap();
}

#[tokio::test]
async fn upload_that_was_answered_early_holds_up_no_request() {
    // The server never enlarges its window of 65,535 bytes.
    for (bytes, connections) in [(10, 1), (65_536, 2), (300_000, 2)] {
        let server = Server::start(|stream| response(stream, b"")).await;
        let mut request = server.request().map(|_| Full::new(Bytes::from(vec![0; bytes])));
        *request.method_mut() = http::Method::POST;
        request.extensions_mut().insert(AllowHttp2);
        server.pool.request(None, request).0.await.unwrap().into_body().collect().await.unwrap();
        let next = tokio::time::timeout_at(env::deadline(Duration::from_secs(20)), server.read()).await;
        assert!(matches!(next, Ok(Ok(_))), "{bytes}: {next:?}");
        assert_eq!(server.connections.borrow().0, connections, "{bytes}");
    }
}

/// Requests use HTTP/1.1, unless an operator or a preset has enabled HTTP/2.
#[tokio::test]
async fn error_says_how_to_turn_http2_on() {
    for protocols in [vec![b"h2".to_vec()], Vec::new()] {
        let server = Server::with_protocols(protocols, |_| Vec::new()).await;
        let error = server.pool.request(None, server.request()).0.await.map(drop).unwrap_err();
        let text =
            find_cause::<ConnectError>(&error).map_or_else(|| describe_broken_connection(&error), ToString::to_string);
        assert!(text.contains("`http2 = true`"), "{text}");
    }
}

#[tokio::test]
async fn small_frames_wait_in_the_socket_until_they_are_read() {
    // h2 would close the connection if it had to buffer all of these.
    let server = Server::start(|stream| response(stream, &frame(DATA, 0, stream, &[0; 24]).repeat(20_000))).await;
    let body = server.get().await.unwrap();
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(body.collect().await.unwrap().to_bytes().len(), 24 * 20_000);
}

#[tokio::test]
async fn floods_are_cut_off() {
    let floods: [(&str, Script); 5] = [
        ("tiny frames", |stream| response(stream, &frame(DATA, 0, stream, b"x").repeat(200_000))),
        ("pings", |stream| response(stream, &frame(PING, 0, 0, &[0; 8]).repeat(100_000))),
        ("settings", |stream| response(stream, &frame(SETTINGS, 0, 0, b"").repeat(200_000))),
        ("unknown frames", |stream| response(stream, &frame(UNKNOWN, 0, 0, &[0; 16_000]).repeat(100))),
        ("interim responses", |stream| {
            [frame(HEADERS, END_HEADERS, stream, b"\x08\x03102").repeat(100_000), response(stream, b"")].concat()
        }),
    ];
    for (name, script) in floods {
        let result = Server::start(script).await.read().await.map(|body| body.len());
        assert!(result.as_ref().is_err_and(|error| error.to_string().contains("carry no data")), "{name}: {result:?}");
    }
}

#[tokio::test]
async fn unreadable_head_is_told_from_a_reset() {
    // Each `0x90` is a header from HPACK's static table, which counts as 60 bytes.
    let scripts: [(Script, bool); 4] = [
        (|stream| frame(HEADERS, END_HEADERS, stream, &[vec![0x88], vec![0x90; 1_200]].concat()), true),
        (|stream| frame(HEADERS, END_HEADERS, stream, &[vec![0x88], vec![0x90; 10_000]].concat()), true),
        (|stream| frame(HEADERS, END_HEADERS, stream, b"\x88\x00\x03x a\x011"), true),
        (|stream| frame(RST_STREAM, 0, stream, &[0, 0, 0, 1]), false),
    ];
    for (script, is_answer) in scripts {
        let error = Server::start(script).await.read().await.unwrap_err().to_string();
        assert_eq!(error.contains("head exceeds 64 KiB"), is_answer, "{error}");
    }
}

#[tokio::test]
async fn body_ends_with_its_trailers_and_not_with_a_reset() {
    let with_trailers = Server::start(|stream| {
        let trailers = frame(HEADERS, END_HEADERS | END_STREAM, stream, b"\x00\x01a\x01b");
        [frame(HEADERS, END_HEADERS, stream, &[0x88]), frame(DATA, 0, stream, b"ok"), trailers].concat()
    });
    assert_eq!(with_trailers.await.read().await.unwrap(), "ok");
    let with_reset = Server::start(|stream| {
        let reset = frame(RST_STREAM, 0, stream, &[0; 4]);
        [frame(HEADERS, END_HEADERS, stream, &[0x88]), frame(DATA, 0, stream, b"o"), reset].concat()
    });
    assert!(with_reset.await.read().await.is_err());
}
