//! One tenant syncs two of Gitea's accounts on two hosts that are killed, while one of the accounts is revoked,
//! renewed, replaced and removed.
//!
//! The connection `home` must get each new issue meanwhile. The connection `work` is the one that changes.

use forebay_testkit::receiver::{Receiver, Reply};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;

use super::*;
use crate::support::user_agent::UserAgent;

/// How a customer connects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grant {
    Key,
    OAuth2,
}

struct Story {
    setup: Setup,
    peer: Harness,
    grant: Grant,
    /// The API of the app `chat`, and the page to which a customer returns.
    chat: Receiver,
    /// The rows that the table must have, each as `CONNECTION TITLE`.
    rows: BTreeSet<String>,
    /// The number of keys and issues that have been created, which makes their names differ.
    created: usize,
}

impl Story {
    /// `tokens` receives the `authorization` of each message to `chat`.
    async fn start(grant: Grant, tokens: Arc<Mutex<Vec<String>>>) -> anyhow::Result<Self> {
        let chat = Receiver::start(move |request| {
            let token = request.headers.get("authorization").filter(|_| request.path == "/api/message");
            tokens.lock().extend(token.and_then(|token| token.to_str().ok()).map(str::to_owned));
            Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: r#"{"id":1}"#.into() }
        })
        .await?;
        let mut setup = Setup::prepare(&destination("api", chat.address, "credential = 'chat'")).await?;
        add_pack(&mut setup.harness, "scripted", |text| text.replace(r#""sink"]"#, r#""gitea"]"#))?;
        let first = &mut setup.harness.deployment.host;
        first.env.extend([
            ("FOREBAY_DATABASE_URL", Backend::Postgres.create_database()),
            ("FOREBAY_STORE_SHARDS", "4".to_owned()),
            ("FOREBAY_INTAKE_PUBLIC_URL", format!("http://{}", first.intake)),
        ]);
        let mut peer = Harness::prepare(&[], "").await?;
        let second = &mut peer.deployment.host;
        second.config.clone_from(&first.config);
        second.packs.clone_from(&first.packs);
        second.env.clone_from(&first.env);
        setup.harness.restart().await?;
        peer.restart().await?;
        let story = Self { setup, peer, grant, chat, rows: BTreeSet::new(), created: 0 };
        story.define_apps().await?;
        Ok(story)
    }

    async fn api(&self, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
        let mut admin = Connection::open(self.setup.harness.admin().address).await?;
        let response = admin.call(method, &format!("/api/v1/{path}"), &body).await?;
        ensure!(response.status.is_success(), "{method} {path}: {response:?}");
        response.json()
    }

    fn return_url(&self) -> String {
        format!("http://{}/", self.chat.address)
    }

    async fn define_apps(&self) -> anyhow::Result<()> {
        let Setup { gitea, harness, .. } = &self.setup;
        for words in ["credential set app-db", "tenant create"] {
            self.setup.follow(words, "").await?;
        }
        let chat = json!({
            "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
            "check": format!("http://{}/me", self.chat.address), "account": "{/id}",
        });
        self.api("PUT", "credentials/chat?shared=true", chat).await?;
        self.api("PUT", "connections/chat?tenant=acme", json!({"fields": {"key": "the-key-of-chat"}})).await?;
        if self.grant == Grant::Key {
            return self.setup.follow("app set gitea", "").await.map(drop);
        }
        let redirect_uri = format!("http://{}/connect/gitea/callback", harness.deployment.host.intake);
        let client = json!({"name": "Sync", "confidential_client": true, "redirect_uris": [redirect_uri]});
        let client = gitea.create("user/applications/oauth2", client).await?;
        let url = format!("http://{}", gitea.address);
        let app = json!({
            "type": "oauth2", "client_id": client["client_id"], "client_secret": client["client_secret"],
            "authorize_url": format!("{url}/login/oauth/authorize"),
            "token_url": format!("{url}/login/oauth/access_token"),
            "scopes": ["write:user", "read:issue"], "return_urls": [self.return_url()],
            "check": format!("{url}/api/v1/user"), "account": "{/id}",
        });
        self.api("PUT", "credentials/gitea?shared=true", app).await.map(drop)
    }

    /// Connects the account of `user` under `name`, and returns the connection's ID.
    async fn connect(&mut self, user: &str, name: &str) -> anyhow::Result<Value> {
        let query = format!("?tenant=acme&connection={name}");
        if self.grant == Grant::Key {
            self.created += 1;
            let request = json!({"name": format!("key-{}", self.created), "scopes": ["write:user", "read:issue"]});
            let key = call_as(user, self.setup.gitea.address, "POST", &format!("users/{user}/tokens"), request).await?;
            self.api("PUT", &format!("connections/gitea{query}"), json!({"fields": {"token": key["sha1"]}})).await?;
        } else {
            let request = json!({"return_url": self.return_url(), "origin": "*"});
            let link = self.api("POST", &format!("connections/gitea/links{query}"), request).await?;
            let mut customer = UserAgent::default();
            let opened = customer.get(link["url"].as_str().context("no URL")?).await?;
            let login = customer.follow(opened).await?;
            let consent =
                customer.submit(&login, "/user/login", &[("user_name", user), ("password", PASSWORD)]).await?;
            let returned = customer.submit(&consent, "/login/oauth/grant", &[("granted", "true")]).await?;
            ensure!(returned.url.starts_with(&self.return_url()) && !returned.url.contains("failed"), "{returned:?}");
        }
        Ok(self.await_status(name, "ready").await?["id"].take())
    }

    /// Ends all grants of `user`. Gitea has no API that revokes one of OAuth2.
    fn revoke(&self, user: &str) -> anyhow::Result<()> {
        let store = format!("sqlite://{}", self.setup.gitea.dir.path().join("data/gitea.db").display());
        let id = format!("(SELECT id FROM user WHERE name = '{user}')");
        database::execute(&store, &format!("DELETE FROM oauth2_grant WHERE user_id = {id}"))?;
        database::execute(&store, &format!("DELETE FROM access_token WHERE uid = {id}"))
    }

    async fn await_status(&self, name: &str, status: &str) -> anyhow::Result<Value> {
        let path = format!("/api/v1/connections/gitea?tenant=acme&connection={name}");
        let show = async || self.setup.harness.admin().get(&path).await;
        wait::until(&format!("`{name}` is {status}"), show, |connection| connection["status"] == status).await
    }

    async fn await_rows(&self) -> anyhow::Result<()> {
        let sql = "SELECT connection || ' ' || title FROM issue";
        let rows = async || Ok(BTreeSet::from_iter(database::query(self.setup.database.as_str(), sql)?));
        wait::until(&format!("the table has {:?}", self.rows), rows, |rows| *rows == self.rows).await.map(drop)
    }

    /// Opens an issue as `user`, whose row must then appear under the connection `id`.
    async fn open_issue(&mut self, user: &str, id: &str) -> anyhow::Result<()> {
        self.created += 1;
        let title = format!("{user}-{}", self.created);
        self.rows.insert(format!("{id} {title}"));
        let path = format!("repos/{user}/demo/issues");
        call_as(user, self.setup.gitea.address, "POST", &path, json!({"title": title})).await?;
        self.await_rows().await
    }

    /// Starts a flow for a connection, and returns the path of its run.
    async fn start_flow(&self, pack: &str, flow: &str, connection: &str, input: Value) -> anyhow::Result<String> {
        let request =
            json!({"pack": pack, "flow": flow, "connection": connection, "source_key": "sync", "input": input});
        let run = self.api("POST", "runs?tenant=acme", request).await?;
        Ok(format!("/api/v1/runs/{}", run["id"].as_str().context("no ID")?))
    }

    async fn start_round(&self, connection: &str) -> anyhow::Result<String> {
        self.start_flow("issue-sync", "round", connection, json!({})).await
    }

    /// Waits until a run has succeeded, and returns its result.
    async fn result(&self, run: &str) -> anyhow::Result<Value> {
        let show = async || self.setup.harness.admin().get(run).await;
        let mut run =
            wait::until("the run ends", show, |run| run["status"] == "succeeded" || run["status"] == "failed").await?;
        ensure!(run["status"] == "succeeded", "{run}");
        Ok(run["result"].take())
    }

    /// Checks that a webhook and a round of `home` still get through, although a host is killed during that round.
    async fn home_goes_on(&mut self) -> anyhow::Result<()> {
        self.open_issue(OTHER_USER, "gitea.2").await?;
        let round = self.start_round("home").await?;
        let host = if self.created.is_multiple_of(2) { &mut self.peer } else { &mut self.setup.harness };
        host.kill().await?;
        host.restart().await?;
        let report = self.result(&round).await?;
        let own = self.rows.iter().filter(|row| row.starts_with("gitea.2")).count();
        ensure!(report["saved"] == own && report["deleted"] == 0, "{report}");
        self.await_rows().await
    }

    /// Returns what follows the route in the URL of each hook of `user`.
    async fn hooks(&self, user: &str) -> anyhow::Result<Vec<String>> {
        let hooks = call_as(user, self.setup.gitea.address, "GET", "user/hooks", Value::Null).await?;
        let urls = hooks.as_array().into_iter().flatten().filter_map(|hook| hook["config"]["url"].as_str());
        Ok(urls.filter_map(|url| Some(url.split_once("/issues")?.1.to_owned())).collect())
    }
}

async fn accounts_stay_apart(grant: Grant) -> anyhow::Result<()> {
    let chat_tokens = Arc::<Mutex<Vec<String>>>::default();
    let mut story = Story::start(grant, Arc::clone(&chat_tokens)).await?;
    for user in [USER, OTHER_USER, THIRD_USER] {
        story.setup.create_issues(user, &[user]).await?;
    }
    assert_eq!([story.connect(USER, "work").await?, story.connect(OTHER_USER, "home").await?], ["gitea.1", "gitea.2"]);
    story.rows.extend([format!("gitea.1 {USER}"), format!("gitea.2 {OTHER_USER}")]);
    story.await_rows().await?;
    story.open_issue(USER, "gitea.1").await?;

    let calls =
        [json!({"to": "gitea", "path": "/user"}), json!({"path": "/message"})].map(|call| json!({"call": call}));
    let flow =
        story.start_flow("scripted", "child", "home", json!({"ops": [calls[0], calls[1], "return_results"]})).await?;
    let results = story.result(&flow).await?;
    assert!(results[0].as_str().is_some_and(|user| user.contains(r#""login":"other""#)), "{results}");
    assert_eq!(*chat_tokens.lock(), ["Bearer the-key-of-chat"]);

    story.revoke(USER)?;
    let waiting = story.start_round("work").await?;
    story.await_status("work", "rejected").await?;
    story.home_goes_on().await?;

    assert_eq!(story.connect(USER, "work").await?, "gitea.1");
    assert_eq!(story.result(&waiting).await?["saved"], 2);
    story.open_issue(USER, "gitea.1").await?;
    story.home_goes_on().await?;

    story.setup.forebay("connection delete gitea --tenant acme --connection work").await?;
    assert_eq!(story.connect(THIRD_USER, "work").await?, "gitea.3");
    story.rows.insert(format!("gitea.3 {THIRD_USER}"));
    story.home_goes_on().await?;

    let clear = story.start_flow("issue-sync", "clear", "gitea.1", Value::Null).await?;
    story.result(&clear).await?;
    story.rows.retain(|row| !row.starts_with("gitea.1"));
    story.setup.forebay("connection delete gitea --tenant acme --connection gitea.1 --erase").await?;
    story.open_issue(THIRD_USER, "gitea.3").await?;
    story.home_goes_on().await?;

    let hooks = [story.hooks(USER).await?, story.hooks(OTHER_USER).await?, story.hooks(THIRD_USER).await?];
    assert_eq!(hooks.map(|hooks| hooks.join(" ")), ["", "/gitea.2", "/gitea.3"]);
    assert_eq!(story.setup.failures().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors postgres"]
async fn accounts_with_keys_stay_apart() -> anyhow::Result<()> {
    accounts_stay_apart(Grant::Key).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors postgres"]
async fn accounts_with_oauth2_stay_apart() -> anyhow::Result<()> {
    accounts_stay_apart(Grant::OAuth2).await
}
