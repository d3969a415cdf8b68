//! The requests with which a hostile tenant carries out each `Attack`, in order to take more than its share of a host.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use data_encoding::BASE64;
use flate2::Compression;
use flate2::read::GzEncoder;
use forebay_platform::env::{self, Entropy, SystemEntropy};
use http::header::CONTENT_ENCODING;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::OnceCell;

use super::{Attack, Tally};
use crate::github::push_body;
use crate::http::{Connection, HttpResponse};
use crate::receiver::{Receiver, Reply};
use crate::tenant::Tenant;

/// With the others, these make the 16 destinations that a tenant may have.
const SLOW_DESTINATIONS: usize = 12;
const UNANSWERED_DESTINATIONS: usize = 3;
/// One second less than the default deadline of an attempt, so that no circuit opens.
const SLOW_RESPONSE: Duration = Duration::from_secs(14);
/// The default of a destination's `in_flight_messages`.
const LANE_MESSAGES: usize = 64;
const SCHEDULED_BATCHES: usize = 17;
const BATCH_MESSAGES_MAX: usize = 1_000;
const LOOPING_FLOWS: usize = 800;
const KIB: usize = 1_024;
const MIB: usize = 1_024 * KIB;
const DAY_MS: u64 = 86_400_000;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the number of tasks that carry out `attack`.
pub(super) fn concurrency(attack: Attack) -> usize {
    match attack {
        Attack::SlowDestinations | Attack::LargeMessages => SLOW_DESTINATIONS,
        Attack::ScheduledKeys
        | Attack::DeadMessages
        | Attack::PaddedResponses
        | Attack::ExpandingCredential
        | Attack::LoopingFlows => 1,
        Attack::UnreadResponses | Attack::WithheldBodies => 48,
        Attack::UnansweredNames => UNANSWERED_DESTINATIONS,
    }
}

pub(super) struct Attacker {
    tenant: Tenant,
    /// The ID of a stored event of 2 MiB.
    large_event: OnceCell<String>,
    /// Built once, so that the attacker does not take the processors from the host.
    large_messages: Vec<OnceCell<Request<Full<Bytes>>>>,
    dead_message: Request<Full<Bytes>>,
    _receiver: Receiver,
}

impl Attacker {
    pub(super) async fn prepare(tenant: Tenant) -> anyhow::Result<Self> {
        let padded = padded_refusal()?;
        let receiver = Receiver::start(move |request| match request.path.as_str() {
            "/refusing" if request.body.len() < KIB => padded.clone(),
            "/refusing" => Reply::Status(StatusCode::BAD_REQUEST),
            _ => Reply::Delayed(SLOW_RESPONSE),
        })
        .await?;
        let url = |path: &str| format!("http://{}/{path}", receiver.address);
        for number in 0..SLOW_DESTINATIONS {
            tenant.set_destination(&format!("slow-{number}"), &json!({"url": url("slow")})).await?;
        }
        tenant.set_destination("refusing", &json!({"url": url("refusing"), "permanent_statuses": ["400"]})).await?;
        let dead_message = json!({"destination": tenant.destination("refusing"), "body_text": random_text(MIB)});
        Ok(Self {
            dead_message: tenant.send_request(&dead_message)?,
            tenant,
            large_event: OnceCell::new(),
            large_messages: vec![OnceCell::new(); SLOW_DESTINATIONS],
            _receiver: receiver,
        })
    }

    /// Runs one of the tasks of `attack`. Repeats each round until the host accepts it.
    pub(super) async fn run(
        self: Arc<Self>,
        attack: Attack,
        task: usize,
        tallies: Arc<Mutex<BTreeMap<Attack, Tally>>>,
    ) {
        let mut round = 0;
        loop {
            let result = self.perform(attack, task, round).await;
            {
                let mut tallies = tallies.lock();
                let tally = tallies.entry(attack).or_default();
                tally.accepted += u64::from(result.is_ok());
                tally.refused += u64::from(result.is_err());
            }
            let Ok(_held_socket) = result else {
                env::sleep(RETRY_DELAY).await;
                continue;
            };
            round += 1;
            match attack {
                Attack::SlowDestinations | Attack::LargeMessages => env::sleep(SLOW_RESPONSE).await,
                Attack::ScheduledKeys if round < SCHEDULED_BATCHES => {}
                Attack::LoopingFlows if round < LOOPING_FLOWS => {}
                Attack::ScheduledKeys | Attack::LoopingFlows => std::future::pending().await,
                Attack::PaddedResponses | Attack::ExpandingCredential => env::sleep(Duration::from_secs(1)).await,
                // Sockets are replaced before the host's deadlines would free what they hold.
                Attack::UnreadResponses | Attack::WithheldBodies => env::sleep(Duration::from_secs(5)).await,
                Attack::DeadMessages => env::sleep(Duration::from_millis(70)).await,
                Attack::UnansweredNames => env::sleep(Duration::from_millis(200)).await,
            }
        }
    }

