//! DNS lookups for outbound HTTP, on a bounded set of dedicated threads that tenants share fairly.
//!
//! The system resolver blocks its thread and cannot be cancelled, and whoever controls a name decides for how long.
//!
//! Invariants:
//! - A lookup never uses tokio's blocking pool, which intake and the store depend on.
//! - A thread counts against the tenant that started it until the lookup ends, even if nobody waits for it any more.
//! - Concurrent lookups of a name share one thread, so a dead name costs its tenant only that one.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use futures_util::FutureExt;
use futures_util::future::Shared;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::semaphore::{FairPermit, FairSemaphore};

/// The number of threads that tenants share.
const THREADS: usize = 64;

static SYSTEM: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(|name| (name, 0).to_socket_addrs().map(Iterator::collect)));

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;
/// A lookup that several callers can await. Its error is text, because a shared result must be `Clone`.
type Answer = Shared<oneshot::Receiver<Result<Vec<SocketAddr>, String>>>;

/// Resolves names with a blocking function.
pub(super) struct Resolver {
    look_up: Box<LookUp>,
    threads: Arc<FairSemaphore>,
    running: Mutex<HashMap<String, Answer>>,
}

impl Resolver {
    /// Returns the resolver that all dialers of the process share.
    pub(super) fn system() -> Arc<Self> {
        Arc::clone(&SYSTEM)
    }

    pub(super) fn new(look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Arc<Self> {
        let threads = FairSemaphore::new(THREADS, TenantDirectory::default());
        Arc::new(Self { look_up: Box::new(look_up), threads, running: Mutex::default() })
    }

    /// Returns the addresses of `name`. Waits without a limit of its own if `tenant` has used its share of threads.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        tenant: Option<&TenantName>,
        name: &str,
        port: u16,
    ) -> io::Result<Vec<SocketAddr>> {
        let running = self.running.lock().get(name).cloned();
        let answer = match running {
            Some(answer) => answer,
            None => self.start(name, self.threads.acquire(tenant, 1).await)?,
        };
        let mut addresses = answer.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        addresses.iter_mut().for_each(|address| address.set_port(port));
        Ok(addresses)
    }

    /// Starts a lookup, unless another caller has done so while this one waited for its permit.
    fn start(self: &Arc<Self>, name: &str, permit: FairPermit) -> io::Result<Answer> {
        let mut running = self.running.lock();
        if let Some(answer) = running.get(name) {
            return Ok(answer.clone());
        }
        let (sender, receiver) = oneshot::channel();
        let resolver = Arc::clone(self);
        let key = name.to_owned();
        std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
            let result = (resolver.look_up)(&key).map_err(|error| error.to_string());
            resolver.running.lock().remove(&key);
            drop(permit);
            // All callers may have given up.
            let _ = sender.send(result);
        })?;
        let answer = receiver.shared();
        running.insert(name.to_owned(), answer.clone());
        Ok(answer)
    }
}
