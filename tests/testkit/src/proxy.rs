//! A TCP proxy that injects latency and network faults between a host and its database.
//!
//! It runs on its own threads, because tokio's timers are too coarse for delays of a few milliseconds.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::database;

const CHUNK_BYTES: usize = 64 * 1024;
/// Chunks in flight in each direction of a connection.
const CHUNKS_MAX: usize = 1_024;

/// A running proxy. Closes all connections when dropped.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    thawed: Condvar,
}

/// Decides whether a request freezes its connection.
type Trigger = Box<dyn FnMut(&[u8]) -> bool + Send>;

struct State {
    target: SocketAddr,
    latency: Duration,
    frozen: bool,
    trigger: Option<Trigger>,
    /// Bytes to damage in the next request that contains them.
    garbled: Option<Vec<u8>>,
    stopped: bool,
    round_trips: u64,
    depth: u64,
    links: BTreeMap<usize, Arc<Link>>,
}

/// One proxied connection. The flags only change while the state is locked.
struct Link {
    client: TcpStream,
    server: TcpStream,
    frozen: AtomicBool,
    awaits_response: AtomicBool,
    /// The proxy's depth when the client sent its latest request.
    sent_at_depth: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Response,
}

impl Proxy {
    /// Listens on an ephemeral port and forwards connections to `target`.
    pub fn start(target: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (latency, links) = (Duration::ZERO, BTreeMap::new());
        let state = State {
            target,
            latency,
            frozen: false,
            trigger: None,
            garbled: None,
            stopped: false,
            round_trips: 0,
            depth: 0,
            links,
        };
        let shared = Arc::new(Shared { state: Mutex::new(state), thawed: Condvar::new() });
        let proxy = Self { address: listener.local_addr()?, shared: Arc::clone(&shared) };
        thread::spawn(move || {
            for (id, client) in listener.incoming().flatten().enumerate() {
                if shared.state.lock().stopped {
                    break;
                }
                let shared = Arc::clone(&shared);
                thread::spawn(move || shared.serve(id, client));
            }
        });
        Ok(proxy)
    }

