//! Browser tests of the console: operator workflows, XSS protection and accessibility.

mod actions;
mod dead_ends;
mod forms;
mod live;
mod rights;
mod statuses;
mod targets;

use std::collections::BTreeSet;

use fantoccini::key::Key;
use forebay_testkit::github::{Webhook, push_body};
use forebay_testkit::receiver::Reply;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use serde_json::{Value, json};

use crate::support::browser::Browser;
use crate::support::harness::{Harness, event_ids, signed};
use crate::support::nginx::Nginx;
use crate::support::wait;

/// Markup that must always be rendered as plain text.
const XSS_PAYLOAD: &str = r#"<img src=x onerror="window.pwned=1"><script>window.pwned=1</script>'"></td>{{7*7}}"#;
const TOKEN: &str = "a-token-of-20-letters";
/// Views that exist without any traffic.
const VIEWS: [&str; 18] = [
    "#/",
    "#/runs",
    "#/events",
    "#/rejections",
    "#/flows",
    "#/connections",
    "#/messages",
    "#/operations",
    "#/apps",
    "#/packs",
    "#/routes",
    "#/destinations",
    "#/destinations/notifications",
    "#/credentials",
    "#/tenants",
    "#/tenants/demo",
    "#/tokens",
    "#/audit",
];

/// Script that lists the text nodes whose contrast ratio is below WCAG level AA.
const FIND_LOW_CONTRAST: &str = r#"
    const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
    const channels = (colour) => {
        canvas.clearRect(0, 0, 1, 1);
        canvas.fillStyle = colour;
        canvas.fillRect(0, 0, 1, 1);
        return [...canvas.getImageData(0, 0, 1, 1).data];
    };
    const luminance = ([r, g, b]) => [r, g, b].map((value) => value / 255)
        .map((value) => value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4)
        .reduce((sum, value, index) => sum + value * [0.2126, 0.7152, 0.0722][index], 0);
    const background = (element) => {
        for (let node = element; node; node = node.parentElement) {
            const colour = channels(getComputedStyle(node).backgroundColor);
            if (colour[3] === 255) return colour;
        }
        return [255, 255, 255, 255];
    };
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    const violations = [];
    while (walker.nextNode()) {
        const element = walker.currentNode.parentElement;
        if (!walker.currentNode.data.trim() || !element.checkVisibility() || element.closest("noscript")) continue;
        const [fg, bg] = [channels(getComputedStyle(element).color), background(element)].map(luminance);
        const contrast = (Math.max(fg, bg) + 0.05) / (Math.min(fg, bg) + 0.05);
        if (contrast < 4.5) violations.push(`${walker.currentNode.data.trim()}: ${contrast.toFixed(2)}`);
    }
    return violations;
"#;

/// Script that defines `visit`, `press` and `pressAll`.
const DIALOGS: &str = include_str!("console/dialogs.js");

/// Script that lists the tables that are wider than the page.
const FIND_OVERFLOW: &str = "return [...document.querySelectorAll('.table-container')] \
    .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.firstChild.ariaLabel)";

fn console_url(harness: &Harness) -> String {
    format!("http://{}/console/", harness.deployment.host.admin)
}

/// Asserts that the page made only same-origin requests and logged no errors.
async fn assert_page_clean(browser: &Browser, harness: &Harness) -> anyhow::Result<()> {
    let origin = format!("http://{}/", harness.deployment.host.admin);
    let foreign: Vec<String> =
        browser.take_requests().await?.into_iter().filter(|url| !url.starts_with(&origin)).collect();
    assert!(foreign.is_empty(), "{foreign:?}");
    let errors = browser.take_errors().await?;
    assert!(errors.is_empty(), "{errors:?}");
    Ok(())
}

