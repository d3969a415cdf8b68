//! Browser tests of the console's pages about customers and their jobs: flows, connections, tenants and SQL steps.

use super::*;
use crate::support::browser::Browser;

/// Applications often name a tenant after a UUID.
const CUSTOMER: &str = "3f2b8c1e-9a47-4d05-b6e2-7c18d94a50fe";
const MANIFEST: &str = r#"[api]
flows = ['child']
[settings]
on_tick = '{"ops": [{"progress": {"pages": 3}}]}'
[[schedules]]
name = 'sync'
app = 'crm'
every_seconds = 31536000
"#;

/// A host whose destination `crm` needs a customer's key, which the API refuses below `/revoked`.
struct Console {
    env: TestEnv,
    browser: Browser,
    _crm: Receiver,
}

impl Console {
    async fn start() -> anyhow::Result<Self> {
        let browser = Browser::start().await?;
        let crm = Receiver::start(|request| match request.path.ends_with("/revoked") {
            true => Reply::Status(StatusCode::UNAUTHORIZED),
            false => Reply::OK,
        })
        .await?;
        // The backoff grows, so that a job with a rejected key does not use up its attempts during a test.
        let keys = "credential = 'crm'\nretry_initial_ms = 20\nretry_max_ms = 60000";
        let settings = destination("crm", crm.address, keys);
        let mut env = TestEnv::prepare(MANIFEST, &settings).await?;
        env.edit_manifest("\"sink\"", "'crm'")?;
        env.harness.restart().await?;
        let app = json!({
            "type": "form", "check": format!("http://{}/me", crm.address), "fields": [{"name": "key"}],
            "credential": {"type": "bearer", "token": "{key}"},
        });
        env.api("PUT", "credentials/crm?shared=true", app).await?;
        env.api("PATCH", &format!("tenants/{CUSTOMER}"), json!({})).await?;
        let grant = json!({"fields": {"key": "a-key-of-the-customer"}});
        env.api("PUT", &format!("connections/crm?tenant={CUSTOMER}"), grant).await?;
        Ok(Self { env, browser, _crm: crm })
    }

    /// Loads the console at `view`, and waits for `text`.
    async fn open(&self, view: &str, text: &str) -> anyhow::Result<()> {
        self.browser.open(&format!("http://{}/console/#/{view}", self.env.harness.deployment.host.admin)).await?;
        self.browser.reload().await?;
        self.browser.wait_for_text(text).await
    }

    /// Starts a run for the customer, and returns its ID.
    async fn start_run(&self, flow: &str, input: Value) -> anyhow::Result<String> {
        let request = json!({"pack": "scripted", "flow": flow, "input": input});
        let run = self.env.api("POST", &format!("runs?tenant={CUSTOMER}"), request).await?;
        Ok(run["id"].as_str().context("no ID")?.to_owned())
    }

    async fn await_run(&self, id: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let show = async || self.env.api("GET", &format!("runs/{id}"), Value::Null).await;
        wait::until("the run progresses", show, condition).await.map(drop)
    }

    async fn texts(&self, selector: &str) -> anyhow::Result<Value> {
        self.browser
            .run(&format!("return [...document.querySelectorAll('{selector}')].map((el) => el.innerText)"))
            .await
    }
}

fn revoked_job() -> Value {
    json!({"ops": [{"progress": {"done": 2}}, {"call": {"to": "crm", "path": "/revoked", "attempts": 100}}]})
}

fn waits_for_connection(run: &Value) -> bool {
    run["waiting"]["reason"] == "connection_rejected"
}

/// In the console, a tenant's page begins with its connections, the last run of its schedules, and its stuck or failed
/// runs. A rejected connection, and a run that waits for one, offer a link with which the customer reconnects.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn console_leads_from_a_rejected_key_to_reconnecting() -> anyhow::Result<()> {
    let console = Console::start().await?;
    let browser = &console.browser;
    let sync = console.start_run("sync", Value::Null).await?;
    console.await_run(&sync, |run| run["status"] == "succeeded").await?;
    let failed = console.start_run("child", json!({"ops": [{"reject_unless": "never"}]})).await?;
    console.await_run(&failed, |run| run["status"] == "failed").await?;

    console.open("flows", "Applications and operators").await?;
    assert_eq!(console.texts(".sidebar > a").await?.as_array().map(Vec::len), Some(8));
    browser.click("//tr[contains(., 'child')]//button").await?;
    browser.fill("tenant", CUSTOMER).await?;
    browser.fill("input", "{").await?;
    browser.click_dialog_button("Start").await?;
    browser.wait_for_text("The input is not valid JSON").await?;
    browser.fill("input", &revoked_job().to_string()).await?;
    browser.click_dialog_button("Start").await?;
    browser.wait_for_text("Run child").await?;
    let id = browser.run("return location.hash.split('/')[2]").await?;
    let id = id.as_str().context("no ID")?;
    console.await_run(id, waits_for_connection).await?;

    console.open(&format!("runs/{id}"), "The connection to crm is rejected").await?;
    assert_eq!(console.texts(".figures dd").await?, json!(["2"]));
    assert_eq!(console.texts(".time-axis").await?.as_array().map(Vec::len), Some(1));
    browser.click("//summary[contains(., 'GET /revoked')]").await?;
    assert!(browser.text().await?.matches("Next attempt").count() <= 1);
    browser.click_button("Reconnect…").await?;
    browser.click_dialog_button("Create link").await?;
    browser.wait_for_text("Open the link").await?;
    browser.click_dialog_button("Close").await?;

    browser.fill("q", &CUSTOMER[..8]).await?;
    browser.send_keys(&fantoccini::key::Key::Enter).await?;
    browser.click(&format!("//table[@aria-label='Tenants']//a[.='{CUSTOMER}']")).await?;
    for text in ["Ask the customer to reconnect", "pages: 3"] {
        browser.wait_for_text(text).await?;
    }
    assert_eq!(console.texts("h1 .badge").await?, json!(["connection rejected", "failed runs"]));
    let panels = console.texts("main h2").await?;
    assert_eq!([&panels[0], &panels[1], &panels[2]], ["Connections", "Syncs and schedules", "Stuck or failed runs"]);
    assert_eq!(browser.take_errors().await?, [""; 0]);
    console.browser.close().await
}

