//! `guest-examples/crm-app` from end to end: Chromium, the application, a host and a CRM built on `oidc-provider`.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context, ensure};
use forebay_testkit::http::{get, post};
use forebay_testkit::needs;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::{Application, Host, free_address_on};
use crate::support::browser::Browser;
use crate::support::{paths, wait};

/// The server in `tests/services/oauth-provider/crm.js`.
struct Crm {
    address: SocketAddr,
    _process: Child,
}

impl Crm {
    async fn start(host: &Host) -> anyhow::Result<Self> {
        let address = free_address_on(2)?;
        let mut command = Command::new("node");
        command.arg(paths::root().join("tests/services/oauth-provider/crm.js"));
        command.arg(format!("http://{address}")).arg(&host.public_url);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        let crm = Self { address, _process: process };
        wait::until("the CRM starts", async || crm.state().await, |_| true).await?;
        Ok(crm)
    }

    async fn state(&self) -> anyhow::Result<Value> {
        get(self.address, "/control/state").await?.json()
    }

    async fn control(&self, action: &str, body: Value) -> anyhow::Result<Value> {
        let response = post(self.address, &format!("/control/{action}"), &body).await?;
        ensure!(response.status.is_success(), "{action}: {response:?}");
        response.json()
    }

    /// Creates a contact in each account, reports them in one request, and returns how many events were parked.
    async fn send_batch(&self, accounts: &[&str]) -> anyhow::Result<u64> {
        let response = self.control("batch", json!(accounts)).await?;
        ensure!(response["status"] == 202, "{response}");
        let receipt: Value = serde_json::from_str(response["body"].as_str().context("no body")?)?;
        receipt["parked"].as_u64().with_context(|| receipt.to_string())
    }

    /// Waits until the contacts from the index `first` on have been changed with the tokens of exactly these users.
    async fn wait_for_changes(&self, first: usize, users: Value) -> anyhow::Result<()> {
        let changes = async || {
            let state = self.state().await?;
            let contacts = state["contacts"].as_array().context("no contacts")?.iter().skip(first);
            Ok(contacts.map(|contact| contact["changed_by"].clone()).collect::<Value>())
        };
        wait::until(&format!("changes by {users}"), changes, |changes| *changes == users).await.map(drop)
    }

    async fn subscribers(&self) -> anyhow::Result<Vec<String>> {
        let state = self.state().await?;
        let mut accounts: Vec<_> = state["subscriptions"].as_object().context("no map")?.keys().cloned().collect();
        accounts.sort();
        Ok(accounts)
    }
}

/// Everything that the example's README starts, and a browser.
struct Example {
    browser: Browser,
    application: Application,
    crm: Crm,
    host: Host,
}

impl Example {
    async fn start() -> anyhow::Result<Self> {
        needs::file("oauth", paths::root().join("tests/services/oauth-provider/node_modules"))?;
        let browser = Browser::start().await?;
        let host = Host::start(&["crm-app"]).await?;
        let (crm, application) = (Crm::start(&host).await?, Application::start(&host, "crm").await?);
        let (issuer, origin) = (format!("http://{}", crm.address), &application.origin);
        let app = format!(
            "app set crm oauth2 client_id=crm-app issuer={issuer} \
             authorize_url={issuer}/auth?prompt=consent token_url={issuer}/token revoke_url={issuer}/token/revocation \
             scopes=openid,offline_access return_urls={origin}/ check={issuer}/api/me account={{/account}}"
        );
        host.cli(&app, "first-client-secret").await?;
        host.cli(&format!("destination set crm url={issuer}/api credential=crm retry_initial_ms=50"), "").await?;
        Ok(Self { browser, application, crm, host })
    }

    /// Opens the application's page as a customer who is not signed in to the CRM.
    async fn sign_in(&self, tenant: &str) -> anyhow::Result<()> {
        self.browser.clear_cookies().await?;
        self.browser.open(&format!("{}/as/{tenant}", self.application.origin)).await
    }

    /// Clicks Connect, and goes through the CRM's pages as `user`. Returns the query with which the browser comes back.
    async fn connect(&self, tenant: &str, user: &str) -> anyhow::Result<String> {
        let browser = &self.browser;
        self.sign_in(tenant).await?;
        browser.click_button("Connect").await?;
        browser.fill("login", user).await?;
        browser.fill("password", "any").await?;
        browser.click_button("Sign-in").await?;
        browser.click_button("Continue").await?;
        browser.wait_for_text("Status: ").await?;
        Ok(browser.run("return location.search").await?.as_str().context("no query")?.to_owned())
    }

    /// Reloads the application's page until it has `text`. On a busy machine, the browser returns before the flows end.
    async fn wait_for_page(&self, text: &str) -> anyhow::Result<()> {
        let reload = async || {
            self.browser.reload().await?;
            self.browser.text().await
        };
        wait::until(text, reload, |page| page.contains(text)).await.map(drop)
    }

