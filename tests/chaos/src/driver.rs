//! The driver: the state that the clients and the faults of a test share. It has the hosts' addresses, the receiver
//! that the hosts send to, the history of what was observed, and the checker that judges this history.
//!
//! It knows nothing about processes or databases, so real hosts and a simulated one are driven and judged alike.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env;
use forebay_testkit::http::{Connection, HttpResponse};
use futures_util::future::join_all;
use http::{Method, Request};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::balancer::Balancer;
use crate::check::Checker;
use crate::client::{ATTEMPT_TIMEOUT, Client, api, authorize};
use crate::history::{Campaign, Entry, History, Loss, OperationId, Receipt, now};
use crate::receiver::RecordingReceiver;
use crate::workload::Workload;
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, within};

/// Time between two probes of readiness during a recovery.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which restored work stays held, and in which it would have its effects if it were not.
const REVIEW_TIME: Duration = Duration::from_secs(1);

pub(crate) struct Driver {
    pub(crate) campaign: Campaign,
    pub(crate) history: Arc<History>,
    pub(crate) receiver: RecordingReceiver,
    pub(crate) hosts: Vec<Listeners>,
    pub(crate) balancer: Balancer,
    /// The file of the `ledger` pack. It gains a statement if there is a SQL destination.
    pub(crate) pack: Mutex<Vec<u8>>,
    /// Its newest generation.
    pub(crate) generation: AtomicU64,
    /// The ID of the event or message of each acknowledged operation. Only kept if there are faults.
    pub(crate) rows: Mutex<HashMap<OperationId, String>>,
    rollbacks: AtomicUsize,
    checker: Mutex<Checker>,
}

/// The addresses of a host.
#[derive(Clone, Copy)]
pub(crate) struct Listeners {
    pub(crate) intake: SocketAddr,
    pub(crate) admin: SocketAddr,
}

/// An event or message in a database. An event counts as cancelled if its run is, and has no due time.
#[derive(Default)]
pub(crate) struct Row {
    pub(crate) is_cancelled: bool,
    pub(crate) due: i64,
}

impl Driver {
    pub(crate) fn new(
        campaign: Campaign,
        history: Arc<History>,
        receiver: RecordingReceiver,
        hosts: Vec<Listeners>,
        pack: Vec<u8>,
    ) -> Self {
        Self {
            campaign,
            history,
            receiver,
            balancer: Balancer::new(hosts.len()),
            hosts,
            pack: Mutex::new(pack),
            generation: 1.into(),
            rows: Mutex::default(),
            rollbacks: 0.into(),
            checker: Mutex::default(),
        }
    }

    /// Answers a question about the history so far.
    pub(crate) fn check<T>(&self, question: impl FnOnce(&Checker) -> T) -> T {
        let mut checker = self.checker.lock();
        let records = self.history.since(checker.position());
        question(checker.update(&records))
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.check(Checker::violations).is_empty()
    }

    /// Runs `workload` for as long as `script` takes.
    pub(crate) async fn under_load(
        &self,
        workload: &Workload,
        rng: StdRng,
        script: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let stop = CancellationToken::new();
        let script = async {
            let _stop_workload = stop.drop_guard_ref();
            script.await
        };
        tokio::try_join!(workload.run(self, rng, &stop), script).map(drop)
    }

    /// Records how often something has happened that the run must exercise.
    pub(crate) fn count(&self, name: impl Into<String>, count: usize) {
        self.history.record(Entry::Counted { name: name.into(), count });
    }

    /// Records that an operation was stored as the event or message `row`.
    pub(crate) fn acknowledge(&self, id: OperationId, row: &str) {
        if self.campaign.has_faults() {
            self.rows.lock().insert(id.clone(), row.to_owned());
        }
        self.history.record(Entry::Acknowledged(id));
    }

    /// Returns the number of rewinds that have lost commits.
    pub(crate) fn rollbacks(&self) -> usize {
        self.rollbacks.load(Ordering::Relaxed)
    }

