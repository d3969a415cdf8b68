//! The client actions that only a soak uses: awaiting a flow's response to a webhook, and taking a customer through
//! connecting an account to an app, receiving its events and leaving.

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::deployment::{GITHUB_SECRET, TENANT};
use http::header::{COOKIE, HOST, LOCATION, REFERER, SET_COOKIE};
use http::{Method, Request, Uri};
use serde_json::{Value, json};

use crate::client::api;
use crate::history::{Entry, Feature, Operation};
use crate::workload::Stream;
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, within};

const RETURN_URL: &str = "https://app.example/connected";
/// Number of an account's events that arrive before it has connected. As many follow afterwards.
const PARKED_EVENTS: u64 = 2;

impl Stream<'_> {
    /// Posts a webhook whose flow responds with the operation's ID.
    pub(crate) async fn await_answer(&mut self, operation: Operation) -> anyhow::Result<()> {
        let id = operation.id.clone();
        let answer = self.submit_webhook(&format!("/in/{TENANT}/ts-answers"), operation, 200).await?;
        ensure!(answer == json!(id), "{id} was answered with {answer}");
        self.driver.history.record(Entry::Acknowledged(id));
        Ok(())
    }

    /// Defines the app `crm`, and connects the main tenant to it.
    pub(super) async fn create_app(&mut self) -> anyhow::Result<()> {
        let provider = self.driver.receiver.address();
        let app = json!({
            "type": "oauth2", "client_id": "soak", "client_secret": GITHUB_SECRET, "return_urls": [RETURN_URL],
            "authorize_url": "https://crm.example/authorize", "account": "{/account}",
            "token_url": format!("http://{provider}/token"), "revoke_url": format!("http://{provider}/revoke"),
        });
        self.client.call(api(Method::PUT, "credentials/crm?shared=true", &app)?, &[200, 201]).await?;
        self.connect(TENANT).await
    }

    /// Takes a customer through its whole life. The tenant, its account and their stream are all called `name`.
    pub(crate) async fn cycle_account(&mut self, name: &str) -> anyhow::Result<()> {
        for seq in 0..2 * PARKED_EVENTS {
            if seq == PARKED_EVENTS {
                let tenant = json!({"packs": ["ts-ledger"]});
                self.client.call(api(Method::PATCH, &format!("tenants/{name}"), &tenant)?, &[200]).await?;
                self.connect(name).await?;
            }
            let operation = Operation::new(Feature::App, name, seq);
            let id = operation.id.clone();
            self.submit_webhook("/in/ts-accounts", operation, 202).await?;
            self.driver.history.record(Entry::Acknowledged(id));
            self.pause().await;
        }
        self.driver.wait_for_stream(name).await?;
        self.client.call(api(Method::DELETE, &format!("connections/crm?tenant={name}"), &json!({}))?, &[200]).await?;
        self.wait_for_connection(name, Value::Null).await?;
        self.erase_tenant(name).await
    }

    /// Follows a link as a browser would, and consents for the account that has the tenant's name.
    async fn connect(&mut self, tenant: &str) -> anyhow::Result<()> {
        let (path, body) = (format!("connections/crm/links?tenant={tenant}"), json!({"return_url": RETURN_URL}));
        let link = self.client.call(api(Method::POST, &path, &body)?, &[200, 201]).await?.response.json()?;
        let link: Uri = link["url"].as_str().with_context(|| format!("no URL in {link}"))?.parse()?;
        let get = |path: &str| Request::get(path).header(HOST, "localhost");
        let opening = get(link.path()).header(REFERER, RETURN_URL);
        let opened = self.client.call(opening.body(Default::default())?, &[302, 303]).await?.response;
        let header = |name| opened.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let state = header(LOCATION).split(['?', '&']).find(|pair| pair.starts_with("state="));
        let state = state.with_context(|| format!("no state in {opened:?}"))?;
        let cookie = header(SET_COOKIE).split(';').next().unwrap_or_default();
        let callback = get(&format!("/connect/crm/callback?code={tenant}&{state}")).header(COOKIE, cookie);
        let returned = self.client.call(callback.body(Default::default())?, &[302, 303]).await?.response;
        let location = returned.headers.get(LOCATION).context("no location")?.to_str()?;
        ensure!(!location.contains("status=failed"), "connecting {tenant} ended at {location}");
        self.wait_for_connection(tenant, json!("ready")).await
    }

    /// Waits until a tenant's connection is in `state`, which is null once it is gone.
    async fn wait_for_connection(&mut self, tenant: &str, state: Value) -> anyhow::Result<()> {
        let mut shown = Value::Null;
        let reached = within(RECOVERY_TIMEOUT, async {
            loop {
                let request = api(Method::GET, &format!("connections/crm?tenant={tenant}"), &json!({}))?;
                shown = self.client.call(request, &[200, 404]).await?.response.json()?;
                if shown["status"] == state {
                    return Ok(());
                }
                env::sleep(2 * POLL_INTERVAL).await;
            }
        });
        reached.await.flatten().with_context(|| format!("the connection of {tenant} is not {state}: {shown}"))
    }
}