/// Long sessions in a browser are expensive.
mod extended {
    use super::*;

    const CREDIT: &str = "UPDATE account SET cents = cents + :cents WHERE tenant = :tenant";

    /// Approves a statement in the console, and returns a run that calls it. Its database has no login, so it waits.
    async fn approve_and_call_statement(console: &Console) -> anyhow::Result<String> {
        let Console { env, browser, .. } = console;
        env.api("PUT", "destinations/db", json!({"url": "postgres://127.0.0.1:1/app", "credential": "none"})).await?;
        let file = env.with_statements(&json!({"db": {"credit": {"sql": CREDIT}}}))?;
        assert_eq!(env.harness.admin().install(&file, "activate=false").await?.status, 200);
        console.open("packs", "Approve and activate…").await?;
        assert_eq!(browser.find_barriers().await?, [""; 0]);
        browser.click_button("Approve and activate…").await?;
        browser.wait_for_text(CREDIT).await?;
        browser.click_dialog_button("Approve and activate").await?;
        browser.wait_for_text("scripted@2 is active").await?;

        let call = json!({"call": {"to": "db", "method": "POST", "path": "/credit", "body": r#"{"cents": 500}"#}});
        let id = console.start_run("child", json!({"ops": [call]})).await?;
        console.await_run(&id, |run| run["waiting"]["target"] == "db").await?;
        Ok(id)
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn console_shows_sql_and_keeps_buttons_beside_long_names() -> anyhow::Result<()> {
        let console = Console::start().await?;
        let browser = &console.browser;
        let sql = approve_and_call_statement(&console).await?;
        console.open(&format!("runs/{sql}"), "SQL credit").await?;
        browser.click("//summary[contains(., 'SQL credit')]").await?;
        browser.wait_for_text(CREDIT).await?;
        browser.click_button("Parameters and result").await?;
        browser
            .wait_until("parameters", r#"return /"cents": 500/.test(document.querySelector('dialog').innerText)"#)
            .await?;

        let stuck = console.start_run("child", revoked_job()).await?;
        console.await_run(&stuck, waits_for_connection).await?;
        let views = [
            (format!("runs/{sql}"), "SQL credit"),
            (format!("runs/{stuck}"), "Reconnect…"),
            (format!("tenants/{CUSTOMER}"), "Reconnect…"),
            ("runs".to_owned(), CUSTOMER),
            ("tenants".to_owned(), CUSTOMER),
            ("connections".to_owned(), CUSTOMER),
            ("operations".to_owned(), CUSTOMER),
            ("apps".to_owned(), "Enter a key"),
            ("flows".to_owned(), "Start…"),
        ];
        for screen in ["desktop", "phone"] {
            for (view, text) in &views {
                console.open(view, text).await?;
                assert_eq!(browser.find_barriers().await?, [""; 0], "{view} on a {screen}");
            }
            browser.emulate_phone().await?;
        }
        console.browser.close().await
    }

    async fn sign_in(browser: &Browser, token: &str) -> anyhow::Result<()> {
        browser.fill("token", token).await?;
        browser.click_button("Sign in").await?;
        browser.wait_until("signed in", "return document.querySelector('.content h1') !== null").await
    }

    async fn create_token(browser: &Browser, role: &str) -> anyhow::Result<String> {
        browser.click_button("New token…").await?;
        browser.fill("name", role).await?;
        browser.click(&format!("//dialog//option[@value='{role}']")).await?;
        browser.click_dialog_button("Create").await?;
        browser.wait_for_text("Copy the token").await?;
        let token = browser.run("return document.querySelector('dialog .copyable code').innerText").await?;
        browser.click_dialog_button("Close").await?;
        Ok(token.as_str().context("no token")?.to_owned())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn console_offers_the_roles_application_and_deploy_only_what_they_may_do() -> anyhow::Result<()> {
        let console = Console::start().await?;
        let id = console.start_run("child", json!({"ops": [{"progress": {"done": 7}}]})).await?;
        console.await_run(&id, |run| run["status"] == "succeeded").await?;
        let browser = &console.browser;
        console.open("tokens", "New token…").await?;
        let application = create_token(browser, "application").await?;
        let deploy = create_token(browser, "deploy").await?;

        browser.click_button("Sign out").await?;
        sign_in(browser, &application).await?;
        console.open("", "done: 7").await?;
        assert_eq!(console.texts(".sidebar > a").await?, json!(["Runs", "Tenants", "Connections"]));
        console.open(&format!("runs/{id}"), "Progress").await?;
        assert!(!browser.text().await?.contains("Details"));
        console.open(&format!("search?q={CUSTOMER}"), "Stored").await?;
        console.open(&format!("tenants/{CUSTOMER}"), "Reconnect…").await?;
        assert_eq!(console.texts(".heading button").await?, json!(["Delete…"]));

        browser.click_button("Sign out").await?;
        sign_in(browser, &deploy).await?;
        console.open("", "Applications and operators").await?;
        assert_eq!(console.texts(".sidebar > a").await?, json!(["Flows"]));
        console.open("packs", "scripted@1").await?;
        assert_eq!(console.texts("main button").await?, json!([]));
        assert_eq!(browser.take_errors().await?, [""; 0]);
        console.browser.close().await
    }
}