async fn wait_for_message(harness: &Harness, state: &str) -> anyhow::Result<Value> {
    let path = format!("/api/v1/messages?state={state}");
    let fetch = async || Ok(harness.admin().get(&path).await?["items"][0].clone());
    wait::until(state, fetch, |message| message["id"].is_string()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn operator_redrives_message_and_pauses_lane() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let mut harness = Harness::start(&["github"]).await?;
    browser.open(&console_url(&harness)).await?;
    browser.wait_for_text("Nothing needs attention").await?;
    browser.wait_for_text("No runs yet").await?;

    // A new delivery and its outcome appear without a reload.
    let push = push_body(1, 2_000);
    let source = "octo-org/repository-1";
    harness.sink.set_reply(Reply::Status(StatusCode::BAD_REQUEST));
    let event = event_ids(&harness.deliver(&signed("delivery-1", "push", push)).await?)?.remove(0);
    browser.wait_for_text(source).await?;
    browser.screenshot("overview").await?;
    browser.click("//table[@aria-label='Runs']//a[.='github']").await?;
    browser.click("//a[.='Event push']").await?;
    browser.wait_for_text(&event).await?;
    browser.wait_for_text(&format!("\"full_name\": \"{source}\"")).await?;
    let failed = wait_for_message(&harness, "failed").await?["id"].as_str().unwrap_or_default().to_owned();
    browser.click(&format!("//a[@title='{failed}']")).await?;
    browser.wait_for_text("Delivery failed permanently: destination returned HTTP 400").await?;
    browser.wait_for_text("destination returned HTTP 400 (").await?;

    // A command shows a confirmation dialog, and cancelling it changes nothing.
    browser.click_button("Redrive…").await?;
    browser.wait_for_text(&format!("Redrive message {failed}")).await?;
    browser.wait_for_text(&format!("forebay message redrive {failed}")).await?;
    browser.click_dialog_button("Back").await?;
    assert_eq!(harness.admin().get(&format!("/api/v1/messages/{failed}")).await?["state"], "failed");
    harness.sink.set_reply(Reply::OK);
    browser.click_button("Redrive…").await?;
    browser.click_dialog_button("Redrive").await?;
    browser.wait_for_text("The message is scheduled").await?;
    browser.click_dialog_button("Close").await?;
    browser.wait_until("published", "return document.querySelector('h1').innerText.includes('published')").await?;
    // A published message can no longer be cancelled.
    let response = harness.admin().post(&format!("/api/v1/messages/{failed}/cancel"), json!({})).await?;
    assert_eq!(response.status, StatusCode::CONFLICT);

    browser.open(&format!("{}#/operations", console_url(&harness))).await?;
    browser.click_button("Pause…").await?;
    browser.fill("reason", "it's down").await?;
    browser.wait_for_text(r"forebay lane set demo/notifications paused --reason 'it'\''s down'").await?;
    browser.click_dialog_button("Pause").await?;
    browser.wait_for_text("The gate of demo/notifications is paused").await?;
    browser.click_dialog_button("Close").await?;
    browser.wait_for_text("Paused and closed gates").await?;
    let lanes = harness.admin().get("/api/v1/lanes?degraded=true").await?;
    assert_eq!(lanes["gates"][0]["reason"], "it's down");
    assert_eq!((&lanes["items"][0]["gate"], &lanes["items"][1]), (&json!("paused"), &Value::Null), "{lanes}");
    browser.open(&format!("{}#/", console_url(&harness))).await?;
    browser.wait_for_text("demo/notifications, since").await?;
    browser.click("//a[contains(., 'demo/notifications, since')]").await?;
    browser.click("//section[contains(., 'Paused and closed gates')]//button[normalize-space()='Resume…']").await?;
    browser.click_dialog_button("Resume").await?;
    browser.wait_for_text("The gate of demo/notifications is open").await?;
    browser.click_dialog_button("Close").await?;
    browser
        .wait_until("the gate is open", "return !document.body.innerText.includes('Paused and closed gates')")
        .await?;

    assert_eq!(
        harness.admin().get("/api/v1/lanes?degraded=true").await?["items"],
        json!([]),
        "the lane should recover"
    );

    // Filters in the URL survive a reload.
    browser.open(&format!("{}#/runs?tenant=demo&status=succeeded", console_url(&harness))).await?;
    browser.wait_for_text(source).await?;
    browser.reload().await?;
    browser.wait_for_text(source).await?;
    assert_eq!(browser.run("return document.querySelector('[name=status]').value").await?, "succeeded");
    assert_page_clean(&browser, &harness).await?;
    harness.kill().await?;
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn untrusted_content_is_escaped_in_every_view() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let mut harness = Harness::start(&["hostile"]).await?;
    let commands = [
        ("noted", json!({"do": "note", "text": XSS_PAYLOAD})),
        ("rejected", json!({"do": "reject", "reason": XSS_PAYLOAD})),
        (
            "sent",
            json!({"do": "emit_fields", "content_type": "text/html", "header": "x-hostile", "value": XSS_PAYLOAD}),
        ),
    ];
    let mut events = Vec::new();
    for (name, mut command) in commands {
        command["source"] = format!("{name} {XSS_PAYLOAD}").into();
        let response = harness
            .deliver_to("in-order", &signed(format!("{name} {XSS_PAYLOAD}"), XSS_PAYLOAD, command.to_string()))
            .await?;
        events.push(event_ids(&response)?.remove(0));
    }
    harness.settle().await?;
    let pause = json!({"destination": "sink", "gate": "paused", "reason": XSS_PAYLOAD});
    assert_eq!(harness.admin().post("/api/v1/lanes/gate", pause).await?.status, StatusCode::OK);
    let mut views: Vec<String> = ["#/", "#/runs", "#/events", "#/operations"].map(str::to_owned).to_vec();
    for event in &events {
        let detail = harness.admin().event(event).await?;
        views.push(format!("#/events/{event}"));
        views.extend(
            detail["runs"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|item| format!("#/runs/{}", item["id"].as_str().unwrap_or_default())),
        );
        views.extend(
            detail["messages"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|item| format!("#/messages/{}", item["id"].as_str().unwrap_or_default())),
        );
    }
    assert!(views.len() > 4 + 2 * events.len(), "{views:?}");
    let mut matches = 0;
    for view in &views {
        browser.open(&format!("{}{view}", console_url(&harness))).await?;
        browser.wait_until("view loaded", "return document.querySelector('main:not([aria-busy]) h1') !== null").await?;
        let count_injected =
            "return document.querySelectorAll('main img, main script, main iframe, main style').length";
        assert_eq!(browser.run(count_injected).await?, 0, "{view}");
        assert_eq!(browser.run("return window.pwned ?? null").await?, Value::Null, "{view}");
        matches += usize::from(browser.text().await?.contains(XSS_PAYLOAD));
    }
    assert!(matches >= views.len() - 2, "payload shown verbatim in only {matches} of {views:?}");
    // Values taken from the URL are escaped too.
    let url = format!(
        "{}#/messages/{}?state={}",
        console_url(&harness),
        "%3Cimg%20src%3Dx%20onerror%3Dpwned%3D1%3E",
        "%3Cscript%3E"
    );
    browser.open(&url).await?;
    browser.wait_for_text("is not a message id").await?;
    browser.open(&format!("{}#/nowhere/at/all", console_url(&harness))).await?;
    browser.wait_for_text("Page not found").await?;
    assert_eq!(browser.run("return window.pwned ?? null").await?, Value::Null);
    // The content security policy blocks inline scripts.
    let inline = "const script = document.createElement('script'); try { script.text = 'window.pwned = 1'; \
                  document.body.append(script); } catch {} return window.pwned ?? null";
    assert_eq!(browser.run(inline).await?, Value::Null);
    let origin = format!("http://{}/", harness.deployment.host.admin);
    assert!(browser.take_requests().await?.iter().all(|url| url.starts_with(&origin)));
    harness.kill().await?;
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn token_login_keyboard_contrast_and_phone_layout() -> anyhow::Result<()> {
    check_accessibility(&["#/"]).await
}

/// Signs in, uses the keyboard and opens every view. Checks `views` and an event with axe-core and on a phone.
async fn check_accessibility(views: &[&str]) -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let mut harness = Harness::start_with(&["github"], &format!("[admin]\ntoken = \"{TOKEN}\"\n")).await?;
    let opened = json!({
        "action": "opened", "repository": {"full_name": "octo/api"}, "sender": {"login": "octocat"},
        "pull_request": {"number": 7, "title": "Faster", "html_url": "https://github.example/octo/api/pull/7", "draft": false, "user": {"login": "octocat"}},
    });
    let event =
        event_ids(&harness.deliver(&signed("delivery-1", "pull_request", opened.to_string())).await?)?.remove(0);

    browser.open(&console_url(&harness)).await?;
    browser.wait_for_text("API token").await?;
    browser.screenshot("sign-in").await?;
    assert_eq!(browser.find_barriers().await?, [""; 0]);
    browser.send_keys(&format!("wrong{}", Key::Enter)).await?;
    browser.wait_for_text("the token is missing, unknown or revoked").await?;
    // The browser logs each 401 as an error. No other errors are expected.
    assert!(browser.take_errors().await?.iter().all(|error| error.contains("401")));
    browser.fill("token", TOKEN).await?;
    browser.send_keys(&Key::Enter).await?;
    browser.wait_for_text("octo/api").await?;
    browser.reload().await?;
    browser.wait_for_text("octo/api").await?;
    assert_eq!(browser.run("return Object.keys(localStorage).length").await?, 0, "the token must not be persisted");

    // Tab reaches the skip link, `/` focuses the ID search, and Escape closes a dialog.
    browser.send_keys(&Key::Tab).await?;
    assert_eq!(browser.run("return document.activeElement.innerText").await?, "Skip to content");
    browser.send_keys(&Key::Enter).await?;
    assert_eq!(browser.run("return document.activeElement.id").await?, "main");
    browser.send_keys("/").await?;
    browser.send_keys(&format!("{event}{}", Key::Enter)).await?;
    browser.wait_until("the event is shown", &format!("return location.hash === '#/events/{event}' && document.querySelector('h1').innerText.startsWith('Event ')")).await?;
    browser.wait_until("the heading has focus", "return document.activeElement.tagName === 'H1'").await?;
    browser
        .wait_until("the run has succeeded", "return document.querySelector('h1').innerText.includes('succeeded')")
        .await?;
    browser.run("[...document.querySelectorAll('button')].find((el) => el.innerText === 'Verify…').focus()").await?;
    browser.send_keys(&Key::Enter).await?;
    browser.wait_for_text("Verify event").await?;
    browser.send_keys(&Key::Escape).await?;
    browser.wait_until("the dialog is closed", "return document.querySelector('dialog') === null").await?;
    browser.send_keys(&format!("{}{}", Key::Enter, Key::Tab)).await?;
    browser.send_keys(&Key::Enter).await?;
    browser.wait_for_text("1 identical").await?;
    browser.send_keys(&Key::Escape).await?;

    for view in VIEWS.into_iter().filter(|view| !views.contains(view)) {
        open_view(&browser, view).await?;
        assert_eq!(browser.run(FIND_OVERFLOW).await?, json!([]), "{view}");
    }
    let mut views: BTreeSet<String> = views.iter().copied().map(str::to_owned).collect();
    views.insert(format!("#/events/{event}"));
    for view in &views {
        open_view(&browser, view).await?;
        assert_eq!(browser.run(FIND_OVERFLOW).await?, json!([]), "{view}");
        assert_eq!(browser.find_barriers().await?, [""; 0], "{view}");
        for scheme in ["light", "dark"] {
            browser.set_color_scheme(scheme).await?;
            browser.wait_until("transitions end", "return document.getAnimations().length === 0").await?;
            let violations = browser.run(FIND_LOW_CONTRAST).await?;
            assert_eq!(violations, json!([]), "{view} in {scheme}");
            browser.screenshot(&format!("{scheme}-{}", view.replace(['#', '/'], "-"))).await?;
        }
    }
    browser.emulate_phone().await?;
    for view in &views {
        open_view(&browser, view).await?;
        let widths = browser.run("return [document.documentElement.scrollWidth, window.innerWidth]").await?;
        assert!(widths[0].as_u64() <= widths[1].as_u64() && widths[1] == 390, "{view}: {widths}");
        browser.screenshot(&format!("phone-{}", view.replace(['#', '/'], "-"))).await?;
    }
    assert_page_clean(&browser, &harness).await?;
    harness.kill().await?;
    browser.close().await
}

/// Returns a host that has had a forged, a good and a bad delivery before each of two restarts.
async fn host_with_history() -> anyhow::Result<Harness> {
    let mut harness = Harness::start(&["github"]).await?;
    for round in 0..2 {
        harness.deliver(&Webhook::signed(b"wrong", "forged", "ping", "{}")).await?;
        harness.deliver(&signed(format!("good-{round}"), "push", push_body(1, 2_000))).await?;
        harness.deliver(&signed(format!("bad-{round}"), "push", "{}")).await?;
        harness.settle_all().await?;
        harness.stop().await?;
        harness.restart().await?;
    }
    Ok(harness)
}

#[tokio::test(flavor = "multi_thread")]
async fn history_survives_restarts() -> anyhow::Result<()> {
    let harness = host_with_history().await?;
    for (range, intervals) in [("hour", 60), ("day", 96), ("week", 84)] {
        let history = harness.admin().get(&format!("/api/v1/stats?history={range}")).await?["history"].take();
        let total = &history["total"];
        let counts = ["accepted", "rejected", "succeeded", "failed_executions", "published", "failed_attempts"];
        assert_eq!(counts.map(|name| total[name].clone()), [4, 2, 2, 2, 2, 0], "{total}");
        for latency in ["intake_latency", "queue_latency", "delivery_latency"] {
            assert!(total[latency]["p50"].is_number(), "{total}");
        }
        assert_eq!(history["items"].as_array().map(Vec::len), Some(intervals));
    }
    Ok(())
}

/// Returns the text of the cells of a table, by row.
async fn rows(browser: &Browser, table: &str) -> anyhow::Result<Vec<Vec<String>>> {
    let script = format!(
        "return [...document.querySelectorAll('table[aria-label=\"{table}\"] tbody tr')] \
         .map((row) => [...row.cells].map((cell) => cell.innerText.trim()))"
    );
    Ok(serde_json::from_value(browser.run(&script).await?)?)
}

/// The console leads from the failures of a flow to its runs, and from a run to its input and its error.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn failures_are_found_by_flow() -> anyhow::Result<()> {
    find_failures_by_flow(2).await
}