    async fn connect_successfully(&self, tenant: &str, user: &str) -> anyhow::Result<()> {
        let query = self.connect(tenant, user).await?;
        ensure!(query.contains("status=connected") || query.contains("status=pending"), "{query}");
        let account = user.split_once('@').context("no account")?.1;
        self.wait_for_page(&format!("Status: ready, {account}")).await
    }

    /// Returns the number of webhook events that a tenant has.
    async fn events(&self, tenant: &str) -> anyhow::Result<usize> {
        let page = self.host.get(&format!("events?tenant={tenant}&route=crm-events")).await?;
        Ok(page["items"].as_array().context("no items")?.len())
    }
}

#[test]
fn application_has_fewer_than_40_lines() -> anyhow::Result<()> {
    let source = std::fs::read_to_string(paths::root().join("guest-examples/crm-app/app.mjs"))?;
    assert!(source.lines().count() < 40);
    assert!(source.lines().all(|line| line.len() <= 120));
    Ok(())
}

/// In CI, `attacks`, `parked` and `flows::connections` take these steps without a browser.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser node oauth"]
    async fn customers_connect_share_one_url_and_disconnect() -> anyhow::Result<()> {
        let mut example = Example::start().await?;
        example.connect_successfully("one", "ada@initech").await?;
        example.connect_successfully("two", "bob@hooli").await?;
        example.browser.screenshot("application").await?;
        assert_eq!(example.crm.subscribers().await?, ["hooli", "initech"]);

        // The host dies right after it has acknowledged a batch with an event for an account that is not connected.
        assert_eq!(example.crm.send_batch(&["initech", "hooli", "globex", "initech"]).await?, 1);
        example.host.harness.kill().await?;
        example.host.harness.restart().await?;
        let Example { browser, crm, host, .. } = &example;
        crm.wait_for_changes(0, json!(["ada@initech", "bob@hooli", null, "ada@initech"])).await?;
        let parked = host.get("parked").await?["items"].take();
        assert_eq!(
            (&parked[0]["account"], &parked[0]["events"], &parked[1]),
            (&json!("globex"), &json!(1), &Value::Null)
        );

        // The check finds that this user's account belongs to another tenant.
        let refused = example.connect("three", "eve@initech").await?;
        assert!(refused.contains("error=account_taken"), "{refused}");
        example.connect_successfully("three", "cy@globex").await?;
        crm.wait_for_changes(2, json!(["cy@globex", "ada@initech"])).await?;
        assert_eq!(
            [example.events("one").await?, example.events("two").await?, example.events("three").await?],
            [2, 1, 1]
        );

        // One command rotates the secret for all tenants, for both webhooks and token requests.
        crm.control("secret", json!("second-client-secret")).await?;
        host.cli("app set crm", "second-client-secret").await?;
        crm.control("expire", Value::Null).await?;
        assert_eq!(crm.send_batch(&["globex", "hooli", "initech"]).await?, 0);
        crm.wait_for_changes(4, json!(["cy@globex", "bob@hooli", "ada@initech"])).await?;
        let counts = crm.state().await?["counts"].take();
        assert!(counts["refresh_token"] == 3 && counts["errors"] == 0, "{counts}");

        // A run waits while its tenant's grant is revoked, and continues with the grant of whoever reconnects.
        crm.control("withdraw", json!("hooli")).await?;
        assert_eq!(crm.send_batch(&["hooli", "initech"]).await?, 0);
        host.wait_for("crm", "two", Some("rejected")).await?;
        crm.wait_for_changes(7, json!([null, "ada@initech"])).await?;
        example.connect_successfully("two", "dee@hooli").await?;
        crm.wait_for_changes(7, json!(["dee@hooli", "ada@initech"])).await?;

        let revoked = crm.state().await?["counts"]["revoked"].as_u64().context("no count")?;
        example.sign_in("one").await?;
        browser.click_button("Disconnect").await?;
        host.wait_for("crm", "one", None).await?;
        example.wait_for_page("Status: not connected").await?;
        assert_eq!(crm.subscribers().await?, ["globex", "hooli"]);
        assert_eq!(crm.send_batch(&["initech"]).await?, 1);
        let counts = crm.state().await?["counts"].take();
        assert!(counts["revoked"] == revoked + 1 && counts["foreign_contacts"] == 0, "{counts}");

        // A customer who gets hold of their own link cannot have someone else open it.
        let request = json!({"origin": example.application.origin});
        let link = host.call("POST connections/crm/links?tenant=one", request).await?;
        browser.open(link["url"].as_str().context("no URL")?).await?;
        browser.wait_for_text("wrong_origin").await?;
        browser.screenshot("link-refused").await?;
        example.browser.close().await
    }
}
