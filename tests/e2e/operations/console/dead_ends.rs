//! Every screen has a way on, and only the buttons that its token may use.

use forebay_testkit::receiver::Receiver;

use super::actions::{call, confirm, load, set_field};
use super::targets::{start_run, wait_for_go};
use super::*;
use crate::support::cli;
use crate::support::harness::UNREACHABLE_URL;

async fn create_token(harness: &Harness, query: &str, role: &str) -> anyhow::Result<String> {
    let request = json!({"name": role, "roles": [role]});
    let created = harness.admin().post(&format!("/api/v1/tokens{query}"), request).await?.json()?;
    Ok(created["token"].as_str().unwrap_or_default().to_owned())
}

/// Shows the sign-in form in a tab without a token.
async fn sign_out(browser: &Browser, harness: &Harness) -> anyhow::Result<()> {
    load(browser, harness, "#/runs").await?;
    browser.run("sessionStorage.clear()").await?;
    browser.reload().await
}

/// Goes to a view with the present token, and returns the labels of the buttons in it that open a dialog.
async fn buttons(browser: &Browser, view: &str) -> anyhow::Result<Value> {
    browser.run(&format!("location.hash = '{view}'")).await?;
    browser.reload().await?;
    browser.wait_until("view loaded", "return document.querySelector('main:not([aria-busy]) h1') !== null").await?;
    let labels = "[...document.querySelectorAll('main button')].map((button) => button.textContent)";
    browser.run(&format!("return {labels}.filter((label) => label.endsWith('…'))")).await
}