    /// Records what the history since `start` reports as committed, and is not among the rows that have `survived`.
    ///
    /// Returns the number of acknowledged operations that are lost.
    pub(crate) fn roll_back(&self, start: usize, survived: &HashMap<String, Row>) -> usize {
        let rows = self.rows.lock();
        let row = |id: &OperationId| rows.get(id).and_then(|row| survived.get(row));
        let has_message = |receipt: &Receipt| match receipt.key.find("msg_") {
            Some(start) => survived.contains_key(&receipt.key) || survived.contains_key(&receipt.key[start..]),
            // The key is the one that the client chose.
            None => row(&receipt.effect.id).is_some(),
        };
        let mut loss = Loss::default();
        for record in self.history.since(start).iter() {
            match &record.entry {
                Entry::Acknowledged(id) if row(id).is_none() => _ = loss.operations.insert(id.clone()),
                Entry::Cancelled { id, .. } | Entry::RunCancelled(id)
                    if row(id).is_none_or(|row| !row.is_cancelled) =>
                {
                    loss.changes.insert(id.clone());
                }
                Entry::Postponed { id, due } if row(id).is_none_or(|row| row.due < *due) => {
                    loss.changes.insert(id.clone());
                }
                Entry::Received(receipt) if !has_message(receipt) => {
                    loss.keys.insert(receipt.key.clone());
                }
                _ => {}
            }
        }
        let operations = loss.operations.len();
        self.history.record(Entry::RolledBack(loss));
        self.rollbacks.fetch_add(1, Ordering::Relaxed);
        operations
    }

    /// Waits until a host has noticed a rewind, and holds the work that it has brought back.
    pub(crate) async fn wait_for_hold(&self) -> anyhow::Result<()> {
        let mut client = Client { driver: self, rng: StdRng::seed_from_u64(0) };
        let hold = within(RECOVERY_TIMEOUT, async {
            loop {
                let stats = client.call(api(Method::GET, "stats", &Value::Null)?, &[200]).await?.response.json()?;
                if stats["rewinds"]["restored"].is_object() {
                    return anyhow::Ok(());
                }
                env::sleep(POLL_INTERVAL).await;
            }
        });
        hold.await.flatten().context("waiting for the hold after a rewind")
    }

    /// Releases the restored work, as an operator would after a review.
    pub(crate) async fn release_hold(&self) -> anyhow::Result<()> {
        env::sleep(REVIEW_TIME).await;
        self.history.record(Entry::Releasing {});
        let mut client = Client { driver: self, rng: StdRng::seed_from_u64(0) };
        client.call(api(Method::PATCH, "rewinds", &json!({"held": false}))?, &[200]).await.map(drop)
    }

    /// Returns a future that completes at the next rollback after this call.
    pub(crate) fn rolled_back(&self) -> impl Future<Output = ()> + use<'_> {
        self.history.wait_for(self.history.position(), |entry| matches!(entry, Entry::RolledBack(_)))
    }

    /// Waits until everything that was acknowledged in `stream` has arrived.
    pub(crate) async fn wait_for_stream(&self, stream: &str) -> anyhow::Result<()> {
        let arrival = within(RECOVERY_TIMEOUT, async {
            while self.check(|checker| checker.backlog(stream)) > 0 {
                env::sleep(POLL_INTERVAL).await;
            }
        });
        arrival.await.with_context(|| format!("waiting for the operations of {stream}"))
    }

    /// Waits until everything acknowledged so far has arrived, the schedule runs and all hosts are ready.
    pub(crate) async fn recover(&self) -> anyhow::Result<()> {
        // This millisecond counts too.
        let since = now() + 1;
        // The checker reports what is missing after a timeout.
        let settled = within(RECOVERY_TIMEOUT, async {
            while !self.check(|checker| checker.is_settled(since)) {
                env::sleep(POLL_INTERVAL).await;
            }
        });
        tokio::select! {
            _ = settled => {}
            () = self.probe_readiness() => {}
        }
        self.history.record(Entry::Settled { since });
        self.wait_until_ready().await
    }

    async fn probe_readiness(&self) {
        loop {
            env::sleep(PROBE_INTERVAL).await;
            let probes = join_all(self.hosts.iter().map(|host| within(ATTEMPT_TIMEOUT, host.get("/readyz")))).await;
            let are_ready =
                probes.into_iter().all(|probe| probe.flatten().is_ok_and(|response| response.status == 200));
            self.history.record(Entry::Probed { are_ready });
        }
    }

    /// Waits until `/readyz` succeeds on every host.
    pub(crate) async fn wait_until_ready(&self) -> anyhow::Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            let mut last = None;
            let ready = within(RECOVERY_TIMEOUT, async {
                loop {
                    match host.get("/readyz").await {
                        Ok(response) if response.status.is_success() => return,
                        result => last = Some(result.map(|response| response.body)),
                    }
                    env::sleep(POLL_INTERVAL).await;
                }
            });
            ready.await.with_context(|| format!("host {index} is not ready: {last:?}"))?;
        }
        Ok(())
    }
}

impl Listeners {
    /// Sends a request with the admin token to the admin listener.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        let mut request = Request::get(path).header("host", "localhost").body(Default::default())?;
        authorize(&mut request)?;
        Connection::open(self.admin).await?.send(request).await
    }
}
