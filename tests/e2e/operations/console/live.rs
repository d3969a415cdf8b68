//! A run's page follows its feed.

use std::time::Duration;

use anyhow::Context;
use forebay_testkit::deployment::destination;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::actions::{call, load};
use super::targets::wait_for_go;
use super::*;
use crate::support::harness::DESTINATION_SETTINGS;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Script that drops the timer of the periodic refresh, so that only the feed can change the page.
const STOP_POLLING: &str = "const original = setTimeout; \
    window.setTimeout = (callback, ms) => (ms === 4000 ? void (window.isIdle = true) : original(callback, ms))";

/// Accepts the host's next request, and begins its response.
async fn begin_response(api: &TcpListener) -> anyhow::Result<TcpStream> {
    let (mut socket, _) = timeout(REQUEST_TIMEOUT, api.accept()).await.context("no request has come")??;
    socket.readable().await?;
    socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ntransfer-encoding: chunked\r\n\r\n").await?;
    Ok(socket)
}

/// Sends a chunk of the body. An empty one ends it.
async fn send_chunk(socket: &mut TcpStream, text: &str) -> anyhow::Result<()> {
    Ok(socket.write_all(format!("{:x}\r\n{text}\r\n", text.len()).as_bytes()).await?)
}

/// Waits until the elements that `selector` selects have exactly these texts.
async fn shows(browser: &Browser, selector: &str, expected: &[&str]) -> anyhow::Result<()> {
    let script = format!("return Array.from(document.querySelectorAll('{selector}'), (node) => node.textContent)");
    wait::until(selector, async || browser.run(&script).await, |texts| *texts == json!(expected)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn run_page_shows_each_change_as_text_without_polling() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let api = TcpListener::bind("127.0.0.1:0").await?;
    let settings = destination("api", api.local_addr()?, DESTINATION_SETTINGS);
    let harness = Harness::start_with(&["scripted"], &settings).await?;
    let ops = json!([
        {"call": {"method": "GET", "path": "/answer", "headers": {"forebay-stream": "answer"}}},
        {"feed": ["found", XSS_PAYLOAD]},
        {"progress": {"pages": 7}},
        wait_for_go(),
    ]);
    let start = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}});
    let run = call(&harness, 202, "POST runs?tenant=demo", start).await?;
    let view = format!("#/runs/{}", run["id"].as_str().context("the run has no ID")?);

    // The page gets what has come before it was opened.
    let mut socket = begin_response(&api).await?;
    send_chunk(&mut socket, "early ").await?;
    load(&browser, &harness, &view).await?;
    shows(&browser, "#live .log", &["early "]).await?;
    browser.run(STOP_POLLING).await?;
    browser.wait_until("the last refresh has ended", "return window.isIdle === true").await?;
    send_chunk(&mut socket, "late ").await?;
    shows(&browser, "#live .log", &["early late "]).await?;

    // Another attempt replaces the text.
    drop(socket);
    let mut socket = begin_response(&api).await?;
    let answer = format!("{XSS_PAYLOAD}\n\né\u{2028} ");
    send_chunk(&mut socket, &answer).await?;
    shows(&browser, "#live .log", &[&answer]).await?;
    shows(&browser, "#live .badge", &["attempt 2", "arriving"]).await?;

    send_chunk(&mut socket, "").await?;
    shows(&browser, "#live .badge", &["attempt 2", "complete"]).await?;
    let emitted = json!(XSS_PAYLOAD).to_string();
    shows(&browser, "#live td", &["found", &emitted]).await?;
    shows(&browser, ".figures dd", &["7"]).await?;
    assert_eq!(
        browser.run("return window.pwned ?? document.querySelector('main img, main script')").await?,
        Value::Null
    );
    browser.screenshot("run-live").await?;

    call(&harness, 200, &format!("POST runs/{}/cancel", &view["#/runs/".len()..]), json!({})).await?;
    shows(&browser, "h1 .badge", &["cancelled"]).await?;
    let requests = browser.take_requests().await?;
    assert_eq!(requests.iter().filter(|url| url.ends_with("/events") || url.contains("/events?")).count(), 1);

    // A run that has ended has each of them once.
    load(&browser, &harness, &view).await?;
    shows(&browser, "#live .log", &[&answer]).await?;
    shows(&browser, "#live td", &["found", &emitted]).await?;
    assert_eq!(browser.find_barriers().await?, Vec::<String>::new());
    assert_page_clean(&browser, &harness).await?;
    browser.close().await
}
