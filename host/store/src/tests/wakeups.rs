//! Tests that commits and other changes in the store wake the tasks that wait for them.
//!
//! Services also poll in case a wakeup is lost (A11 in `ARCHITECTURE.md`), so these tests use no timer or poll that
//! could hide the loss.

use forebay_platform::env::wakeups::{Sleeper, without_timers};
use forebay_sql::read_pool::ReadPool;
use forebay_sql::server::Server;
use forebay_sql::side_connection::SideConnection;

use super::*;
use crate::commit::wakeups::Wakeup;
use crate::commit::writer::durability::Completion;
use crate::queue::survey::ChangedWork;

#[tokio::test]
async fn commit_of_any_host_wakes_the_pollers() {
    let fixture = Fixture::new().await;
    let store = &fixture.store;
    let sync = store.pause_sync().await;
    let _delivery = Sleeper::new(fixture.deliver("d-1", None));
    tokio::time::pause();
    store.assert_wakes_pollers(async move { drop(sync) }).await;
    store.assert_wakes_pollers(async { store.writer.notifiers.wake(Wakeup::Change) }).await;
}

#[tokio::test]
async fn failed_commit_wakes_the_pollers() {
    let fixture = Fixture::new().await;
    let store = &fixture.store;
    tokio::time::pause();
    let outcome = Err(StoreError::Unavailable("the database is away".to_owned()));
    let failure = Completion { group: Default::default(), outcome, wal: None };
    store.assert_wakes_pollers(async move { failure.reply(&store.writer.notifiers) }).await;
}

#[tokio::test]
async fn jump_of_the_clock_wakes_the_pollers() {
    let fixture = Fixture::new().await;
    tokio::time::pause();
    let jump = async {
        fixture.advance(Duration::from_secs(60));
        tokio::time::advance(Duration::from_secs(2)).await;
    };
    fixture.store.assert_wakes_pollers(jump).await;
}

#[tokio::test]
async fn slow_heartbeat_wakes_the_pollers() {
    let fixture = Fixture::new().await;
    let store = &fixture.store;
    let _sync = store.pause_sync().await;
    tokio::time::pause();
    let heartbeat = store.list_host(fixture.host_id(), LEASE, START);
    store
        .assert_wakes_pollers(futures_util::future::join(heartbeat, tokio::time::advance(Duration::from_secs(2))))
        .await;
}

#[tokio::test]
async fn failed_poll_of_the_peers_wakes_the_pollers() {
    let fixture = Fixture::new().await;
    let store = &fixture.store;
    store.writer.notifiers.hosts.send_replace(vec![fixture.host_id(), fixture.host_id()]);
    store.read_pool.close().await;
    tokio::time::pause();
    let poll = futures_util::future::join(store.poll_peers(), tokio::time::advance(Duration::from_secs(1)));
    store.assert_wakes_pollers(poll).await;
}

#[tokio::test]
async fn wind_down_that_is_not_due_yet_wakes_the_pollers() {
    let fixture = Fixture::new().await;
    let insert = "INSERT INTO wind_down (work_item_id, cause, next_step, end_step, has_skipped, due_at) \
        VALUES (zeroblob(16), 1, 0, 1, 0, 1800000000000)";
    RawConnection::open(&fixture).await.execute(insert).await;
    tokio::time::pause();
    fixture.store.assert_wakes_pollers(fixture.store.runs().wind_down(START)).await;
}

#[tokio::test]
async fn unconfirmed_commit_wakes_the_schedulers() {
    let fixture = Fixture::new().await;
    let surveys = fixture.store.surveys();
    surveys.take().await.unwrap();
    let work = surveys.subscribe(&pack());
    fixture.store.inject_fault(CommitFault::AfterCommit);
    let result = fixture.store.work().enqueue(fixture.webhook(vec![fixture.event("d-1", None, "")])).await;
    assert!(matches!(result, Err(StoreError::Unknown(_))));
    assert!(work.has_changed().unwrap());
    assert!(surveys.may_have_work(&pack(), GenerationNumber(1), START));
}

#[tokio::test]
async fn work_of_an_unknown_pack_wakes_every_scheduler_and_the_survey() {
    let fixture = Fixture::new().await;
    let surveys = fixture.store.surveys();
    let known = surveys.take().await.unwrap();
    let work = surveys.subscribe(&pack());
    let next = Sleeper::new(surveys.next(&known));
    fixture.store.writer.notifiers.work.record(&ChangedWork::Anywhere);
    assert!(work.has_changed().unwrap());
    assert!(next.is_woken());
}

#[tokio::test]
async fn survey_wakes_those_who_wait_for_the_next() {
    let fixture = Fixture::new().await;
    let surveys = fixture.store.surveys();
    let known = surveys.take().await.unwrap();
    let next = Sleeper::new(surveys.next(&known));
    let taken = surveys.take().await.unwrap();
    assert!(Arc::ptr_eq(&next.finish(), &taken));
}

#[tokio::test]
async fn end_of_a_run_wakes_its_caller() {
    let fixture = Fixture::new().await;
    fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let finish = async {
        fixture.store.wait_for_idle_waiters(1).await;
        fixture.finish(&item, done(vec![])).await;
    };
    tokio::time::pause();
    without_timers(async { tokio::join!(fixture.store.runs().wait_for_end(item.id), finish).0.unwrap() }).await;
}

#[tokio::test]
async fn joining_host_wakes_the_subscribers_of_the_membership() {
    let fixture = Fixture::new().await;
    let hosts = fixture.store.shards().subscribe_hosts();
    fixture.store.list_host(fixture.host_id(), LEASE, START).await.unwrap();
    assert!(hosts.has_changed().unwrap());
}

async fn server_behind_proxy() -> (Arc<Server>, Proxy) {
    let (proxy, url) = Proxy::for_url(&create_database_url()).unwrap();
    (Arc::new(Server::for_repair(&url.parse().unwrap()).await.unwrap()), proxy)
}

#[apply(only_postgres)]
#[tokio::test]
async fn new_primary_wakes_the_connections_to_the_former() {
    let (server, proxy) = server_behind_proxy().await;
    let primary = server.primary();
    let mut listener = SideConnection::open(primary).await.unwrap();
    let mut caller = SideConnection::open(primary).await.unwrap();
    proxy.freeze_existing();
    tokio::time::pause();
    let notification = Sleeper::new(listener.notification(std::future::pending()));
    primary.forget_server();
    let request = caller.query([query!("SELECT 1")]);
    let (response, is_accepted) = without_timers(futures_util::future::join(request, primary.check())).await;
    assert!(is_accepted);
    assert!(response.is_err());
    assert!(notification.finish().is_err());
}

#[apply(only_postgres)]
#[tokio::test]
async fn failed_connection_wakes_the_silent_ones() {
    let (server, proxy) = server_behind_proxy().await;
    let mut listener = SideConnection::open(server.primary()).await.unwrap();
    let pool = ReadPool::for_server(&server, 2, LEASE, env(&Arc::new(ManualClock::at(START))));
    let mut pooled = pool.acquire().await.unwrap();
    let mut reader = pooled.connection();
    proxy.freeze_existing();
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(3)).await;
    let notification = Sleeper::new(listener.notification(std::future::pending()));
    let failure = async { server.primary().give_up_silent() };
    let (read, ()) = without_timers(futures_util::future::join(reader.query(query!("SELECT 1")), failure)).await;
    read.expect("the read is repeated on a new connection");
    assert!(notification.finish().is_err());
}