async fn find_failures_by_flow(hundreds: usize) -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["github", "hostile"]).await?;
    let deliver = async |number: usize| {
        let id = number.to_string();
        let command = |command: Value| signed(&id, "command", command.to_string());
        match number % 100 {
            0 => harness.deliver(&signed(&id, "push", "{}")).await,
            1..=3 => harness.deliver_to("in-order", &command(json!({"do": "reject", "reason": "no stock"}))).await,
            4..=9 => harness.deliver(&signed(&id, "push", push_body(1, 2_000))).await,
            _ => harness.deliver_to("in-order", &command(json!({"do": "note", "text": "fine", "source": id}))).await,
        }
    };
    stream::iter(0..100 * hundreds).map(deliver).buffer_unordered(32).try_collect::<Vec<_>>().await?;
    harness.settle().await?;

    browser.open(&console_url(&harness)).await?;
    browser.wait_for_text(&format!("{} runs have failed", 4 * hundreds)).await?;
    let flows = Vec::from_iter(rows(&browser, "Failures by flow").await?.into_iter().map(|row| row[..3].join(" ")));
    assert_eq!(flows, [format!("hostile in-order {}", 3 * hundreds), format!("github github {hundreds}")]);
    browser.wait_for_text(&(96 * hundreds).to_string()).await?;
    browser.screenshot("failures-overview").await?;

    browser.click("//table[@aria-label='Failures by flow']//a[.='in-order']").await?;
    browser.wait_for_text("Replay all…").await?;
    let runs = rows(&browser, "Runs").await?;
    assert_eq!(runs.len(), 3 * hundreds);
    for run in runs {
        let [_, _, flow, _, status, ..] = &run[..] else { panic!("{run:?}") };
        assert!(flow == "in-order\nhostile" && status.starts_with("failed"), "{run:?}");
        assert!(status.ends_with('s'), "no duration: {run:?}");
    }
    browser.screenshot("failures-runs").await?;

    browser.click("//td/a[.='in-order']").await?;
    browser.wait_for_text("Run in-order").await?;
    let sections = "return [...document.querySelectorAll('main h2')].map((heading) => heading.innerText)";
    assert_eq!(browser.run(sections).await?, json!(["Error", "Input", "Details"]));
    assert_eq!(browser.run("return document.querySelector('[aria-label=Error]').innerText").await?, "no stock");
    browser.screenshot("failures-run").await?;

    let by_key = format!("{}#/runs?status=succeeded&flow=in-order&source_key=10", console_url(&harness));
    browser.open(&by_key).await?;
    browser.click_button("Replay all…").await?;
    browser.wait_for_text("1 run will be replayed").await?;
    assert_page_clean(&browser, &harness).await?;
    browser.close().await
}

