//! Clock jumps, which the code calls *steps*, and their effect on delays, expiry and signatures. The clock that jumps
//! is the one that decides what is due: the host's own on SQLite, or that of a database server with two hosts.

use forebay_platform::env::Env;
use forebay_testkit::clock::ShiftedClock;
use forebay_testkit::database::{DatabaseServer, Product, ServerOptions};
use forebay_testkit::deployment::GITHUB_SECRET;
use forebay_testkit::http::Connection;
use hmac::{Hmac, KeyInit, Mac};

use super::*;
use crate::operations::doctor::await_finding;

const HOUR: Duration = Duration::from_secs(3_600);
const DAY_SECONDS: i64 = 86_400;
const JUMP: &str = "forebay_clock_jump_seconds";
const MANIFEST: &str = "[[routes]]\npath = 'signed'\nverify = 'stripe'\nsecret = 'github'\nordering = 'source'\nsource_key = { pointer = '/id' }";

macro_rules! each_clock {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_sqlite Sqlite, on_postgres Postgres] $($test)* }
    };
}

/// Leaves the server's clock to `make test-all`. `core::clock` makes the same decisions for both.
macro_rules! host_clock_in_ci {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_sqlite Sqlite; extended: on_postgres Postgres] $($test)* }
    };
}

struct ClockEnv {
    env: TestEnv,
    _server: Option<DatabaseServer>,
    clock: ShiftedClock,
}

