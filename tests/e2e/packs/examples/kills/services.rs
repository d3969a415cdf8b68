//! Stand-ins for the APIs that the examples call. They recognize a repeated write by its idempotency key.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use forebay_testkit::receiver::{ReceivedRequest, Receiver, Reply};
use http::{HeaderMap, Method, StatusCode};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::support::wait;

/// Enough customers to fill two pages of a listing.
pub(super) const CUSTOMERS: usize = 120;
/// The CRM finds every customer invalid whose number is a multiple of this.
pub(super) const INVALID_EVERY: usize = 40;
pub(super) const KNOWN_CALLER: &str = "+15005550006";
/// One request in this many is carried out, but loses its response.
const HANGUP_EVERY: usize = 29;

pub(super) struct Services {
    server: Receiver,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    requests: usize,
    /// Each round has other customers.
    round: u32,
    /// The idempotency keys with which each write has arrived.
    writes: BTreeMap<Write, BTreeSet<String>>,
    polls: BTreeMap<String, usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    path: String,
    body: String,
}

impl Services {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let state = watch::Sender::<State>::default();
        let shared = state.clone();
        let server = Receiver::start(move |request| {
            let mut reply = Reply::Hangup;
            shared.send_modify(|state| reply = state.handle(&request));
            reply
        });
        Ok(Self { server: server.await?, state })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.server.address
    }

    pub(super) fn begin_round(&self, round: u32) {
        self.state.send_modify(|state| state.round = round);
    }

    /// Waits for this many further requests.
    pub(super) async fn await_requests(&self, count: usize) {
        let total = self.state.borrow().requests + count;
        self.state.subscribe().wait_for(|state| state.requests >= total).await.expect("`self` has the sender");
    }

    /// Returns the bodies of the distinct writes below `prefix` that contain `text`.
    pub(super) fn writes(&self, prefix: &str, text: &str) -> Vec<String> {
        let state = self.state.borrow();
        let matching = state.writes.keys().filter(|write| write.path.starts_with(prefix) && write.body.contains(text));
        matching.map(|write| write.body.clone()).collect()
    }

    pub(super) async fn await_writes(&self, prefix: &str, text: &str, count: usize) -> anyhow::Result<()> {
        wait::until(prefix, async || Ok(self.writes(prefix, text).len()), |seen| *seen >= count).await.map(drop)
    }

    pub(super) fn assert_each_write_has_one_key(&self) {
        let state = self.state.borrow();
        for (write, keys) in &state.writes {
            assert_eq!(keys.len(), 1, "{write:?} took effect with each of {keys:?}");
        }
        assert_eq!(
            BTreeSet::from_iter(state.writes.values().flatten()).len(),
            state.writes.len(),
            "writes share a key"
        );
    }
}

impl State {
    fn handle(&mut self, request: &ReceivedRequest) -> Reply {
        self.requests += 1;
        if request.method != Method::GET {
            let key = String::from_utf8_lossy(request.headers["idempotency-key"].as_bytes()).into_owned();
            let write = Write { path: request.path.clone(), body: String::from_utf8_lossy(&request.body).into_owned() };
            self.writes.entry(write).or_default().insert(key);
        }
        let reply = self.respond(request);
        if self.requests.is_multiple_of(HANGUP_EVERY) { Reply::Hangup } else { reply }
    }

    fn respond(&mut self, request: &ReceivedRequest) -> Reply {
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let query = request.query.as_deref().unwrap_or_default();
        let query = BTreeMap::from_iter(url::form_urlencoded::parse(query.as_bytes()).into_owned());
        let path = request.path.replace("/services/data/v62.0/jobs/query", "");
        match (request.method.as_str(), &Vec::from_iter(path.split('/').skip(1))[..]) {
            ("GET", ["stripe", "v1", "invoices", id]) => {
                // These customers pay when they get their first reminder.
                let has_paid = id.contains("prompt") && self.writes.keys().any(|write| write.body.contains(id));
                json_reply(
                    &json!({"status": if has_paid { "paid" } else { "open" }, "customer_email": "ada@example.com"}),
                )
            }
            ("GET", ["stripe", "v1", "customers"]) => json_reply(&self.customers(query.get("starting_after"))),
            ("PUT", ["crm", "contacts", id]) if customer_number(id).is_multiple_of(INVALID_EVERY) => {
                Reply::Status(StatusCode::UNPROCESSABLE_ENTITY)
            }
            ("GET", ["crm", "contacts"]) if query["phone"] == KNOWN_CALLER => {
                json_reply(&json!({"id": "ada", "name": "Ada & Co", "manager_phone": "+15005550001"}))
            }
            // The query serves as the job's ID.
            ("POST", ["salesforce"]) => json_reply(&json!({"id": body["query"]})),
            ("GET", ["salesforce", job]) => {
                let polls = self.polls.entry((*job).to_owned()).or_default();
                *polls += 1;
                json_reply(
                    &json!({"state": if *polls < 2 || job.contains("endless") { "InProgress" } else { "JobComplete" }}),
                )
            }
            ("GET", ["salesforce", _, "results"]) => {
                let (page, next) = if query.contains_key("locator") { ("second", "null") } else { ("first", "more") };
                let headers = HeaderMap::from_iter([("sforce-locator".parse().unwrap(), next.parse().unwrap())]);
                Reply::Custom { status: StatusCode::OK, headers, body: page.into() }
            }
            ("POST", ["slack", "chat.postMessage"]) => json_reply(&json!({"ok": true})),
            ("POST", ["payments", "payouts"]) => json_reply(&json!({"id": body["id"]})),
            ("GET", _) => Reply::Status(StatusCode::NOT_FOUND),
            _ => Reply::OK,
        }
    }

    /// Returns a page of customers. Their IDs are `cus_ROUND_NUMBER`.
    fn customers(&self, after: Option<&String>) -> Value {
        let first = after.map_or(0, |id| customer_number(id) + 1);
        let end = CUSTOMERS.min(first + 100);
        let data = Vec::from_iter((first..end).map(|number| json!({"id": format!("cus_{}_{number}", self.round)})));
        json!({"data": data, "has_more": end < CUSTOMERS})
    }
}

fn customer_number(id: &str) -> usize {
    id.rsplit('_').next().and_then(|number| number.parse().ok()).expect("the ID ends with a number")
}

fn json_reply(body: &Value) -> Reply {
    Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: body.to_string().into() }
}