async fn sign_in(browser: &Browser, token: &str) -> anyhow::Result<()> {
    browser.fill("token", token).await?;
    browser.click_button("Sign in").await?;
    browser.wait_until("signed in", "return document.querySelector('.content h1') !== null").await
}

/// Opens the dialog of `button`, submits `fields` and closes it. Returns its outcome, which must contain `expected`.
async fn submit(browser: &Browser, button: &str, fields: &[(&str, &str)], expected: &str) -> anyhow::Result<String> {
    browser.click_button(button).await?;
    for (name, value) in fields {
        browser.fill(name, value).await?;
    }
    browser.click("//dialog//button[@type='submit' and not(@disabled)]").await?;
    let read = async || browser.run("return document.querySelector('.outcome .notice')?.innerText").await;
    let outcome = wait::until(button, read, Value::is_string).await?.as_str().unwrap_or_default().to_owned();
    assert!(outcome.contains(expected), "{button} {outcome}");
    browser.click_dialog_button("Close").await?;
    Ok(outcome)
}

/// Navigates within the loaded console, through the sidebar if it has a link, and waits for the view.
async fn open_view(browser: &Browser, view: &str) -> anyhow::Result<()> {
    let link = format!("document.querySelector('.sidebar > a[href=\"{view}\"]')");
    match browser.run(&format!("return {link}?.checkVisibility()")).await?.as_bool() {
        Some(is_visible) => {
            if !is_visible {
                browser.click_button("Menu").await?;
            }
            browser.click(&format!("//nav[@class='sidebar']/a[@href='{view}']")).await?;
            // An entry of the menu is also the current one while another of its tabs is open.
            browser.run("dispatchEvent(new Event('hashchange'))").await?;
            browser.wait_until(view, &format!("return {link}.ariaCurrent === 'page'")).await?;
        }
        None => {
            browser.run(&format!("location.hash = '{view}'; dispatchEvent(new Event('hashchange'))")).await?;
        }
    }
    browser.wait_until("view loaded", "return document.querySelector('main:not([aria-busy]) h1') !== null").await
}

