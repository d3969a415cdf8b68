//! The fake API that fails during a simulated [outage](super::outage), and its OAuth2 token endpoint. It records its
//! requests in the history, as the test's ordinary receiver does.
//!
//! It writes HTTP by hand, because a real server cannot be made to stop in the middle of a response.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Context;
use forebay_platform::env;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::network::Network;
use crate::history::{Effect, Entry, History, Receipt, Response, TIMED_OUT, Trouble, now};

pub(super) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 49_000);
/// The key that the API accepts. It also accepts its own tokens, until they expire.
pub(super) const KEY: &str = "the-key-of-the-troubled-api";
pub(super) const TOKEN_SECONDS: u64 = 20;
/// A token is this, followed by the time of its expiry.
const TOKEN_PREFIX: &str = "token-until-";

const MIXED: [Trouble; 6] =
    [Trouble::Hang, Trouble::Status(502), Trouble::Status(503), Trouble::Reset, Trouble::Cut, Trouble::Partial];

pub(super) struct TroubledApi {
    network: &'static Network,
    state: Arc<Mutex<State>>,
    /// Dropping it closes the listener and its connections.
    listening: Option<DropGuard>,
}

struct State {
    history: Arc<History>,
    trouble: Option<Trouble>,
    rng: StdRng,
}

struct Request {
    line: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

/// What the API writes to a connection.
enum Reply {
    Complete(String),
    /// The connection is closed after this text.
    Truncated(String),
    Nothing,
}

impl TroubledApi {
    pub(super) fn start(network: &'static Network, history: Arc<History>, rng: StdRng) -> Self {
        let state = Arc::new(Mutex::new(State { history, trouble: None, rng }));
        let mut api = Self { network, state, listening: None };
        api.set_trouble(None);
        api
    }

    pub(super) fn set_trouble(&mut self, trouble: Option<Trouble>) {
        self.state.lock().trouble = trouble;
        if trouble == Some(Trouble::Refusal) {
            self.listening = None;
        } else if self.listening.is_none() {
            self.listening = Some(self.listen());
        }
    }

    fn listen(&self) -> DropGuard {
        let (_, mut queue) = self.network.listen(ADDRESS);
        let stop = CancellationToken::new();
        let listening = stop.clone().drop_guard();
        let state = Arc::clone(&self.state);
        env::spawn("troubled API", async move {
            while let Some(Some(stream)) = stop.run_until_cancelled(queue.recv()).await {
                let stop = stop.clone();
                let state = Arc::clone(&state);
                env::spawn("troubled API connection", async move {
                    stop.run_until_cancelled(serve(BufReader::new(stream), state)).await;
                });
            }
        });
        listening
    }
}

async fn serve(mut stream: BufReader<DuplexStream>, state: Arc<Mutex<State>>) {
    while let Some(request) = read_request(&mut stream).await {
        let reply = state.lock().respond(&request).expect("the host sends only requests of the workload");
        // The host may have gone, which the next read shows.
        match reply {
            Reply::Complete(text) => _ = stream.write_all(text.as_bytes()).await,
            Reply::Truncated(text) => {
                let _ = stream.write_all(text.as_bytes()).await;
                return;
            }
            Reply::Nothing => {}
        }
    }
}

/// Returns `None` once the connection has been closed.
async fn read_request(stream: &mut BufReader<DuplexStream>) -> Option<Request> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await.ok()? == 0 {
            return None;
        }
    }
    let (line, fields) = head.split_once("\r\n")?;
    let fields = fields.lines().filter_map(|field| field.split_once(": "));
    let headers: BTreeMap<_, _> = fields.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    let length: usize = headers.get("content-length").map_or(0, |text| text.parse().expect("a length is a number"));
    let mut body = vec![0_u8; length];
    stream.read_exact(&mut body).await.ok()?;
    Some(Request { line: line.to_owned(), headers, body })
}

impl State {
    fn respond(&mut self, request: &Request) -> anyhow::Result<Reply> {
        if request.line.starts_with("POST /token ") {
            return Ok(Reply::Complete(self.issue_token()));
        }
        let trouble = match self.trouble {
            Some(Trouble::Mixture) => MIXED.choose(&mut self.rng).copied(),
            other => other,
        };
        // A circuit's own probe, which has no effect.
        if request.line.starts_with("HEAD ") {
            return Ok(match trouble {
                Some(Trouble::Hang) => Reply::Nothing,
                Some(Trouble::Reset) => Reply::Truncated(String::new()),
                Some(Trouble::Status(status)) => Reply::Complete(http_response(status, "")),
                _ => Reply::Complete(http_response(404, "")),
            });
        }
        let effect: Effect = serde_json::from_slice(&request.body)?;
        let key_header = if effect.cause.is_step() { "idempotency-key" } else { "webhook-id" };
        let key = request.headers.get(key_header).context("no idempotency key")?.clone();
        let answer = TIMED_OUT + 1 + u64::from(self.rng.random::<u32>());
        let mut success = http_response(200, &answer.to_string());
        let trouble = if request.is_authorized() { trouble } else { Some(Trouble::Status(401)) };
        let (response, reply) = match trouble {
            Some(Trouble::Hang) => (Response::Dropped, Reply::Nothing),
            Some(Trouble::Reset) => (Response::Dropped, Reply::Truncated(String::new())),
            Some(Trouble::Cut) => {
                success.truncate(if effect.cause.is_step() { success.len() - 1 } else { "HTTP/1.1 2".len() });
                (Response::Dropped, Reply::Truncated(success))
            }
            Some(Trouble::Status(status @ (401 | 503))) => {
                (Response::Refused, Reply::Complete(http_response(status, "")))
            }
            Some(Trouble::Status(status)) => (Response::Dropped, Reply::Complete(http_response(status, ""))),
            Some(Trouble::Partial) if self.rng.random_ratio(2, 3) => {
                (Response::Dropped, Reply::Complete(http_response(500, "")))
            }
            _ => (Response::Accepted(answer), Reply::Complete(success)),
        };
        self.history.record(Entry::Received(Receipt { effect, key, response }));
        Ok(reply)
    }

    fn issue_token(&self) -> String {
        if self.trouble == Some(Trouble::NoTokens) {
            return http_response(503, "");
        }
        let token = format!("{TOKEN_PREFIX}{}", now() + 1_000 * TOKEN_SECONDS.cast_signed());
        http_response(200, &json!({"access_token": token, "expires_in": TOKEN_SECONDS}).to_string())
    }
}

impl Request {
    fn is_authorized(&self) -> bool {
        let Some(token) = self.headers.get("authorization").and_then(|value| value.strip_prefix("Bearer ")) else {
            return false;
        };
        match token.strip_prefix(TOKEN_PREFIX) {
            Some(expiry) => expiry.parse::<i64>().is_ok_and(|expiry| now() < expiry),
            None => token == KEY,
        }
    }
}

fn http_response(status: u16, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status} Simulated\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}")
}
