//! The `issue-sync` example, which copies Gitea's issues to PostgreSQL, must survive a new column, a rollback, a new
//! key and another account. Each change comes in the middle of a *round*, which is one pass over all issues.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::support::harness::edit_config;
use crate::support::programs;

/// Only the rounds of the first account have this in their requests.
const OLD_LISTING: &str = "owner=tester";

/// Stands between the host and Gitea, and records the requests.
#[derive(Default)]
struct Tap {
    requests: Mutex<Vec<String>>,
    /// Whether to answer the first account's listings with 503, so that the host repeats them.
    refuses_old_listings: AtomicBool,
}

impl Tap {
    async fn start(target: SocketAddr) -> anyhow::Result<(Arc<Self>, SocketAddr)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let tap = Arc::<Self>::default();
        let shared = Arc::clone(&tap);
        env::spawn("tap", async move {
            while let Ok((client, _)) = listener.accept().await {
                env::spawn("tap connection", Arc::clone(&shared).forward(client, target));
            }
        });
        Ok((tap, address))
    }

    /// The host writes the head of a request at once, so one read has all of it.
    async fn forward(self: Arc<Self>, mut client: TcpStream, target: SocketAddr) -> std::io::Result<()> {
        let mut server = TcpStream::connect(target).await?;
        let mut request = vec![0; 1 << 16];
        let mut response = vec![0; 1 << 16];
        loop {
            tokio::select! {
                length = client.read(&mut request) => {
                    let bytes = &request[..length?];
                    if bytes.is_empty() {
                        return Ok(());
                    }
                    let text = String::from_utf8_lossy(bytes).into_owned();
                    let is_refused = text.contains(OLD_LISTING) && self.refuses_old_listings.load(Ordering::Relaxed);
                    self.requests.lock().push(text);
                    if is_refused {
                        client.write_all(b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n").await?;
                    } else {
                        server.write_all(bytes).await?;
                    }
                }
                length = server.read(&mut response) => match length? {
                    0 => return Ok(()),
                    length => client.write_all(&response[..length]).await?,
                },
            }
        }
    }

    fn count(&self, texts: &[&str]) -> usize {
        self.requests.lock().iter().filter(|request| texts.iter().all(|text| request.contains(text))).count()
    }
}

/// Builds the example with a further column, which both its flow and its statement gain.
fn build_with_heading(dir: &std::path::Path) -> anyhow::Result<Vec<u8>> {
    let example = paths::root().join("guest-examples/issue-sync");
    fs::create_dir(dir.join("src"))?;
    for entry in fs::read_dir(example.join("src"))? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().contains(".test.") {
            fs::copy(entry.path(), dir.join("src").join(entry.file_name()))?;
        }
    }
    fs::copy(example.join("pack.toml"), dir.join("pack.toml"))?;
    for (file, from, to) in [
        ("src/pack.ts", "=> ({ id, title,", "=> ({ heading: title.toUpperCase(), id, title,"),
        ("pack.toml", "issue (tenant,", "issue (heading, tenant,"),
        ("pack.toml", "VALUES (:tenant,", "VALUES (:heading, :tenant,"),
        ("pack.toml", "SET title", "SET heading = excluded.heading, title"),
        ("pack.toml", "kind = \"typescript\"", "kind = 'typescript'\ncheck_types = false"),
    ] {
        let text = fs::read_to_string(dir.join(file))?;
        ensure!(text.contains(from), "{file} has no `{from}`");
        fs::write(dir.join(file), text.replace(from, to))?;
    }
    let output = programs::forebay(dir, &["pack", "build", ".", "--output", "next.fpk"]).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(fs::read(dir.join("next.fpk"))?)
}

impl Setup {
    pub(super) async fn forebay(&self, arguments: &str) -> anyhow::Result<String> {
        let mut command = Command::new(paths::binary());
        command.args(arguments.split(' ')).env("FOREBAY_ADMIN_URL", format!("http://{}", self.harness.admin().address));
        programs::run(&mut command).await
    }

    pub(super) async fn create_issues(&self, user: &str, titles: &[&str]) -> anyhow::Result<()> {
        call_as(user, self.gitea.address, "POST", "user/repos", json!({"name": "demo"})).await?;
        for title in titles {
            call_as(user, self.gitea.address, "POST", &format!("repos/{user}/demo/issues"), json!({"title": title}))
                .await?;
        }
        Ok(())
    }

    /// Connects the tenant with a new token of `user`, and returns that.
    async fn connect(&self, user: &str, name: &str) -> anyhow::Result<String> {
        let request = json!({"name": name, "scopes": ["write:user", "read:issue"]});
        let token = call_as(user, self.gitea.address, "POST", &format!("users/{user}/tokens"), request).await?;
        let token = token["sha1"].as_str().context("no token")?.to_owned();
        let path = "/api/v1/connections/gitea?tenant=acme";
        let connection = json!({"fields": {"token": token}});
        let response = Connection::open(self.harness.admin().address).await?.call("PUT", path, &connection).await?;
        ensure!(response.status.is_success(), "{response:?}");
        let status = async || self.harness.admin().get(path).await;
        wait::until("the key is kept", status, |status| status["status"] == "ready").await?;
        Ok(token)
    }