    /// Makes the requests of one round. Returns the socket that the attack holds open, if any.
    async fn perform(&self, attack: Attack, task: usize, round: usize) -> anyhow::Result<Option<TcpStream>> {
        let tenant = &self.tenant;
        let slow = tenant.destination(&format!("slow-{task}"));
        let request = match attack {
            Attack::SlowDestinations => {
                // The first round also queues the next, so that the lanes never drain.
                let count = if round == 0 { 2 * LANE_MESSAGES } else { LANE_MESSAGES };
                self.batch(count, |_| json!({"destination": slow, "body": {}}))?
            }
            Attack::LargeMessages => {
                let message = || json!({"destination": slow, "body_text": "x".repeat(16 * MIB), "ordering_key": "large"});
                self.large_messages[task].get_or_try_init(async || tenant.send_request(&message())).await?.clone()
            }
            Attack::ScheduledKeys => self.batch(BATCH_MESSAGES_MAX, |number| {
                json!({"destination": slow, "body": {}, "delay_ms": DAY_MS, "ordering_key": format!("{round}-{number}")})
            })?,
            Attack::DeadMessages => self.dead_message.clone(),
            Attack::PaddedResponses => self.batch(48, |_| json!({"destination": tenant.destination("refusing"), "body": {}}))?,
            Attack::ExpandingCredential => {
                let credential = json!({
                    "type": "oauth2", "token_url": "https://localhost:9/", "client_id": "id", "client_secret": "secret",
                    "scopes": vec!["s"; 1_000], "scope_separator": "x".repeat(4_000),
                    "token_params": {"scope": "{scope}".repeat(1_000)},
                });
                tenant.request("PUT", "credentials/expanding", credential.to_string().into())?
            }
            Attack::LoopingFlows => {
                let script = json!({"ops": [{"call": {"path": "/"}}, {"compute": u64::MAX}]});
                Request::post(format!("/in/{}/flows", tenant.name)).body(script.to_string().into())?
            }
            Attack::UnansweredNames => {
                let name = format!("unanswered-{task}");
                let url = format!("http://{round}.{task}.{}.unanswered.test/", tenant.name);
                tenant.set_destination(&name, &json!({"url": url, "deadline_ms": 100})).await?;
                self.batch(4, |_| json!({"destination": tenant.destination(&name), "body": {}}))?
            }
            Attack::UnreadResponses => {
                let event = self.large_event.get_or_try_init(|| self.store_large_event()).await?;
                let request = tenant.request("GET", &format!("events/{event}/fixture"), Bytes::new())?;
                return self.send_head(&request, 0).await.map(Some);
            }
            Attack::WithheldBodies => {
                let request = match task % 2 {
                    0 => tenant.send_request(&Value::Null)?,
                    _ => tenant.request("PUT", &format!("destinations/{}", tenant.destination("x")), Bytes::new())?,
                };
                return self.send_head(&request, 64 * KIB).await.map(Some);
            }
        };
        self.send(request).await.map(|_| None)
    }

    fn batch(&self, count: usize, message: impl Fn(usize) -> Value) -> anyhow::Result<Request<Full<Bytes>>> {
        self.tenant.send_request(&json!({"messages": Vec::from_iter((0..count).map(message))}))
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> anyhow::Result<HttpResponse> {
        let target = &self.tenant.target;
        let address = if request.uri().path().starts_with("/in/") { target.intake } else { target.admin };
        let response = Connection::open(address).await?.send(request).await?;
        ensure!(response.status.is_success(), "the host answered {}", response.status);
        Ok(response)
    }

    async fn store_large_event(&self) -> anyhow::Result<String> {
        let mut push: Value = serde_json::from_slice(&push_body(0, 0))?;
        push["padding"] = random_text(2 * MIB).into();
        // The pack that the chaos driver runs orders by this field.
        push["stream"] = "hostile".into();
        let response = self.send(self.tenant.webhook_request("large", push.to_string().into())?).await?.json()?;
        Ok(response["events"][0].as_str().context("the response names no event")?.to_owned())
    }

    /// Writes only the head of an API request, on a socket that accepts as little of a response as it can.
    async fn send_head(&self, request: &Request<Full<Bytes>>, content_length: usize) -> anyhow::Result<TcpStream> {
        let mut head = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri());
        for (name, value) in request.headers() {
            write!(head, "{name}: {}\r\n", value.to_str()?)?;
        }
        write!(head, "content-length: {content_length}\r\n\r\n")?;
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(1)?;
        let mut stream = socket.connect(self.tenant.target.admin).await?;
        stream.write_all(head.as_bytes()).await?;
        Ok(stream)
    }
}

/// Returns the response of [`Attack::PaddedResponses`].
fn padded_refusal() -> anyhow::Result<Reply> {
    let gzip = |bytes: &[u8]| {
        let mut compressed = Vec::new();
        GzEncoder::new(bytes, Compression::best()).read_to_end(&mut compressed).map(|_| compressed)
    };
    // After the header of 10 bytes, each repetition is four empty blocks with fixed Huffman codes.
    let mut padded = gzip(b"refused")?;
    padded.splice(10..10, [0x02, 0x08, 0x20, 0x80, 0x00].repeat(200_000));
    let headers = HeaderMap::from_iter([(CONTENT_ENCODING, "gzip, gzip".parse()?)]);
    Ok(Reply::Custom { status: StatusCode::BAD_REQUEST, headers, body: gzip(&padded)?.into() })
}

/// Returns text of this length that compresses badly.
fn random_text(length: usize) -> String {
    let mut bytes = vec![0; length / 4 * 3];
    SystemEntropy.fill(&mut bytes);
    BASE64.encode(&bytes)
}