impl ClockEnv {
    async fn start(settings: &[(&'static str, &str)]) -> anyhow::Result<Self> {
        let clock = ShiftedClock::new()?;
        let mut env = TestEnv::prepare(MANIFEST, "ordering = 'exact'").await?;
        env.set_env(settings);
        let mut server = None;
        if Backend::current() == Backend::Sqlite {
            env.harness.deployment.host.env.extend(clock.env());
            env.harness.restart().await?;
        } else {
            let options = ServerOptions { env: clock.env().into(), ..ServerOptions::default() };
            let url = server.insert(DatabaseServer::start_with(Product::Postgres, options)?).create_database()?;
            env.start_two_hosts(url).await?;
        }
        Ok(Self { env, _server: server, clock })
    }

    async fn send(&self, message: Value) -> anyhow::Result<String> {
        Ok(self.env.send_messages(TENANT, 1, message).await?.remove(0))
    }

    async fn state(&self, id: &str) -> anyhow::Result<Value> {
        Ok(self.env.harness.admin().get(&format!("/api/v1/messages/{id}")).await?["state"].take())
    }

    async fn await_state(&self, id: &str, state: &str) -> anyhow::Result<()> {
        wait::until(state, async || self.state(id).await, |actual| actual == state).await.map(drop)
    }

    /// Starts a message and a sleep that are due in an hour, and a message that expires in two.
    async fn schedule(&self, key: &str) -> anyhow::Result<[String; 3]> {
        let sleep = self.env.send(key, json!([{"sleep": HOUR.as_millis()}])).await?;
        self.env.waiting_at(&sleep, 0).await?;
        let mut message = json!({"destination": "sink", "delay_ms": HOUR.as_millis()});
        let delayed = self.send(message.clone()).await?;
        message["expire_at"] = json!(Env::system().now() + 2 * HOUR);
        Ok([sleep, delayed, self.send(message).await?])
    }

    /// Passes later work through the same lanes, and then checks that nothing of `scheduled` has happened.
    async fn assert_untouched(&self, [sleep, delayed, expiring]: &[String; 3]) -> anyhow::Result<()> {
        self.assert_waiting(sleep, &[delayed, expiring]).await
    }

    async fn assert_waiting(&self, sleep: &str, messages: &[&String]) -> anyhow::Result<()> {
        self.await_state(&self.send(json!({"destination": "sink", "delay_ms": 1_000})).await?, "published").await?;
        let key = Env::system().now().to_string();
        assert_eq!(self.env.run(&key, json!([{"sleep": 100}, call("/a")])).await?, ["slept", "200 a"]);
        for message in messages {
            assert_eq!(self.state(message).await?, "scheduled");
        }
        assert_eq!(self.env.harness.admin().event(sleep).await?["runs"][0]["status"], "waiting");
        Ok(())
    }

    /// Sets the clock, and waits until all hosts have noticed.
    async fn jump(&self, seconds: i64) -> anyhow::Result<()> {
        self.clock.set_offset(seconds)?;
        let expected = (seconds * self.env.hosts().count() as i64) as f64;
        wait::until(JUMP, async || self.env.sum(JUMP, "").await, |sum| (sum - expected).abs() < 1.0).await.map(drop)
    }

    /// Accepts the step on one host, and waits until all have followed.
    async fn accept(&self) -> anyhow::Result<()> {
        self.env.forebay("clock --accept").await?;
        wait::until(JUMP, async || self.env.sum(JUMP, "").await, |sum| sum.abs() < 1.0).await.map(drop)
    }

    async fn epochs(&self) -> anyhow::Result<Vec<Value>> {
        let shards = self.env.harness.admin().get("/api/v1/shards").await?;
        Ok(shards["items"].as_array().into_iter().flatten().map(|shard| shard["epoch"].clone()).collect())
    }
}

/// While a jump is pending, work that is due by the earlier of the two times is served, nothing fires, expires or is
/// deleted early, and the jump is a finding.
#[apply(each_clock)]
#[tokio::test(flavor = "multi_thread")]
async fn clock_that_is_ahead_for_a_while_fires_and_expires_nothing() -> anyhow::Result<()> {
    let test = ClockEnv::start(&[]).await?;
    let (scheduled, epochs) = (test.schedule("before").await?, test.epochs().await?);
    test.clock.set_offset(DAY_SECONDS)?;
    test.assert_untouched(&scheduled).await?;
    for host in test.env.hosts() {
        await_finding(host, "clock", "has jumped forward by 86400 s").await?;
    }

    // A message that has expired by the new time waits, and so does the one behind it.
    let mut message = json!({"destination": "api", "ordering_key": "k", "expire_at": Env::system().now() + HOUR});
    let doubtful = test.send(message.clone()).await?;
    message["expire_at"].take();
    let next = test.send(message).await?;
    for reason in ["clock_untrusted", "ordering_head"] {
        test.env.await_sum("forebay_timeline_due_not_admitted", reason, 1).await?;
    }
    test.assert_untouched(&scheduled).await?;
    assert_eq!([test.state(&doubtful).await?, test.state(&next).await?], ["scheduled"; 2]);

    test.jump(0).await?;
    test.await_state(&next, "published").await?;
    assert_eq!(test.state(&doubtful).await?, "published");
    test.assert_untouched(&scheduled).await?;
    assert_eq!(test.epochs().await?, epochs, "no shard may have moved or restarted");
    Ok(())
}

#[apply(host_clock_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn delay_that_begins_while_the_clock_is_behind_keeps_its_length() -> anyhow::Result<()> {
    let test = ClockEnv::start(&[]).await?;
    test.clock.set_offset(-DAY_SECONDS)?;
    assert_eq!(test.env.run("served", json!([call("/a")])).await?, ["200 a"]);
    let dated = test.send(json!({"destination": "sink", "due_at": Env::system().now()})).await?;
    let scheduled = test.schedule("during").await?;
    test.await_state(&test.send(json!({"destination": "sink"})).await?, "published").await?;
    assert_eq!(test.state(&dated).await?, "scheduled", "it is not due by the earlier time");

    test.jump(0).await?;
    test.await_state(&dated, "published").await?;
    test.assert_untouched(&scheduled).await
}

#[apply(host_clock_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn jump_is_accepted_by_an_operator_or_once_it_has_lasted() -> anyhow::Result<()> {
    for accept_after in ["3600", "2"] {
        let test = ClockEnv::start(&[("FOREBAY_TIMELINE_CLOCK_JUMP_SECONDS", accept_after)]).await?;
        let [sleep, delayed, expiring] = test.schedule("before").await?;
        let dated = test.send(json!({"destination": "sink", "due_at": Env::system().now() + HOUR})).await?;
        if accept_after == "2" {
            test.clock.set_offset(DAY_SECONDS)?;
        } else {
            test.jump(DAY_SECONDS).await?;
            assert!(test.env.forebay("clock").await?.contains("+86400 s, which is accepted in at most"));
            assert!(test.env.forebay("clock --accept").await?.contains("accepted now"));
        }
        test.await_state(&dated, "published").await?;
        test.await_state(&expiring, "expired").await?;
        test.env.await_sum(JUMP, "", 0).await?;
        test.assert_waiting(&sleep, &[&delayed]).await?;
    }
    Ok(())
}

