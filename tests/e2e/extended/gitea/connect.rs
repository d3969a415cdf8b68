//! The example's application with Gitea as the provider: consent, a connect flow, one URL and disconnecting.

use anyhow::Context;
use forebay_testkit::needs;
use serde_json::{Value, json};

use super::{Gitea, PASSWORD, REPO, USER, call};
use crate::support::user_agent::UserAgent;
use crate::support::wait;
use crate::tenancy::apps::{Application, Host};

/// Registers the app with Gitea, and defines it in the host.
async fn register(gitea: &Gitea, host: &Host, application: &Application) -> anyhow::Result<()> {
    let redirect_uri = format!("{}/connect/gitea/callback", host.public_url);
    let client = json!({ "name": "Example", "confidential_client": true, "redirect_uris": [redirect_uri] });
    let client = gitea.create("user/applications/oauth2", client).await?;
    let (id, secret) = client["client_id"].as_str().zip(client["client_secret"].as_str()).context("no client")?;
    let (url, origin) = (format!("http://{}", gitea.address), &application.origin);
    let hook_secret = host.harness.deployment.path().join("hook-secret");
    std::fs::write(&hook_secret, "the-secret-of-all-hooks")?;
    let app = format!(
        "app set gitea oauth2 client_id={id} authorize_url={url}/login/oauth/authorize \
         token_url={url}/login/oauth/access_token scopes=write:user,write:issue return_urls={origin}/ \
         check=/api/v1/user account={{/id}} webhook_secrets=@{}",
        hook_secret.display()
    );
    host.cli(&app, secret).await?;
    host.cli(&format!("destination set gitea url={url}/api/v1 credential=gitea"), "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors"]
async fn customer_connects_through_gitea() -> anyhow::Result<()> {
    needs::program("node", "node")?;
    let gitea = Gitea::start().await?;
    let host = Host::start(&["gitea-app"]).await?;
    let application = Application::start(&host, "gitea").await?;
    register(&gitea, &host, &application).await?;
    let get = async |path: &str| call(gitea.address, "GET", path, Value::Null).await;

    let mut customer = UserAgent::coming_from(&application.origin);
    let redirect = customer.get(&format!("{}/as/acme", application.origin)).await?;
    let home = customer.follow(redirect).await?;
    let login = customer.submit(&home, "/connect", &[]).await?;
    let consent = customer.submit(&login, "/user/login", &[("user_name", USER), ("password", PASSWORD)]).await?;
    let home = customer.submit(&consent, "/login/oauth/grant", &[("granted", "true")]).await?;
    assert!(home.url.starts_with(&application.origin) && !home.url.contains("status=failed"), "{home:?}");
    let connection = host.wait_for("gitea", "acme", Some("ready")).await?;
    assert_eq!(connection["account"].as_str(), Some(get("user").await?["id"].to_string().as_str()));

    // Gitea does not ask for consent again, and the flow remembers its hook.
    let home = customer.submit(&home, "/connect", &[]).await?;
    assert!(home.url.starts_with(&application.origin) && !home.url.contains("status=failed"), "{home:?}");
    host.wait_for("gitea", "acme", Some("ready")).await?;
    let hooks = get("user/hooks").await?;
    assert_eq!(
        (&hooks[0]["config"]["url"], &hooks[1]),
        (&json!(format!("{}/in/issues", host.public_url)), &Value::Null)
    );

    gitea.create("user/repos", json!({ "name": "demo" })).await?;
    gitea.create(&format!("{REPO}/issues"), json!({ "title": "Hello" })).await?;
    let comments = wait::until("the flow comments", async || gitea.comments().await, |all| !all.is_empty()).await?;
    assert_eq!((&comments[0]["body"], &comments[0]["user"]["login"]), (&json!("acme"), &json!(USER)));

    customer.submit(&home, "/disconnect", &[]).await?;
    host.wait_for("gitea", "acme", None).await?;
    assert_eq!(get("user/hooks").await?, json!([]));
    Ok(())
}
