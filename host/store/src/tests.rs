//! Store tests, run against real databases with a manual clock.
//!
//! The `conformance` suite runs on every engine. The other modules are helpers or engine-specific tests.

mod activity;
mod backlog;
mod cluster;
mod conformance;
mod connecting;
mod contention;
mod differential;
mod durability;
mod format_0;
mod format_1;
mod interleavings;
mod lifecycle;
mod lock_order;
mod measure;
mod migrations;
mod multi_host;
mod plans;
mod postgres;
mod privileges;
mod protocol;
mod rewind;
mod rollout;
mod scale_out;
mod tidb;
mod timeouts;
mod wakeups;

use crate::testing::RawConnection;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::RunStatus;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::{EventId, HostId, LeaseToken, MessageId, WorkItemId};
use forebay_core::model::message::MessageState;
use forebay_core::model::names::RouteName;
use forebay_core::model::pack::{GenerationNumber, Ordering};
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState, WorkType};
use forebay_platform::env::ManualClock;
use forebay_sql::{Query, query};
use forebay_testkit::database::{self, Backend};
use forebay_testkit::proxy::Proxy;
use forebay_testkit::{
    all_but_oceanbase, all_engines, apply, local_servers, only_mariadb, only_postgres, postgres_and_pgbouncer,
    server_dialects, server_engines, servers_but_oceanbase,
};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use super::delivery::shards::ShardSet;
use super::operations::maintenance::{counters, coverage};
use super::testing::{
    CommitFault, Fixture, LEASE, START, create_database, create_database_url, done, env, options, pack, tenant,
};
use super::*;
use forebay_sql::codes::Coded as _;
use forebay_sql::dialect::Engine;

/// Creates a fixture on the current test's engine.
pub(crate) async fn start() -> Fixture {
    start_with(|_| {}).await
}

async fn start_with(adjust: impl FnOnce(&mut StoreOptions)) -> Fixture {
    Fixture::with(|options| {
        options.database_url = (Backend::current() != Backend::Sqlite).then(create_database);
        adjust(options);
    })
    .await
}

fn digest(body: &[u8]) -> [u8; 32] {
    Sha256::digest(body).into()
}

/// Manifest parser stub that returns no route rules.
fn no_rules(_: &str) -> BTreeMap<RouteName, RouteRules> {
    BTreeMap::new()
}

fn failure() -> Failure {
    Failure::new(FailureClass::Trap, "unreachable")
}

impl Fixture {
    async fn state(&self, id: WorkItemId) -> WorkState {
        self.store.queries().work_item(id).await.unwrap().unwrap().state
    }

    /// Requests a replay with a fresh child ID.
    async fn replay(&self, id: WorkItemId) -> ReplayOutcome {
        self.store.work().replay(vec![self.replay_request(id)]).await.unwrap()[0]
    }

    fn replay_request(&self, parent: WorkItemId) -> Replay {
        Replay {
            parent,
            child: WorkItemId::new(self.now(), self.entropy()),
            generation: None,
            now: self.now(),
            from_step: None,
            allows_repeats: false,
            same_writes: false,
            includes_cancelled: false,
            events_kept: Duration::from_secs(30 * 24 * 60 * 60),
        }
    }

    /// Replays a WorkItem for the first time and returns the child's ID.
    async fn replay_first(&self, id: WorkItemId) -> WorkItemId {
        match self.replay(id).await {
            ReplayOutcome::Replayed(child) => child,
            other => panic!("{other:?}"),
        }
    }

    /// Claims the next WorkItem and finishes it with `disposition`.
    async fn finish_next(&self, disposition: Disposition) -> ClaimedWorkItem {
        let item = self.claim(1).await.pop().unwrap();
        assert_eq!(self.finish(&item, disposition).await, FinishOutcome::Applied);
        item
    }

    /// Builds a single-event webhook ordered by the route lane of `route` and, if given, the lane of `source`.
    fn strict_webhook(&self, route: &str, key: &str, source: Option<&str>) -> (WorkItemId, Webhook) {
        let event = self.event(key, source, key);
        let id = event.work_item_id;
        let webhook = self.webhook(vec![event]);
        (id, Webhook { route: route.parse().unwrap(), ordering: Ordering::Route, ..webhook })
    }

    /// Enqueues a [`Fixture::strict_webhook`].
    async fn deliver_strict(&self, route: &str, key: &str, source: Option<&str>) -> WorkItemId {
        let (id, webhook) = self.strict_webhook(route, key, source);
        assert!(matches!(self.store.work().enqueue(webhook).await.unwrap(), EnqueueOutcome::Stored { .. }));
        id
    }

    /// Claims and finishes items one at a time until none is claimable. Returns their IDs in claim order.
    async fn drain(&self) -> Vec<WorkItemId> {
        let mut order = Vec::new();
        while let Some(item) = self.claim(1).await.pop() {
            order.push(item.id);
            assert_eq!(self.finish(&item, done(vec![])).await, FinishOutcome::Applied);
        }
        order
    }

    /// Claims and finishes items in batches until none is claimable. Returns their number.
    async fn finish_all(&self, disposition: Disposition) -> usize {
        let mut count = 0;
        loop {
            let items = self.claim(CLAIM_ROWS_MAX).await;
            if items.is_empty() {
                return count;
            }
            let finishes = items.iter().map(|item| self.finish(item, disposition.clone()));
            let outcomes = futures_util::future::join_all(finishes).await;
            assert!(outcomes.iter().all(|outcome| *outcome == FinishOutcome::Applied), "{outcomes:?}");
            count += items.len();
        }
    }

    async fn assert_counters_match(&self) {
        self.store.assert_counters_match().await;
    }

    async fn message_state(&self, id: MessageId) -> MessageState {
        self.store.queries().message(id).await.unwrap().unwrap().entry.state
    }

    async fn into_reopened(mut self) -> Self {
        self.store.close().await;
        self.reopen().await;
        self
    }
}

fn ids(items: &[ClaimedWorkItem]) -> Vec<WorkItemId> {
    items.iter().map(|item| item.id).collect()
}

/// Runs the doctor's checks, and returns one line per finding.
async fn inspection(options: &StoreOptions) -> String {
    let findings = inspect(options, &Env::system()).await.findings;
    findings
        .iter()
        .map(|finding| format!("{} {}: {finding}", finding.severity, finding.name))
        .collect::<Vec<_>>()
        .join("\n")
}

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            forebay_platform::env::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect("the condition should come true");
}