    async fn start_round(&self) -> anyhow::Result<()> {
        self.forebay("run start issue-sync sync --tenant acme").await.map(drop)
    }

    /// Makes a `change` while a round waits to save a page, and lets that round end.
    async fn during_a_round(&self, change: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        self.forebay("lane set app paused").await?;
        self.start_round().await?;
        let stats = async || self.harness.admin().stats().await;
        wait::until("a call waits", stats, |stats| stats["requests"]["scheduled"] == 1).await?;
        change.await?;
        self.forebay("lane set app open").await?;
        self.harness.settle_all().await
    }

    /// Returns the failure of each run that has one.
    pub(super) async fn failures(&self) -> anyhow::Result<Vec<String>> {
        let admin = self.harness.admin();
        let mut failures = Vec::new();
        for event in admin.events().await? {
            let event = admin.event(event["id"].as_str().context("no ID")?).await?;
            for run in event["runs"].as_array().context("no runs")? {
                failures.extend(run["failure"].is_object().then(|| run["failure"].to_string()));
            }
        }
        Ok(failures)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors postgres"]
async fn sync_survives_a_new_column_a_rollback_a_new_key_and_another_account() -> anyhow::Result<()> {
    let sources = TempDir::new()?;
    let with_heading = build_with_heading(sources.path())?;
    let mut setup = Setup::start().await?;
    let (tap, address) = Tap::start(setup.gitea.address).await?;
    edit_config(&setup.harness, |text| {
        text.replace(&format!("{}/api/v1\"", setup.gitea.address), &format!("{address}/api/v1\"\nretry_max_ms = 1000"))
    })?;
    setup.harness.kill().await?;
    setup.harness.restart().await?;
    let Setup { harness, database: url, .. } = &setup;
    let headings = || database::query(url.as_str(), "SELECT heading FROM issue WHERE heading IS NOT NULL ORDER BY id");
    setup.create_issues(USER, &["first", "second"]).await?;
    setup.create_issues(OTHER_USER, &["theirs"]).await?;
    for words in ["credential set app-db", "app set gitea", "tenant create"] {
        setup.follow(words, "").await?;
    }
    // The hourly tick could add a round at any time.
    setup.forebay("pack schedule issue-sync sync --tenant acme --pause").await?;
    setup.connect(USER, "first").await?;
    setup.await_titles(&["first", "second"]).await?;
    harness.settle_all().await?;

    let add_column = async {
        let early = harness.admin().install(&with_heading, "activate=true").await?.json()?;
        assert_eq!(early["error"]["code"], "pack_rejected", "{early}");
        database::execute(url.as_str(), "ALTER TABLE issue ADD heading text")?;
        harness.admin().deploy(&with_heading).await.map(drop)
    };
    setup.during_a_round(add_column).await?;
    assert!(headings()?.is_empty(), "the call that was waiting has kept its statement");

    setup.during_a_round(async { setup.forebay("pack activate issue-sync@previous").await.map(drop) }).await?;
    assert_eq!(headings()?, ["FIRST", "SECOND"]);
    database::execute(url.as_str(), "ALTER TABLE issue DROP heading")?;

    let replace_key = async {
        setup.connect(USER, "second").await?;
        setup.call("DELETE", &format!("users/{USER}/tokens/first"), Value::Null).await.map(drop)
    };
    setup.during_a_round(replace_key).await?;
    assert_eq!(setup.failures().await?, [""; 0]);

    tap.refuses_old_listings.store(true, Ordering::Relaxed);
    let listings = tap.count(&[OLD_LISTING]);
    setup.start_round().await?;
    wait::until("a listing is refused", async || Ok(tap.count(&[OLD_LISTING])), |count| *count > listings).await?;
    setup.follow("connection delete", "").await?;
    let token = setup.connect(OTHER_USER, "third").await?;
    setup.await_titles(&["first", "second", "theirs"]).await?;
    harness.settle_all().await?;

    let failures = setup.failures().await?;
    assert!(matches!(&failures[..], [failure] if failure.contains("account_changed")), "{failures:#?}");
    assert!(tap.count(&[&token, "owner=other"]) > 0);
    assert_eq!(tap.count(&[&token, OLD_LISTING]), 0);
    // The new account's rounds do not take the old one's rows for deleted.
    setup.start_round().await?;
    harness.settle_all().await?;
    setup.await_titles(&["first", "second", "theirs"]).await?;
    setup.forebay("run start issue-sync clear --tenant acme --connection gitea.1").await?;
    setup.await_titles(&["theirs"]).await
}