    /// Starts a proxy for the server of a database URL. Also returns the URL that leads through the proxy.
    pub fn for_url(url: &str) -> anyhow::Result<(Self, String)> {
        let proxy = Self::start(database::address(url)?)?;
        let url = database::with_address(url, proxy.address);
        Ok((proxy, url))
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Delays each direction by half of `round_trip`, without limiting bandwidth.
    pub fn set_latency(&self, round_trip: Duration) {
        self.shared.state.lock().latency = round_trip;
    }

    /// Sends new connections to `target`. Existing ones are unaffected, as after a DNS change.
    pub fn set_target(&self, target: SocketAddr) {
        self.shared.state.lock().target = target;
    }

    /// Returns how often a response has followed a request, over all connections.
    pub fn round_trips(&self) -> u64 {
        self.shared.state.lock().round_trips
    }

    /// Returns the length of the longest chain of round trips in which each started after the previous one ended.
    pub fn sequential_round_trips(&self) -> u64 {
        self.shared.state.lock().depth
    }

    /// Closes all current connections.
    pub fn drop_connections(&self) {
        for link in self.shared.state.lock().links.values() {
            let _ = link.client.shutdown(Shutdown::Both);
            let _ = link.server.shutdown(Shutdown::Both);
        }
    }

    /// Holds back all traffic until [`Proxy::thaw`]. Neither side learns that the other has closed its connection.
    pub fn freeze(&self) {
        self.shared.state.lock().frozen = true;
    }

    /// Forwards the next request that contains `pattern`, then freezes that one connection. Does not work with TLS.
    pub fn freeze_after(&self, pattern: &[u8]) {
        let pattern = pattern.to_vec();
        self.shared.state.lock().trigger =
            Some(Box::new(move |chunk| chunk.windows(pattern.len()).any(|window| window == pattern)));
    }

    /// Forwards `count` more requests, at least one, then freezes the connection of the last.
    pub fn freeze_after_requests(&self, mut count: u32) {
        self.shared.state.lock().trigger = Some(Box::new(move |_| {
            count -= 1;
            count == 0
        }));
    }

    /// Overwrites `pattern` with question marks in the next request that contains it. Does not work with TLS.
    pub fn garble_next(&self, pattern: &[u8]) {
        self.shared.state.lock().garbled = Some(pattern.to_vec());
    }

    /// Freezes the current connections. New ones work.
    pub fn freeze_existing(&self) {
        self.shared.state.lock().links.values().for_each(|link| link.frozen.store(true, Ordering::Relaxed));
    }

    /// Waits until a request has frozen its connection.
    pub async fn wait_until_frozen(&self) {
        while self.frozen_connections() == 0 {
            forebay_platform::env::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Returns the number of connections frozen by [`Proxy::freeze_after`].
    pub fn frozen_connections(&self) -> usize {
        self.shared.state.lock().links.values().filter(|link| link.frozen.load(Ordering::Relaxed)).count()
    }

    /// Resumes all connections and delivers what was held back. Returns the number of streams that were waiting.
    pub fn thaw(&self) -> usize {
        let mut state = self.shared.state.lock();
        (state.frozen, state.trigger) = (false, None);
        state.links.values().for_each(|link| link.frozen.store(false, Ordering::Relaxed));
        self.shared.thawed.notify_all()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.state.lock().stopped = true;
        self.drop_connections();
        self.thaw();
        // Wake the accept loop.
        let _ = TcpStream::connect(self.address);
    }
}

impl Shared {
    fn serve(&self, id: usize, client: TcpStream) -> std::io::Result<()> {
        let target = self.state.lock().target;
        let server = TcpStream::connect(target)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let link = Arc::new(Link {
            client,
            server,
            frozen: false.into(),
            awaits_response: false.into(),
            sent_at_depth: 0.into(),
        });
        self.state.lock().links.insert(id, Arc::clone(&link));
        thread::scope(|scope| {
            scope.spawn(|| self.forward(&link, Direction::Request));
            self.forward(&link, Direction::Response);
        });
        self.state.lock().links.remove(&id);
        Ok(())
    }

    /// Forwards one direction until it is closed. Reading continues while earlier chunks are delayed.
    #[expect(clippy::disallowed_methods, reason = "the delay is real time")]
    fn forward(&self, link: &Link, direction: Direction) {
        let (mut source, mut sink) = match direction {
            Direction::Request => (&link.client, &link.server),
            Direction::Response => (&link.server, &link.client),
        };
        let (sender, receiver) = mpsc::sync_channel(CHUNKS_MAX);
        thread::scope(|scope| {
            scope.spawn(move || {
                let mut buffer = vec![0; CHUNK_BYTES];
                while let Ok(length @ 1..) = source.read(&mut buffer) {
                    if direction == Direction::Request {
                        link.sent_at_depth.store(self.state.lock().depth, Ordering::Relaxed);
                    }
                    let due = Instant::now() + self.state.lock().latency / 2;
                    if sender.send((due, buffer[..length].to_vec())).is_err() {
                        break;
                    }
                }
            });
            for (due, mut chunk) in receiver {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                self.lock_when_thawed(link).observe(link, direction, &mut chunk);
                if sink.write_all(&chunk).is_err() {
                    break;
                }
            }
            drop(self.lock_when_thawed(link));
            let _ = sink.shutdown(Shutdown::Both);
        });
    }

    fn lock_when_thawed(&self, link: &Link) -> parking_lot::MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.thawed.wait_while(&mut state, |state| state.frozen || link.frozen.load(Ordering::Relaxed));
        state
    }
}

impl State {
    fn observe(&mut self, link: &Link, direction: Direction, chunk: &mut [u8]) {
        let is_request = direction == Direction::Request;
        let was_request = link.awaits_response.swap(is_request, Ordering::Relaxed);
        if was_request && !is_request {
            self.round_trips += 1;
            self.depth = self.depth.max(link.sent_at_depth.load(Ordering::Relaxed) + 1);
        }
        if is_request && self.trigger.take_if(|trigger| trigger(chunk)).is_some() {
            link.frozen.store(true, Ordering::Relaxed);
        }
        if is_request
            && let Some(pattern) = &self.garbled
            && let Some(start) = chunk.windows(pattern.len()).position(|window| window == pattern)
        {
            chunk[start..][..pattern.len()].fill(b'?');
            self.garbled = None;
        }
    }
}