fn reject() -> Value {
    json!({"reject_unless": "never"})
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn refused_token_can_be_replaced() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    call(&harness, 200, "PATCH tenants/acme", json!({})).await?;
    let disabled = create_token(&harness, "?tenant=acme", "read").await?;
    let valid = create_token(&harness, "", "read").await?;
    call(&harness, 200, "PATCH tenants/acme", json!({"state": "disabled"})).await?;
    sign_out(&browser, &harness).await?;
    for (token, error) in [("fbt.abc…", "This is not a token"), (disabled.as_str(), "the tenant is disabled")] {
        browser.fill("token", token).await?;
        browser.click_button("Sign in").await?;
        browser.wait_for_text(error).await?;
    }
    browser.screenshot("refused-token").await?;
    sign_in(&browser, &format!("“{valid}” ")).await?;
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn token_from_before_a_restore_can_be_replaced() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let mut harness = Harness::start(&[]).await?;
    let restored = create_token(&harness, "", "read").await?;
    harness.stop().await?;
    let data = harness.deployment.host.data.display().to_string();
    let backup = harness.deployment.path().join("backup.sqlite").display().to_string();
    for command in ["backup", "restore"] {
        let output = cli::forebay(&harness, &[command, "--data", &data, &backup]);
        assert!(output.status.success(), "{output:?}");
    }
    harness.restart().await?;
    sign_out(&browser, &harness).await?;
    browser.fill("token", &restored).await?;
    browser.click_button("Sign in").await?;
    browser.wait_for_text("--resume-tokens").await?;
    sign_in(&browser, &create_token(&harness, "", "operate").await?).await?;
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn failed_run_is_dismissed() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let id = start_run(&harness, json!([{"progress": {"year": 2030}}, reject()]), "failed").await?;
    load(&browser, &harness, "#/runs").await?;
    assert_eq!(buttons(&browser, &format!("/runs/{id}")).await?, json!(["Replay…", "Dismiss…"]));
    assert!(!browser.text().await?.contains("2,030"));
    browser.click_button("Dismiss…").await?;
    browser.screenshot("dismiss").await?;
    let outcome = confirm(&browser).await?;
    assert!(outcome.contains("cancelled"), "{outcome}");
    assert_eq!(harness.admin().get("/api/v1/runs?status=failed").await?["items"], json!([]));
    let again = call(&harness, 200, &format!("POST runs/{id}/skip?dismiss=true"), Value::Null).await?;
    assert_eq!(again["status"], "cancelled");
    let execution = harness.admin().get(&format!("/api/v1/executions/{id}")).await?;
    assert!(execution["failure"].is_object(), "the failure can still be read: {execution}");

    let waiting = start_run(&harness, json!([wait_for_go()]), "waiting").await?;
    call(&harness, 409, &format!("POST runs/{waiting}/skip?dismiss=true"), Value::Null).await?;
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn tenant_gets_only_the_buttons_that_it_may_use() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let mut views = Vec::new();
    for (ops, status) in [(json!([]), "succeeded"), (json!([reject()]), "failed"), (json!([wait_for_go()]), "waiting")]
    {
        views.push(format!("/runs/{}", start_run(&harness, ops, status).await?));
    }
    let message = json!({"destination": "sink", "body": 1, "delay_ms": 3_600_000});
    call(&harness, 202, "POST messages?tenant=demo", message).await?;
    let scheduled = wait_for_message(&harness, "scheduled&destination=sink").await?;
    views.push(format!("/messages/{}", scheduled["id"].as_str().unwrap_or_default()));
    load(&browser, &harness, "#/runs").await?;
    for view in &views {
        assert_ne!(buttons(&browser, view).await?, json!([]), "an operator has buttons at {view}");
    }

    call(&harness, 200, "PUT destinations/demo.own", json!({"url": "https://own.example/"})).await?;
    let token = create_token(&harness, "?tenant=demo", "operate").await?;
    sign_out(&browser, &harness).await?;
    sign_in(&browser, &token).await?;
    for view in &views {
        assert_eq!(buttons(&browser, view).await?, json!([]), "{view}");
    }
    assert_eq!(buttons(&browser, "/destinations/demo.own").await?, json!(["Redrive all…", "Pause…"]));
    let hold = json!({"destination": "demo.own", "tenant": "demo", "gate": "closed"});
    call(&harness, 200, "POST lanes/gate", hold).await?;
    assert_eq!(buttons(&browser, "/destinations/demo.own").await?, json!(["Redrive all…"]));
    let lanes = buttons(&browser, "/operations").await?.to_string();
    assert!(!["Pause", "Close", "Resume"].iter().any(|label| lanes.contains(label)), "{lanes}");
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn pages_go_back_and_end_with_the_last_run() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    for _ in 0..150 {
        let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": []}});
        call(&harness, 202, "POST runs?tenant=demo", request).await?;
    }
    load(&browser, &harness, "#/runs").await?;
    let rows =
        async || browser.run("return [...document.querySelectorAll('tbody tr')].map((row) => row.dataset.key)").await;
    let mut pages = vec![rows().await?];
    for link in ["Next page", "Next page", "Previous page", "Previous page"] {
        browser.click(&format!("//a[.='{link}']")).await?;
        let page = wait::until(link, &rows, |page| Some(page) != pages.last()).await?;
        pages.push(page);
        assert_eq!(browser.text().await?.contains("This is the last page."), pages.len() == 3, "{link}");
    }
    assert_eq!((&pages[3], &pages[4]), (&pages[1], &pages[0]));
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn connection_is_found_by_its_account_alone() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let api = Receiver::start(|request| {
        let body = json!({"id": request.path.trim_start_matches('/')}).to_string().into();
        Reply::Custom { status: StatusCode::OK, headers: http::HeaderMap::new(), body }
    })
    .await?;
    let harness = Harness::start(&[]).await?;
    for (name, account) in [("chat", "ada"), ("crm", "ada"), ("mail", "bob")] {
        let app = json!({
            "type": "form", "check": format!("http://{}/{account}", api.address), "account": "{/id}",
            "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
        });
        call(&harness, 200, &format!("PUT credentials/{name}?shared=true"), app).await?;
        call(&harness, 200, &format!("PUT connections/{name}?tenant=demo"), json!({"fields": {"key": "a-key"}}))
            .await?;
    }
    load(&browser, &harness, "#/connections?account=ada").await?;
    let apps = "return [...document.querySelectorAll('td[data-label=App]')].map((cell) => cell.textContent)";
    assert_eq!(browser.run(apps).await?, json!(["chat", "crm"]));
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn audit_log_shows_changes_with_their_reasons_and_numbers() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    call(&harness, 200, "POST lanes/gate", json!({"destination": "sink", "gate": "closed", "reason": "legal hold"}))
        .await?;
    call(&harness, 200, "PUT destinations/crm", json!({"url": UNREACHABLE_URL, "deadline_ms": 1234})).await?;
    // A refused number may be a secret.
    call(&harness, 400, "PUT credentials/crm?shared=true", json!({"type": "bearer", "token": 987_654_321})).await?;
    harness.admin().get("/api/v1/runs").await?;
    for (view, has_reads) in [("#/audit?reads=true", true), ("#/audit", false)] {
        load(&browser, &harness, view).await?;
        let text = browser.text().await?;
        assert!(text.contains("reason: legal hold") && text.contains("deadline_ms: 1234"), "{text}");
        assert!(!text.contains("987654321") && !text.contains(UNREACHABLE_URL), "{text}");
        assert_eq!(text.contains("list_runs"), has_reads, "{text}");
    }
    browser.screenshot("audit").await?;
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn forms_take_what_the_screen_shows() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let id = start_run(&harness, json!([reject()]), "failed").await?;
    load(&browser, &harness, "#/runs?failure=rejected").await?;
    let classes = "return [...document.querySelector('[name=failure]').options].map((option) => option.value).sort()";
    let mut document = harness.admin().get("/api/v1/openapi.json").await?;
    let mut expected: Vec<String> =
        serde_json::from_value(document["components"]["schemas"]["FailureClass"]["enum"].take())?;
    expected.push(String::new());
    expected.sort();
    assert_eq!(browser.run(classes).await?, json!(expected));

    load(&browser, &harness, &format!("#/runs/{id}")).await?;
    browser.click_button("Replay…").await?;
    set_field(&browser, "generation", "scripted@1").await?;
    let outcome = confirm(&browser).await?;
    assert!(outcome.starts_with("Replayed as"), "{outcome}");
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn advice_names_the_control_on_the_screen() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    call(&harness, 200, "PUT destinations/crm", json!({"url": UNREACHABLE_URL})).await?;
    let message = json!({"destination": "crm", "body": 1, "delay_ms": 3_600_000});
    call(&harness, 202, "POST messages?tenant=demo", message).await?;
    let id = wait_for_message(&harness, "scheduled").await?["id"].take();
    load(&browser, &harness, &format!("#/messages/{}", id.as_str().unwrap_or_default())).await?;
    browser.wait_for_text("To send it now: use “Reschedule…”.").await?;

    load(&browser, &harness, "#/destinations/crm").await?;
    browser.click_button("Remove…").await?;
    let outcome = confirm(&browser).await?;
    browser.screenshot("advice").await?;
    assert!(outcome.contains("set “If messages are pending”") && !outcome.contains("--pending"), "{outcome}");
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn queued_run_links_to_the_one_ahead() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let ahead = start_run(&harness, json!([wait_for_go()]), "waiting").await?;
    let behind = start_run(&harness, json!([wait_for_go()]), "queued").await?;
    load(&browser, &harness, &format!("#/runs/{behind}")).await?;
    browser.screenshot("queued-behind").await?;
    assert_eq!(browser.run("return document.querySelector('.notice a')?.title").await?, ahead);
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn refusal_blames_no_role_that_the_token_was_not_given() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let webhook = json!({"key": "k", "ops": []});
    let accepted = forebay_testkit::http::post(harness.deployment.host.intake, "/in/demo/ordered", &webhook).await?;
    let event = harness.admin().event(&event_ids(&accepted)?[0]).await?;
    let id = event["runs"][0]["id"].as_str().unwrap_or_default();
    let token = create_token(&harness, "?tenant=demo", "application").await?;
    sign_out(&browser, &harness).await?;
    sign_in(&browser, &token).await?;
    buttons(&browser, &format!("/runs/{id}")).await?;
    let text = browser.text().await?;
    assert!(text.contains("`demo/application` may not") && !text.contains("`send`"), "{text}");
    browser.close().await
}
