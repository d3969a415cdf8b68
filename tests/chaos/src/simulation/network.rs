//! The simulated network: in-memory pipes that delay what is sent, and can break.
//!
//! `turmoil` would provide this, but it advances its hosts in fixed ticks, of which a week has too many, and it would
//! leave nobody to decide which task runs next.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forebay_platform::env;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::{Notify, mpsc};

use super::scenario::Scenario;

/// Size of a socket's buffer in each direction.
const BUFFER_BYTES: usize = 256 * 1_024;
/// The port of the first listener that asks for any.
const FIRST_FREE_PORT: u16 = 50_000;

pub(super) struct Network {
    listeners: Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<DuplexStream>>>,
    rng: Mutex<StdRng>,
    links: Arc<Links>,
}

/// What all connections share.
struct Links {
    latency_ms_max: u64,
    /// The chance that a write is lost, and its connection with it.
    loss: f64,
    lost_writes: AtomicUsize,
    broken: Notify,
}

impl Network {
    pub(super) fn new(scenario: &Scenario, rng: StdRng) -> Self {
        let links = Links {
            latency_ms_max: scenario.timing.network_ms_max,
            loss: scenario.network_loss,
            lost_writes: AtomicUsize::new(0),
            broken: Notify::new(),
        };
        Self { listeners: Mutex::default(), rng: Mutex::new(rng), links: Arc::new(links) }
    }

    pub(super) fn listen(&self, mut address: SocketAddr) -> (SocketAddr, mpsc::UnboundedReceiver<DuplexStream>) {
        let mut listeners = self.listeners.lock();
        if address.port() == 0 {
            address.set_port(FIRST_FREE_PORT + listeners.len() as u16);
        }
        let (sender, queue) = mpsc::unbounded_channel();
        listeners.insert(address, sender);
        (address, queue)
    }

    pub(super) fn connect(&self, address: SocketAddr) -> io::Result<DuplexStream> {
        let (client, client_side) = duplex(BUFFER_BYTES);
        let (server, server_side) = duplex(BUFFER_BYTES);
        if self.listeners.lock().get(&address).is_none_or(|queue| queue.send(server).is_err()) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let links = Arc::clone(&self.links);
        let [upstream_rng, downstream_rng] = std::array::from_fn(|_| StdRng::from_rng(&mut *self.rng.lock()));
        env::spawn("link", async move {
            let (from_client, to_client) = split(client_side);
            let (from_server, to_server) = split(server_side);
            let upstream = links.carry(from_client, to_server, upstream_rng);
            let downstream = links.carry(from_server, to_client, downstream_rng);
            tokio::select! {
                () = links.broken.notified() => {}
                _ = async { tokio::try_join!(upstream, downstream) } => {}
            }
        });
        Ok(client)
    }

    /// Closes all connections, and loses what is on its way.
    pub(super) fn break_connections(&self) {
        self.links.broken.notify_waiters();
    }

    pub(super) fn lost_writes(&self) -> usize {
        self.links.lost_writes.load(Ordering::Relaxed)
    }
}

impl Links {
    /// Carries one direction of a connection until its sender closes it.
    async fn carry(
        &self,
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
        mut rng: StdRng,
    ) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(BUFFER_BYTES);
        while from.read_buf(&mut bytes).await? > 0 {
            if let millis @ 1.. = rng.random_range(0..=self.latency_ms_max) {
                env::sleep(Duration::from_millis(millis)).await;
            }
            if rng.random_bool(self.loss) {
                self.lost_writes.fetch_add(1, Ordering::Relaxed);
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            to.write_all(&bytes).await?;
            bytes.clear();
        }
        to.shutdown().await
    }
}
