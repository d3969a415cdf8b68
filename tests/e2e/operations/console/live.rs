//! A run's page follows its feed.

use anyhow::Context;
use forebay_testkit::deployment::destination;
use forebay_testkit::feed::StreamingApi;

use super::actions::{call, load};
use super::targets::wait_for_go;
use super::*;
use crate::support::harness::DESTINATION_SETTINGS;

/// Script that drops the timer of the periodic refresh, so that only the feed can change the page.
const STOP_POLLING: &str = "const original = setTimeout; \
    window.setTimeout = (callback, ms) => (ms === 4000 ? void (window.isIdle = true) : original(callback, ms))";

/// Waits until the elements that `selector` selects have exactly these texts.
async fn shows(browser: &Browser, selector: &str, expected: &[&str]) -> anyhow::Result<()> {
    let script = format!("return Array.from(document.querySelectorAll('{selector}'), (node) => node.textContent)");
    let description = format!("{selector} shows {expected:?}");
    wait::until(&description, async || browser.run(&script).await, |texts| *texts == json!(expected)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn run_page_shows_each_change_as_text_without_polling() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let api = StreamingApi::start()?;
    let settings = destination("api", api.address, &format!("deadline_ms = 120_000\n{DESTINATION_SETTINGS}"));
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
    let mut response = api.respond(200).await?;
    response.write("early ").await?;
    load(&browser, &harness, &view).await?;
    shows(&browser, "#live .log", &["early "]).await?;
    browser.run(STOP_POLLING).await?;
    browser.wait_until("the last refresh has ended", "return window.isIdle === true").await?;
    response.write("late ").await?;
    shows(&browser, "#live .log", &["early late "]).await?;

    // Another attempt replaces the text.
    drop(response);
    let mut response = api.respond(200).await?;
    let answer = format!("{XSS_PAYLOAD}\n\né\u{2028} ");
    response.write(&answer).await?;
    shows(&browser, "#live .log", &[&answer]).await?;
    shows(&browser, "#live .badge", &["attempt 2", "arriving"]).await?;

    response.finish().await?;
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
