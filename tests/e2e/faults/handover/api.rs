//! An API that holds every request until the test answers it.
//!
//! A request is written as `HOST:TENANT/DESTINATION/LABEL#NUMBER`, which is also the body of its response. The number
//! counts the requests of one call from 1. Tests select requests by a *pattern*, which is any part of that text.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_testkit::receiver::{Latch, ReceivedRequest, Receiver, Reply};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;

/// The number of requests that a tenant may have in flight, for the destinations that the tests fill.
const LIMITS: [(&str, usize); 4] = [("ordered", 1), ("single", 1), ("limited", 2), ("bytes", 1)];

pub(super) struct Api {
    receiver: Receiver,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    requests: Vec<Request>,
    /// The patterns of the requests that are not held.
    answered: Vec<String>,
    exceeded_limits: Vec<String>,
}

struct Request {
    text: String,
    latch: Latch,
    counts_towards_limit: bool,
}

impl Api {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let state = Arc::<Mutex<State>>::default();
        let handler_state = Arc::clone(&state);
        let receiver = Receiver::start(move |request| handler_state.lock().receive(&request)).await?;
        Ok(Self { receiver, state })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.receiver.address
    }

    /// Answers the matching requests, including those that arrive later.
    pub(super) fn answer(&self, pattern: &str) {
        let mut state = self.state.lock();
        state.answered.push(pattern.to_owned());
        for request in state.requests.iter_mut().filter(|request| request.text.contains(pattern)) {
            request.counts_towards_limit = false;
            request.latch.open();
        }
    }

    pub(super) fn answer_all(&self) {
        self.answer("");
    }

    /// Stops counting the matching requests towards the limits, because their host is about to fail.
    pub(super) fn write_off(&self, pattern: &str) {
        for request in self.state.lock().requests.iter_mut().filter(|request| request.text.contains(pattern)) {
            request.counts_towards_limit = false;
        }
    }

    /// Returns the matching requests, in the order of their arrival.
    pub(super) fn requests(&self, pattern: &str) -> Vec<String> {
        self.state.lock().matching(pattern).map(|request| request.text.clone()).collect()
    }

    /// Returns the matching requests whose senders are still waiting for a response.
    pub(super) fn held(&self, pattern: &str) -> Vec<String> {
        let state = self.state.lock();
        let held = state.matching(pattern).filter(|request| request.latch.is_shared());
        held.map(|request| request.text.clone()).collect()
    }

    /// Describes each request that arrived while its lane was full.
    pub(super) fn exceeded_limits(&self) -> Vec<String> {
        self.state.lock().exceeded_limits.clone()
    }
}

impl fmt::Display for Api {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Request { text, latch, .. } in &self.state.lock().requests {
            writeln!(formatter, "{text}{}", if latch.is_shared() { " (held)" } else { "" })?;
        }
        Ok(())
    }
}

impl State {
    /// Logs a request whose path begins with its host, and whose body is the name of its call.
    fn receive(&mut self, request: &ReceivedRequest) -> Reply {
        let host = request.path.split('/').nth(1).unwrap_or_default();
        let body = String::from_utf8_lossy(&request.body);
        let name = body.split(' ').next().unwrap_or_default();
        let number = self.matching(&format!("{name}#")).count() + 1;
        let text = format!("{host}:{name}#{number}");
        self.check_limit(name, &text);

        let latch = Latch::default();
        let is_answered = self.answered.iter().any(|pattern| text.contains(pattern));
        if is_answered {
            latch.open();
        }
        self.requests.push(Request { text: text.clone(), latch: latch.clone(), counts_towards_limit: !is_answered });
        let is_refused = name.contains("/busy/") && number == 1;
        let status = if is_refused { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
        Reply::After(latch, Box::new(Reply::Custom { status, headers: HeaderMap::new(), body: text.into() }))
    }

    fn check_limit(&mut self, name: &str, arrival: &str) {
        let (lane, _) = name.rsplit_once('/').unwrap_or_default();
        let Some((_, limit)) = LIMITS.into_iter().find(|(destination, _)| lane.ends_with(destination)) else { return };
        let in_flight = self.matching(lane).filter(|request| request.counts_towards_limit);
        let in_flight = Vec::from_iter(in_flight.map(|request| request.text.clone()));
        if in_flight.len() >= limit {
            self.exceeded_limits.push(format!("{arrival} arrived beside {}", in_flight.join(" and ")));
        }
    }

    fn matching(&self, pattern: &str) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(move |request| request.text.contains(pattern))
    }
}