/// Long sessions in a browser are expensive. CI opens every view and submits some dialogs, and `tenancy::access` checks
/// what a tenant's token can see.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn failures_are_found_by_flow_among_a_thousand_runs() -> anyhow::Result<()> {
        find_failures_by_flow(10).await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn every_view_has_contrast_and_fits_a_phone() -> anyhow::Result<()> {
        check_accessibility(&VIEWS).await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn history_is_charted_and_selected_events_are_replayed() -> anyhow::Result<()> {
        let harness = host_with_history().await?;
        let browser = Browser::start().await?;
        browser.open(&console_url(&harness)).await?;
        browser.wait_for_text("2 failed attempts").await?;
        assert_eq!(browser.run("return document.querySelectorAll('.chart .bars').length").await?, 3);
        // The charts cover the last minutes, until the user chooses a range.
        let intervals = "document.querySelector('.chart-columns').children.length";
        assert_eq!(browser.run(&format!("return {intervals}")).await?, 10);
        browser.click("//a[.='24 hours']").await?;
        browser.wait_until("a day is shown", &format!("return {intervals} === 96")).await?;
        browser.fill("q", &format!("octo-org/repository-1{}", Key::Enter)).await?;
        browser.click("//section[contains(., 'Events with this key')]//a[.='View all']").await?;
        browser.wait_for_text("as they have arrived").await?;
        open_view(&browser, "#/runs?source_key=octo-org/repository-1").await?;
        browser.click("//td/input[@type='checkbox']").await?;
        submit(&browser, "Replay 1 run…", &[], "1 run replayed").await?;
        let events = harness.admin().events().await?;
        let replayed = events.iter().filter(|event| event["replayed_at"].is_string());
        assert_eq!(Vec::from_iter(replayed.map(|event| event["dedup_key"].clone())), ["good-1"]);
        assert_page_clean(&browser, &harness).await?;
        browser.close().await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn overview_leads_to_rejections_and_failed_runs() -> anyhow::Result<()> {
        let browser = Browser::start().await?;
        let harness = Harness::start(&["github"]).await?;
        overview_links_to_rejections(&browser, &harness).await?;
        failed_run_is_found_from_a_chart_and_replayed(&browser, &harness).await?;
        browser.close().await
    }

    async fn overview_links_to_rejections(browser: &Browser, harness: &Harness) -> anyhow::Result<()> {
        harness.deliver(&Webhook::signed(b"wrong", "one", "ping", "{}")).await?;
        browser.open(&console_url(harness)).await?;
        browser.click("//a[contains(., 'demo/github was rejected')]").await?;
        browser.wait_for_text("x-hub-signature-256").await?;
        browser.wait_for_text("The secret github differs").await?;
        browser.screenshot("rejections").await?;
        assert_page_clean(browser, harness).await?;
        Ok(())
    }

    async fn failed_run_is_found_from_a_chart_and_replayed(browser: &Browser, harness: &Harness) -> anyhow::Result<()> {
        harness.deliver(&signed("bad", "push", r#"{"id":820982911946154508}"#)).await?;
        harness.settle().await?;
        browser.open(&console_url(harness)).await?;
        browser.click("//div[@class='chart-columns']/a[1]").await?;
        browser.wait_for_text("No runs match").await?;
        browser.click("//a[.='Clear']").await?;
        browser.click("//nav[@aria-label='Sections']/a[.='Events']").await?;
        browser.wait_for_text("push").await?;
        open_view(browser, "#/runs").await?;

        // A rejected filter can be corrected, and keeps the focus.
        browser.fill("flow", &format!("github!{}", Key::Enter)).await?;
        browser.wait_for_text("not a valid route name").await?;
        browser.send_keys(&format!("{}{}", Key::Backspace, Key::Enter)).await?;

        // An explicit refresh ends the selection, which would block it.
        browser.click("//td/input[@type='checkbox']").await?;
        browser.wait_for_text("1 selected").await?;
        browser.send_keys("r").await?;
        browser.wait_until("deselected", "return document.querySelector('td :checked') === null").await?;

        // A 64-bit ID is not rounded, and a link in a dialog closes it.
        browser.click("//td/a[.='github']").await?;
        browser.wait_for_text(r#""id": 820982911946154508"#).await?;
        browser.click_button("Replay…").await?;
        browser.click_dialog_button("Replay").await?;
        browser.click("//dialog//a").await?;
        browser.wait_for_text("Replay of").await?;
        browser.wait_until("the dialog is closed", "return document.querySelector('dialog') === null").await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn tenant_is_managed_behind_a_path_prefix_and_sees_only_its_own() -> anyhow::Result<()> {
        let browser = Browser::start().await?;
        let harness = Harness::start_with(&["github"], &format!("[admin]\ntoken = \"{TOKEN}\"\n")).await?;
        let proxy = Nginx::start("/ops/forebay", harness.deployment.host.admin).await?;
        harness.deliver(&signed("other", "push", push_body(1, 2_000))).await?;
        browser.open(&proxy.url).await?;
        sign_in(&browser, TOKEN).await?;

        open_view(&browser, "#/tenants").await?;
        submit(&browser, "New tenant…", &[("name", "acme")], "acme is active").await?;
        browser.click("//a[.='acme']").await?;
        browser.wait_for_text(&format!("http://{}/in/acme/github", harness.deployment.host.intake)).await?;
        submit(&browser, "New secret…", &[("name", "github"), ("value", "hunter2")], "saved").await?;
        let destination = [("name", "hooks"), ("url", "https://localhost:9/in"), ("subscribe", "a.*, b")];
        submit(&browser, "New destination…", &destination, "acme.hooks is saved").await?;
        open_view(&browser, "#/destinations/acme.hooks").await?;
        submit(&browser, "Edit…", &[("credential", "crm")], "saved").await?;
        open_view(&browser, "#/credentials?tenant=acme").await?;
        submit(&browser, "New credential…", &[("name", "crm"), ("token", "hunter2")], "saved").await?;
        open_view(&browser, "#/tokens?tenant=acme").await?;
        let outcome = submit(&browser, "New token…", &[("name", "viewer")], "Copy the token").await?;
        let token = outcome.split_whitespace().max_by_key(|word| word.len()).unwrap_or_default();
        open_view(&browser, "#/audit").await?;
        browser.wait_for_text("patch_destination").await?;

        // Every page offered to the tenant's read-only token loads, and has no actions.
        browser.click_button("Sign out").await?;
        sign_in(&browser, token).await?;
        let links =
            browser.run("return [...document.querySelectorAll('.sidebar > a')].map((link) => link.hash)").await?;
        let mut text = String::new();
        for view in links.as_array().into_iter().flatten().filter_map(Value::as_str).chain([
            "#/destinations/acme.hooks",
            "#/credentials",
            "#/routes",
            "#/events",
            "#/audit",
        ]) {
            open_view(&browser, view).await?;
            let actions = "return [...document.querySelectorAll('button')].some((el) => el.innerText.endsWith('…'))";
            assert_eq!(browser.run(actions).await?, false, "{view}");
            text += &browser.text().await?;
        }
        for expected in ["/in/acme/github", "a.*, b", "bearer", "No access"] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        for hidden in ["demo", "hunter2", "Audit log"] {
            assert!(!text.contains(hidden), "{hidden}: {text}");
        }

        browser.click_button("Sign out").await?;
        sign_in(&browser, TOKEN).await?;
        open_view(&browser, "#/tenants/acme").await?;
        submit(&browser, "Suspend…", &[], "acme is suspended").await?;
        assert_eq!(browser.take_errors().await?, [""; 0]);
        submit(&browser, "Delete…", &[("confirmation", "acme")], "Erasure has started").await?;
        let requests = browser.take_requests().await?;
        assert!(requests.iter().all(|url| url.starts_with(&proxy.url)), "{requests:?}");
        browser.close().await
    }
}
