//! Applications and browsers follow the feed of a run: its changes, what it emits, and responses as they arrive.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context;
use forebay_platform::net::Acceptor;
use forebay_store::testing::create_database_url;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::feed::{Feed, FeedEvent, StreamingApi};
use forebay_testkit::proxy::Proxy;
use forebay_testkit::{apply, local_servers};
use serde_json::{Value, json};
use sqlx::ConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;
use url::Url;

use super::{Host, ROUTES, continue_with, id, start, wait};
use crate::flows::{TestEnv, call, one_and_two_hosts};
use crate::support::harness::Harness;
use crate::support::wait::until;

const KEY: &str = "sk-0123456789abcdef";
const ORIGIN: &str = "https://app.example.com";
const PUBLIC_URL: &str = "https://hooks.example.com";

fn emit(value: &str) -> Value {
    json!({"feed": ["note", value]})
}

fn streamed(to: &str, path: &str) -> Value {
    json!({"call": {"to": to, "path": path, "headers": {"forebay-stream": "answer"}}})
}

fn ask() -> Value {
    streamed("model", "/")
}

/// Starts hosts with the destination `model`, which has a credential.
async fn start_with_model() -> anyhow::Result<(Host, StreamingApi)> {
    launch_with_model(TestEnv::start_hosts).await
}