#[apply(each_clock)]
#[tokio::test(flavor = "multi_thread")]
async fn accepted_jump_forward_ends_no_delay() -> anyhow::Result<()> {
    let test = ClockEnv::start(&[]).await?;
    let before = test.schedule("before").await?;
    test.jump(5_400).await?;
    let during = test.schedule("during").await?;
    test.accept().await?;
    test.assert_untouched(&before).await?;
    test.assert_untouched(&during).await
}

/// A delay lasts as long as was requested, both while a clock jump is pending and after it is accepted.
#[apply(host_clock_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn short_delays_end_during_and_after_a_jump_back() -> anyhow::Result<()> {
    let test = ClockEnv::start(&[]).await?;
    let scheduled = test.schedule("before").await?;
    test.jump(-DAY_SECONDS).await?;
    let dated = test.send(json!({"destination": "sink", "due_at": Env::system().now()})).await?;
    test.assert_untouched(&scheduled).await?;

    let spanning = test.send(json!({"destination": "sink", "delay_ms": 2_000})).await?;
    test.accept().await?;
    test.await_state(&spanning, "published").await?;
    test.assert_untouched(&scheduled).await?;
    assert_eq!(test.state(&dated).await?, "scheduled");
    Ok(())
}

#[apply(host_clock_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn restarted_host_believes_its_clock_unless_heartbeats_contradict_it() -> anyhow::Result<()> {
    let mut test = ClockEnv::start(&[("FOREBAY_TIMELINE_CLOCK_JUMP_SECONDS", "3600")]).await?;
    let scheduled = test.schedule("before").await?;
    if let Some(peer) = &mut test.env.peer {
        peer.stop().await?;
    }
    test.env.harness.stop().await?;
    test.clock.set_offset(DAY_SECONDS)?;
    test.env.harness.restart().await?;
    let Some(peer) = &mut test.env.peer else { return test.await_state(&scheduled[1], "published").await };
    peer.restart().await?;
    test.assert_untouched(&scheduled).await
}

#[apply(host_clock_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn jump_that_is_undone_during_a_restart_is_forgotten() -> anyhow::Result<()> {
    let mut test = ClockEnv::start(&[]).await?;
    test.jump(20).await?;
    if let Some(mut peer) = test.env.peer.take() {
        peer.stop().await?;
    }
    test.env.harness.stop().await?;
    test.clock.set_offset(0)?;
    test.env.harness.restart().await?;
    assert_eq!(test.env.harness.admin().get("/api/v1/clock").await?["jumps"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn signatures_accept_either_time_and_none_between() -> anyhow::Result<()> {
    let test = ClockEnv::start(&[]).await?;
    test.clock.set_offset(DAY_SECONDS)?;
    for (offset, status) in [(0, 202), (DAY_SECONDS, 202), (DAY_SECONDS / 2, 401)] {
        let time = Env::system().now().as_millis() / 1_000 + offset;
        let body = json!({"id": format!("evt_{offset}"), "ops": []}).to_string();
        let mac =
            Hmac::<sha2::Sha256>::new_from_slice(GITHUB_SECRET.as_bytes())?.chain_update(format!("{time}.{body}"));
        let signature = format!("t={time},v1={}", data_encoding::HEXLOWER.encode(&mac.finalize().into_bytes()));
        let request =
            http::Request::post("/in/demo/signed").header("host", "test").header("stripe-signature", signature);
        let mut connection = Connection::open(test.env.harness.deployment.host.intake).await?;
        assert_eq!(connection.send(request.body(body.into())?).await?.status, status, "signed {offset} s from now");
    }
    Ok(())
}
