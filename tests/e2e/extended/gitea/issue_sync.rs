//! `guest-examples/issue-sync` from end to end, with the commands of its guide: Chromium, Gitea and PostgreSQL.

mod accounts;
mod changes;

use forebay_testkit::database::{self, Backend};

use super::*;
use crate::support::browser::Browser;

const GUIDE: &str = "docs/recipes/sync-into-your-database.md";

struct Setup {
    gitea: Gitea,
    harness: Harness,
    database: url::Url,
}

impl Setup {
    async fn start() -> anyhow::Result<Self> {
        let mut setup = Self::prepare("").await?;
        setup.harness.deployment.host.env.push(("FOREBAY_LOG_LEVEL", "info,forebay=trace".to_owned()));
        setup.harness.restart().await?;
        Ok(setup)
    }

    /// Prepares a host with the example's configuration and further `settings`.
    async fn prepare(settings: &str) -> anyhow::Result<Self> {
        let (gitea, example) = (Gitea::start().await?, paths::root().join("guest-examples/issue-sync"));
        let database: url::Url = Backend::Postgres.create_database().parse()?;
        database::execute(database.as_str(), &fs::read_to_string(example.join("schema.sql"))?)?;
        let config = fs::read_to_string(example.join("forebay.toml"))?
            .replace("https://gitea.example", &format!("http://{}", gitea.address))
            .replace("db.example/app", &database[url::Position::BeforeHost..url::Position::AfterPath]);
        let harness = Harness::prepare(&["issue-sync"], &(config + settings)).await?;
        Ok(Self { gitea, harness, database })
    }

    /// Runs the guide's command that contains `words`, with further `options`.
    async fn follow(&self, words: &str, options: &str) -> anyhow::Result<String> {
        let guide = fs::read_to_string(paths::root().join(GUIDE))?.replace("\\\n", "");
        let line = guide.lines().find(|line| line.contains(&format!("forebay {words}"))).context("not in the guide")?;
        let line = line.split(" #").next().unwrap_or_default();
        let line = line
            .replace("https://gitea.example", &format!("http://{}", self.gitea.address))
            .replace("=forebay", &format!("={}", self.database.username()))
            .replace("forebay credential", "\"$0\" credential");
        let line = line.strip_prefix("forebay").map_or(line.clone(), |rest| format!("\"$0\"{rest}"));
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{line} {options}")]).arg(paths::binary());
        command.env("FOREBAY_ADMIN_URL", format!("http://{}", self.harness.admin().address));
        command.env("DB_PASSWORD", self.database.password().unwrap_or_default());
        let output = command.current_dir(paths::root().join("guest-examples/issue-sync")).output().await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    async fn await_titles(&self, expected: &[&str]) -> anyhow::Result<()> {
        let titles = async || {
            database::query(self.database.as_str(), "SELECT title FROM issue WHERE tenant = 'acme' ORDER BY id")
        };
        wait::until("the table follows", titles, |titles| titles == expected).await.map(drop)
    }

    async fn call(&self, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
        call(self.gitea.address, method, path, body).await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors browser postgres"]
async fn pasted_token_leads_to_rows() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    let Setup { gitea, harness, .. } = &setup;
    gitea.create("user/repos", json!({"name": "demo"})).await?;
    let issues = format!("{REPO}/issues");
    for title in ["first", "it's 😀"] {
        gitea.create(&issues, json!({"title": title})).await?;
    }
    let token = gitea
        .create(&format!("users/{USER}/tokens"), json!({"name": "sync", "scopes": ["write:user", "read:issue"]}))
        .await?;
    let token = token["sha1"].as_str().context("no token")?;
    for words in ["credential set app-db", "app set gitea", "tenant create"] {
        setup.follow(words, "").await?;
    }

    let browser = Browser::start().await?;
    browser.open(setup.follow("connection link", "--no-wait").await?.trim()).await?;
    browser.fill("token", "a-wrong-token").await?;
    browser.click_button("Connect").await?;
    browser.wait_for_text("did not accept").await?;
    browser.screenshot("form").await?;
    browser.fill("token", token).await?;
    browser.click_button("Connect").await?;
    browser.wait_for_text("You can close this page").await?;
    setup.await_titles(&["first", "it's 😀"]).await?;
    harness.settle_all().await?;
    gitea.create(&issues, json!({"title": "by webhook"})).await?;
    setup.await_titles(&["first", "it's 😀", "by webhook"]).await?;

    // Only a round can find a deletion whose webhook is not sent.
    let hook = format!("user/hooks/{}", setup.call("GET", "user/hooks", Value::Null).await?[0]["id"]);
    setup.call("PATCH", &hook, json!({"active": false})).await?;
    setup.call("DELETE", &format!("{issues}/1"), Value::Null).await?;
    setup.follow("pack schedule", "--pause").await?;
    let console = format!("http://{}/console/#", harness.admin().address);
    browser.open(&format!("{console}/tenants/acme")).await?;
    browser.wait_for_text("every 600 s").await?;
    browser.screenshot("schedules").await?;
    browser.click_button("Run now…").await?;
    browser.click_dialog_button("Run now").await?;
    setup.await_titles(&["it's 😀", "by webhook"]).await?;
    for (name, path, text) in [
        ("changes", "changes?tenant=acme&pack=issue-sync", "issue/3"),
        ("database", "destinations/app", "Exactly once"),
    ] {
        browser.open(&format!("{console}/{path}")).await?;
        browser.reload().await?;
        browser.wait_for_text(text).await?;
        browser.screenshot(name).await?;
    }

    let gitea_database = format!("sqlite://{}", gitea.dir.path().join("data/gitea.db").display());
    let secret = database::query(&gitea_database, "SELECT secret FROM webhook")?.remove(0);
    assert_eq!(secret.len(), 48);
    setup.follow("connection delete", "").await?;
    assert_eq!(setup.call("GET", "user/hooks", Value::Null).await?, json!([]));
    let mut written = std::fs::read_to_string(&harness.deployment.host.log)?;
    for event in harness.admin().events().await? {
        let event = harness.admin().event(event["id"].as_str().context("no ID")?).await?;
        let run = format!("/api/v1/executions/{}?journal=true", event["runs"][0]["id"].as_str().context("no run")?);
        written += &json!([event, harness.admin().get(&run).await?]).to_string();
    }
    assert!(written.contains("FOREBAY_ROUTE_SECRET") && !written.contains(token) && !written.contains(&secret));
    browser.close().await
}