async fn launch_with_model(
    launch: impl AsyncFnOnce(&mut TestEnv) -> anyhow::Result<()>,
) -> anyhow::Result<(Host, StreamingApi)> {
    let model = StreamingApi::start()?;
    let settings =
        "credential = 'key'\nretry_initial_ms = 20\nretry_max_ms = 50\nattempts_max = 3\ndeadline_ms = 60_000";
    let mut env = TestEnv::prepare(ROUTES, &destination("model", model.address, settings)).await?;
    env.edit_manifest("destinations = [", "destinations = ['model', ")?;
    env.edit_manifest(r#"flows = ["child"]"#, "flows = ['child']\napi = { flows = ['child'] }")?;
    env.set_env(&[("FOREBAY_INTAKE_ALLOWED_ORIGINS", ORIGIN), ("FOREBAY_INTAKE_PUBLIC_URL", PUBLIC_URL)]);
    launch(&mut env).await?;
    env.api("PUT", &format!("credentials/key?tenant={TENANT}"), json!({"type": "bearer", "token": KEY})).await?;
    Ok((Host { env, pack: "scripted", peer: None }, model))
}

fn path(run: &str) -> String {
    format!("/api/v1/runs/{run}/events")
}

async fn follow(host: &Harness, run: &str, cursor: &str) -> anyhow::Result<Feed> {
    Feed::open(host.admin().address, &path(run), &[("last-event-id", cursor)]).await
}

async fn follow_everywhere(host: &Host, run: &str) -> anyhow::Result<Vec<Feed>> {
    futures_util::future::try_join_all(host.env.hosts().map(|host| follow(host, run, ""))).await
}

/// Reads until the transcript of what follows is `expected`. That has the text of chunks, and the other events in
/// brackets. Of the changes of the run, which may be skipped, it has only the ends.
async fn expect(feed: &mut Feed, expected: &str) -> anyhow::Result<()> {
    let mut transcript = String::new();
    while transcript.len() < expected.len() {
        let FeedEvent { name, data } = feed.next().await?.with_context(|| format!("closed after `{transcript}`"))?;
        let text = |field: &str| data[field].as_str().unwrap_or_default();
        transcript += &match name.as_str() {
            "chunk" => text("text").to_owned(),
            "emit" => format!("[{}]", text("value")),
            "reset" => format!("[reset {}/{}]", data["step"], data["attempt"]),
            "end" => format!("[end {}/{} {}]", data["step"], data["attempt"], data["complete"]),
            "run" if data["finished_at"].is_null() => continue,
            "run" => format!("[{}]", text("status")),
            _ => format!("[{}]", data["error"]["code"].as_str().unwrap_or_default()),
        };
        assert!(expected.starts_with(&transcript), "`{transcript:.300}` is not the start of `{expected:.300}`");
    }
    Ok(())
}

async fn expect_all(feeds: &mut [Feed], expected: &str) -> anyhow::Result<()> {
    futures_util::future::try_join_all(feeds.iter_mut().map(|feed| expect(feed, expected))).await.map(drop)
}

/// Returns the status and code with which a request is refused.
async fn refusal(address: SocketAddr, path: &str, headers: &[(&str, &str)]) -> anyhow::Result<String> {
    let response = Feed::request(address, path, headers).await?.err().context("the feed was opened")?;
    let code = response.json().unwrap_or_default()["error"]["code"].take();
    Ok(format!("{} {}", response.status.as_u16(), code.as_str().unwrap_or_default()))
}

/// The second attempt is queued, whereas the first is direct. A credential is masked, and a character stays whole,
/// although each arrives in two parts.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn every_reader_gets_everything_once_and_in_order() -> anyhow::Result<()> {
    let (host, model) = start_with_model().await?;
    let run = host.begin(json!([emit("before"), ask(), emit("after"), "return_results"])).await?;
    let mut feeds = follow_everywhere(&host, &run).await?;
    let mut first = model.respond(200).await?;
    first.write("lost\n").await?;
    expect_all(&mut feeds, "[before]lost\n").await?;
    let stale_attempt = feeds[0].cursor.clone();
    drop(first);

    let mut second = model.respond(200).await?;
    second.write(format!("key {}", &KEY[..8])).await?;
    expect_all(&mut feeds, "[reset 0/2]key ").await?;
    second.write([&KEY.as_bytes()[8..], b" \xc3"].concat()).await?;
    let masked = "*".repeat(KEY.len());
    expect_all(&mut feeds, &format!("{masked} ")).await?;
    // This reader goes on at another host, if there is one.
    let in_between = feeds[0].cursor.clone();
    feeds.push(follow(host.env.hosts().last().unwrap(), &run, &in_between).await?);
    second.write(b"\xa9").await?;
    second.finish().await?;
    let rest = "é[end 0/2 true][after][succeeded]";
    expect_all(&mut feeds, rest).await?;
    assert!(feeds[0].next().await?.is_none());
    assert_eq!(refusal(host.env.harness.admin().address, &path(&run), &[("last-event-id", "end")]).await?, "204 ");
    assert_eq!(host.results(&run).await?, [format!("200 key {masked} é")]);

    let second_attempt = format!("[reset 0/2]key {masked} {rest}");
    for harness in host.env.hosts() {
        expect(&mut follow(harness, &run, "").await?, &format!("[before]{second_attempt}")).await?;
        expect(&mut follow(harness, &run, &stale_attempt).await?, &second_attempt).await?;
        expect(&mut follow(harness, &run, &in_between).await?, rest).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cursor_that_the_feed_has_not_given_out_is_refused() -> anyhow::Result<()> {
    let (host, model) = start_with_model().await?;
    let admin = host.env.harness.admin().address;
    let run = host.begin(json!([ask()])).await?;
    let mut feed = follow(&host.env.harness, &run, "").await?;
    let mut response = model.respond(200).await?;
    response.write("é\n").await?;
    expect(&mut feed, "é\n").await?;
    let cursor = feed.cursor.clone();
    assert_eq!(refusal(admin, &path(&run), &[("last-event-id", "end")]).await?, "410 cursor_expired");
    response.write("rest").await?;
    response.finish().await?;
    host.ended(&run, "succeeded").await?;

    let [last, entry, attempt, "3"] = Vec::from_iter(cursor.split('-'))[..] else { anyhow::bail!("{cursor}") };
    for (change, altered) in [
        ("beyond the text", format!("{last}-{entry}-{attempt}-ffff")),
        ("inside a character", format!("{last}-{entry}-{attempt}-1")),
        ("another attempt", format!("{last}-{entry}-{attempt}0-3")),
        ("beyond the entries", format!("{last}0-{entry}-{attempt}-3")),
        ("cut short", last.to_owned()),
    ] {
        let refused = refusal(admin, &path(&run), &[("last-event-id", &altered)]).await.context(change)?;
        assert_eq!(refused, "410 cursor_expired", "{change}");
    }
    expect(&mut follow(&host.env.harness, &run, &cursor).await?, "rest[end 0/1 true][succeeded]").await
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn a_kill_in_mid_answer_leaves_exactly_one_answer() -> anyhow::Result<()> {
    let (mut host, model) = start_with_model().await?;
    let run = host.begin(json!([emit("before"), ask(), emit("after")])).await?;
    let mut feeds = follow_everywhere(&host, &run).await?;
    let mut first = model.respond(200).await?;
    first.write("half\n").await?;
    expect_all(&mut feeds, "[before]half\n").await?;
    let streamed = host.env.harness.admin().series("forebay_run_feed_streamed_bytes_total", "").await?;
    match &mut host.env.peer {
        None => host.env.crash().await?,
        Some(peer) => {
            if !streamed.is_empty() {
                std::mem::swap(peer, &mut host.env.harness);
            }
            peer.kill().await?;
        }
    }
    let mut second = model.respond(200).await?;
    second.write("whole").await?;
    second.finish().await?;
    let rest = "[reset 0/2]whole[end 0/2 true][after][succeeded]";
    expect(&mut follow(&host.env.harness, &run, &feeds[0].cursor).await?, rest).await?;
    expect(&mut follow(&host.env.harness, &run, "").await?, &format!("[before]{rest}")).await
}

/// The feed closes without an `error`, which would tell its reader to give up.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_goes_on_from_its_cursor_after_a_database_outage() -> anyhow::Result<()> {
    let url = create_database_url();
    let server = Url::parse(&url)?.socket_addrs(|| None)?.into_iter().min().context("the server has no address")?;
    let (proxy, url) = Proxy::for_url(&url)?;
    let (host, model) = launch_with_model(async |env: &mut TestEnv| {
        // The leases outlast the outage, so there is no other attempt.
        env.set_env(&[("FOREBAY_DATABASE_URL", &url), ("FOREBAY_TIMELINE_LEASE_SECONDS", "120")]);
        env.harness.restart().await
    })
    .await?;
    let run = host.begin(json!([ask(), emit("after"), "return_results"])).await?;
    let mut feed = follow(&host.env.harness, &run, "").await?;
    let mut response = model.respond(200).await?;
    response.write("before\n").await?;
    expect(&mut feed, "before\n").await?;

    let closing = Acceptor::bind((Ipv4Addr::LOCALHOST, 0).into(), None)?;
    proxy.set_target(closing.local_addr()?);
    proxy.drop_connections();
    let outage = async {
        while let Some(event) = feed.next().await? {
            assert_eq!(event.name, "run");
        }
        response.write("during\n").await?;
        response.finish().await?;
        refusal(host.env.harness.admin().address, &path(&run), &[("last-event-id", &feed.cursor)]).await
    };
    tokio::select! {
        refused = outage => assert_eq!(refused?, "503 store_unavailable"),
        () = async { while closing.accept().await.is_ok() {} } => anyhow::bail!("the listener has failed"),
    }
    proxy.set_target(server);
    drop(closing);

    let show = async || host.env.try_api("GET", &format!("runs/{run}"), Value::Null).await?.json();
    until("the run succeeds", show, |run| run["status"] == "succeeded").await?;
    let rest = "during\n[end 0/1 true][after][succeeded]";
    expect(&mut follow(&host.env.harness, &run, &feed.cursor).await?, rest).await?;
    expect(&mut follow(&host.env.harness, &run, "").await?, &format!("before\n{rest}")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_supplied_response_takes_the_place_of_a_lost_one() -> anyhow::Result<()> {
    let (host, model) = start_with_model().await?;
    let mut write = ask();
    write["call"]["method"] = json!("POST");
    let run = host.begin(json!([write, emit("after")])).await?;
    let mut feed = follow(&host.env.harness, &run, "").await?;
    let mut lost = model.respond(200).await?;
    lost.write("half\n").await?;
    expect(&mut feed, "half\n").await?;
    drop(lost);
    let show = async || host.env.api("GET", &format!("runs/{run}"), Value::Null).await;
    until("the step is held", show, |run| run["waiting"]["reason"] == "uncertain").await?;
    let resolution = json!({"as": "published", "response": {"body_text": "whole"}});
    host.env.api("POST", &format!("runs/{run}/resolve"), resolution).await?;
    let rest = "[reset 0/2]whole[end 0/2 true][after][succeeded]";
    expect(&mut feed, rest).await?;
    expect(&mut follow(&host.env.harness, &run, "").await?, rest).await
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn a_feed_follows_retries_successors_and_replays_without_repeating() -> anyhow::Result<()> {
    let (host, _) = start_with_model().await?;
    let successor =
        continue_with(&json!([emit("one"), call("/a"), emit("last"), {"reject_unless": "fixed"}, emit("fixed")]));
    let ops = json!([emit("one"), {"retry_until": 2}, {"progress": 7}, wait("go"), emit("two"), successor]);
    let run = host.begin(ops).await?;
    let mut feeds = follow_everywhere(&host, &run).await?;
    expect_all(&mut feeds, "[one]").await?;
    for feed in &mut feeds {
        let is_waiting = |run: &Value| run["waiting"]["reason"] == "signal" && run["progress"] == 7;
        while let Some(event) = feed.next().await?.filter(|event| !is_waiting(&event.data)) {
            assert_eq!(event.name, "run");
        }
    }
    host.signal("go", 1).await?;
    expect_all(&mut feeds, "[two][one][last][failed]").await?;
    host.deploy_value("fixed").await?;
    host.api("runs/replay", json!({"ids": [run]})).await?;
    expect_all(&mut feeds, "[fixed][succeeded]").await?;

    let mut retried = streamed("api", "/busy,ok");
    retried["call"]["retry_on"] = "busy".into();
    let run = host.begin(json!([retried, streamed("api", "/404"), streamed("api", "/first")])).await?;
    host.ended(&run, "succeeded").await?;
    let expected = "[reset 0/2]ok[end 0/2 true][end 1/1 false]first[end 2/1 true][succeeded]";
    expect_all(&mut follow_everywhere(&host, &run).await?, expected).await
}

#[tokio::test(flavor = "multi_thread")]
async fn early_and_late_readers_of_a_stream_wait_for_the_replay_of_a_failed_run() -> anyhow::Result<()> {
    let (host, _) = start_with_model().await?;
    let admin = host.env.harness.admin().address;
    let run = host.begin(json!([wait("go"), {"reject_unless": "fixed"}, streamed("api", "/text")])).await?;
    host.waiting(&run, "wait").await?;
    let only_answer = format!("{}?stream=answer", path(&run));
    let mut feeds = vec![Feed::open(admin, &only_answer, &[]).await?];
    host.signal("go", 1).await?;
    host.ended(&run, "failed").await?;
    feeds.push(Feed::open(admin, &only_answer, &[]).await?);
    expect_all(&mut feeds, "[failed]").await?;
    host.deploy_value("fixed").await?;
    host.api("runs/replay", json!({"ids": [run]})).await?;
    expect_all(&mut feeds, "text[end 1/1 true][succeeded]").await
}

async fn count_stored_chunks(host: &Host) -> anyhow::Result<i64> {
    let database = host.env.harness.deployment.host.data.join("forebay.sqlite");
    let mut connection = SqliteConnectOptions::new().filename(database).connect().await?;
    Ok(sqlx::query_scalar("SELECT count(*) FROM run_feed_chunk").fetch_one(&mut connection).await?)
}

/// The response is a blob, and exceeds what the sockets and the host buffer.
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_never_reads_slows_nobody_and_misses_nothing() -> anyhow::Result<()> {
    let (host, model) = start_with_model().await?;
    let run = host.begin(json!([ask(), ask()])).await?;
    let mut stalled = follow(&host.env.harness, &run, "").await?;
    let line = format!("{}\n", "ü".repeat(50_000));
    let mut response = model.respond(200).await?;
    for _ in 0..40 {
        response.write(&line).await?;
    }
    response.finish().await?;

    // On one host, chunks cost no commits.
    let mut response = model.respond(200).await?;
    let mut feed = follow(&host.env.harness, &run, "").await?;
    let first = format!("{}[end 0/1 true]", line.repeat(40));
    expect(&mut feed, &first).await?;
    let stored_chunks = count_stored_chunks(&host).await?;
    for _ in 0..50 {
        response.write("word ").await?;
        expect(&mut feed, "word ").await?;
    }
    assert_eq!(count_stored_chunks(&host).await?, stored_chunks);
    response.finish().await?;
    host.ended(&run, "succeeded").await?;
    expect(&mut stalled, &format!("{first}{}[end 1/1 true][succeeded]", "word ".repeat(50))).await?;

    // The text counts against the quota, as does the blob.
    let storage = async || Ok(host.env.api("GET", &format!("tenants/{TENANT}"), Value::Null).await?["storage"].take());
    until("both are counted", storage, |storage| storage["bytes"].as_u64() > Some(2 * 40 * 100_000)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_reads_one_family_from_listed_origins_for_a_while() -> anyhow::Result<()> {
    let (host, _) = start_with_model().await?;
    let intake = host.env.harness.deployment.host.intake;
    let run = host.begin(json!([start(&json!([emit("child")])), emit("parent"), wait("never")])).await?;
    let other = host.begin(json!([wait("never")])).await?;
    let child = id(&host.waiting(&run, "wait").await?["children"][0]["id"])?;
    let issue = async |run: &str, body| host.env.api("POST", &format!("runs/{run}/tokens"), body).await;
    let issued = issue(&run, json!({})).await?;
    let token = id(&issued["token"])?;
    let url = |run: &str, token: &str| format!("/runs/{run}/events?token={token}");
    assert_eq!(issued["url"], format!("{PUBLIC_URL}{}", url(&run, &token)));

    let mut feed = Feed::open(intake, &url(&run, &token), &[("origin", ORIGIN)]).await?;
    assert_eq!(feed.headers["access-control-allow-origin"], ORIGIN);
    expect(&mut feed, "[parent]").await?;
    expect(&mut Feed::open(intake, &url(&child, &token), &[]).await?, "[child][succeeded]").await?;
    let of_child = id(&issue(&child, json!({})).await?["token"])?;
    for (path, expected) in [
        (url(&other, &token), "403 forbidden"),
        (url(&run, &of_child), "403 forbidden"),
        (url(&other, &token.replace(&run, &other)), "401 unauthorized"),
        (url(&run, ""), "401 unauthorized"),
        (url(&run, &token) + "&cursor=nonsense", "422 unprocessable"),
        (url(&child, &token) + "&cursor=" + &feed.cursor, "410 cursor_expired"),
        (url(&child, &token) + "&stream=answer", "404 unknown_stream"),
        (url(&child, &token) + "&stream=Answer", "400 invalid"),
        (url(&child, &token) + "&steam=answer", "400 invalid"),
        (url(&child, &token) + "&cursor=end&cursor=end", "400 invalid"),
    ] {
        assert_eq!(refusal(intake, &path, &[]).await?, expected, "{path}");
    }
    assert_eq!(refusal(intake, &url(&run, &token), &[("origin", "https://example.com")]).await?, "403 forbidden");
    let as_bearer = [("authorization", &*format!("Bearer {token}"))];
    assert_eq!(refusal(host.env.harness.admin().address, &path(&run), &as_bearer).await?, "401 unauthorized");
    assert_eq!(host.api(&format!("runs/{run}/tokens"), json!({"expires_in_secs": 3_601})).await?.status, 400);

    let brief = url(&run, &id(&issue(&run, json!({"expires_in_secs": 2})).await?["token"])?);
    expect(&mut Feed::open(intake, &brief, &[]).await?, "[parent][token_expired]").await?;
    assert_eq!(refusal(intake, &brief, &[]).await?, "401 token_expired");

    let crowd = url(&other, &id(&issue(&other, json!({})).await?["token"])?);
    let mut readers = Vec::new();
    for _ in 0..forebay_store::READERS_PER_RUN_MAX {
        readers.push(Feed::open(intake, &crowd, &[]).await?);
    }
    assert_eq!(refusal(intake, &crowd, &[]).await?, "503 busy");
    host.env.await_sum("forebay_run_feed_readers", "", readers.len() as u32 + 1).await
}

/// A run's token shows no more than its issuer sees, and revoking an API token closes its feeds.
#[tokio::test(flavor = "multi_thread")]
async fn roles_decide_what_a_feed_shows() -> anyhow::Result<()> {
    let (host, _) = start_with_model().await?;
    let admin = host.env.harness.admin().address;
    let intake = host.env.harness.deployment.host.intake;
    let run = host.begin(json!([emit("private"), streamed("api", "/text"), "callback", emit("{callback}")])).await?;
    host.ended(&run, "succeeded").await?;
    let create = async |role: &str| {
        let token =
            host.env.api("POST", &format!("tokens?tenant={TENANT}"), json!({"name": role, "roles": [role]})).await?;
        anyhow::Ok(format!("Bearer {}", id(&token["token"])?))
    };
    let payloads = "[private]text[end 0/1 true]";
    for (role, expected) in [("monitor", "[succeeded]"), ("read", payloads), ("application", payloads)] {
        let bearer = create(role).await?;
        let mut request = http::Request::post(format!("/api/v1/runs/{run}/tokens"));
        request = request.header("host", "localhost").header("authorization", &bearer);
        let issued = forebay_testkit::http::Connection::open(admin).await?.send(request.body("".into())?).await?;
        let url = format!("/runs/{run}/events?token={}", id(&issued.json()?["token"])?);
        for mut feed in
            [Feed::open(admin, &path(&run), &[("authorization", &bearer)]).await?, Feed::open(intake, &url, &[]).await?]
        {
            expect(&mut feed, expected).await?;
            if let Some(callback) = feed.next().await? {
                assert!(callback.data["value"].as_str().is_some_and(|url| url.ends_with("***")), "{callback:?}");
            }
        }
    }

    let waiting = host.begin(json!([emit("one"), wait("go"), emit("two")])).await?;
    let mut feed = Feed::open(admin, &path(&waiting), &[("authorization", &create("send").await?)]).await?;
    expect(&mut feed, "[one]").await?;
    host.env.api("DELETE", &format!("tokens/send?tenant={TENANT}"), Value::Null).await?;
    host.signal("go", 1).await?;
    expect(&mut feed, "[unauthorized]").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_reads_no_child_that_its_creator_may_not_read() -> anyhow::Result<()> {
    let (host, _) = start_with_model().await?;
    let admin = host.env.harness.admin().address;
    let intake = host.env.harness.deployment.host.intake;
    let run = host.begin(json!([start(&json!([emit("child")])), emit("parent"), wait("never")])).await?;
    let child = id(&host.waiting(&run, "wait").await?["children"][0]["id"])?;
    for role in ["send", "application"] {
        let token =
            host.env.api("POST", &format!("tokens?tenant={TENANT}"), json!({"name": role, "roles": [role]})).await?;
        let bearer = format!("Bearer {}", id(&token["token"])?);
        let mut request = http::Request::post(format!("/api/v1/runs/{run}/tokens"));
        request = request.header("host", "localhost").header("authorization", &bearer);
        let issued = forebay_testkit::http::Connection::open(admin).await?.send(request.body("".into())?).await?;
        let token = id(&issued.json()?["token"])?;
        let url = |run: &str| format!("/runs/{run}/events?token={token}");
        expect(&mut Feed::open(intake, &url(&run), &[]).await?, "[parent]").await?;
        if role == "send" {
            assert_eq!(refusal(admin, &path(&child), &[("authorization", &bearer)]).await?, "403 forbidden");
            assert_eq!(refusal(intake, &url(&child), &[]).await?, "403 forbidden");
        } else {
            expect(&mut Feed::open(intake, &url(&child), &[]).await?, "[child][succeeded]").await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_names_and_values_fail_the_run() -> anyhow::Result<()> {
    let (host, _) = start_with_model().await?;
    for (op, text) in [
        (json!({"feed": ["Note", 1]}), "`Note` is not a valid value or stream name"),
        (emit(&"x".repeat(16_383)), "16385 bytes"),
        (json!({"call": {"headers": {"forebay-stream": "the answer"}}}), "cannot be streamed"),
    ] {
        let failure = host.failure(json!([op])).await?;
        assert!(failure.contains(text), "{failure}");
    }
    Ok(())
}
