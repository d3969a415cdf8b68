//! The wakeups of the timeline's watchers, with no timer or poll to make up for a lost one (A11).

use std::time::Duration;

use forebay_core::model::destination_lane::Gate;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env;
use forebay_platform::env::wakeups::{Sleeper, without_timers};
use forebay_store::testing::{Fixture, START};
use forebay_store::{GateChange, GateOrigin, ShardId};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::clock::watch_database;
use crate::feed::{self, FeedReader};
use crate::gates::watch_gates;

// LAN-3
#[tokio::test]
async fn changed_gate_wakes_its_watcher() {
    let fixture = Fixture::new().await;
    let (sender, mut gates) = watch::channel(None);
    let change = GateChange {
        destination: "sink".parse().unwrap(),
        tenant: None,
        gate: Gate::Paused,
        reason: None,
        origin: GateOrigin::Operator,
        now: START,
    };
    tokio::time::pause();
    env::spawn(
        "gates",
        watch_gates(fixture.store.clone(), TenantDirectory::default(), sender, CancellationToken::new()),
    );
    without_timers(async {
        gates.changed().await.unwrap();
        fixture.store.destinations().set_gate(change).await.unwrap();
        gates.changed().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn new_message_wakes_the_reader_of_its_feed() {
    let fixture = Fixture::starting_at(START).await;
    let (sender, mut pages) = mpsc::channel(1);
    let reader = FeedReader { store: fixture.store.clone(), shard: ShardId(0), cursor: 0, rebuild_through: 0 };
    tokio::time::pause();
    env::spawn("feed", reader.run(sender));
    without_timers(async {
        assert!(pages.recv().await.unwrap().rows.is_empty());
        fixture.emit(vec![fixture.message("sink", START)]).await;
        assert_eq!(pages.recv().await.unwrap().rows.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn request_wakes_the_poller_of_the_feeds() {
    let fixture = Fixture::new().await;
    let (wake, woken) = watch::channel(0);
    tokio::time::pause();
    let poller =
        Sleeper::new(feed::poll(fixture.store.clone(), Duration::from_secs(1), woken, CancellationToken::new()));
    wake.send_replace(1);
    assert!(poller.is_woken());
}

#[tokio::test]
async fn unreadable_database_clock_wakes_the_pollers() {
    // SQLite has no clock to read.
    let fixture = Fixture::new().await;
    tokio::time::pause();
    let watcher = watch_database(fixture.store.clone(), watch::Sender::new(None), CancellationToken::new());
    fixture.store.assert_wakes_pollers(watcher).await;
}
