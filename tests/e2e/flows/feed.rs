//! The records that flows store: the feed from which an application reads their changes, and bulk reads and deletions.
//! A *sweep* deletes the records that a round of a sync has not written.

use std::cell::Cell;
use std::collections::BTreeMap;

use forebay_testkit::local_servers;

use super::*;
use crate::support::admin::AdminClient;

/// An application that keeps a copy of the records.
#[derive(Default)]
struct Reader {
    cursor: String,
    copy: BTreeMap<String, Value>,
}

fn owner() -> String {
    format!("tenant={TENANT}&pack=scripted")
}

fn fill(prefix: &str, count: usize, value: usize) -> Value {
    json!({"fill": {"prefix": prefix, "count": count, "value": value}})
}

impl Reader {
    /// A page is smaller than what one commit of [`follow_three_hosts`] writes.
    fn path(&self) -> String {
        format!("records/changes?{}&limit=140{}", owner(), self.cursor)
    }

    /// Reads to the end of the feed, and returns each change as `KIND KEY`.
    async fn catch_up(&mut self, admin: &AdminClient) -> anyhow::Result<Vec<String>> {
        let mut changes = Vec::new();
        loop {
            let page = admin.get(&format!("/api/v1/{}", self.path())).await?;
            for item in page["items"].as_array().context("no items")? {
                let (key, change) = (item["key"].as_str().unwrap(), item["change"].as_str().unwrap());
                match change {
                    "deleted" => drop(self.copy.remove(key)),
                    _ => {
                        assert!(self.copy.insert(key.to_owned(), item["value"].clone()).is_some() || change == "added")
                    }
                }
                changes.push(format!("{change} {key}"));
            }
            self.cursor = format!("&cursor={}", page["cursor"].as_str().unwrap());
            if page["has_more"] == false {
                return Ok(changes);
            }
        }
    }

    async fn assert_equal(&mut self, admin: &AdminClient) -> anyhow::Result<()> {
        self.catch_up(admin).await?;
        let listed = admin.list_all("/api/v1/records", &format!("&{}", owner())).await?;
        let stored = listed.iter().map(|record| (record["key"].as_str().unwrap(), &record["value"]));
        assert!(stored.eq(self.copy.iter().map(|(key, value)| (key.as_str(), value))), "the copy differs");
        Ok(())
    }
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn feed_has_each_change_and_a_sweep_spares_what_was_written() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    env.start_hosts().await?;
    let (admin, mut reader) = (&env.harness.admin(), Reader::default());
    assert_eq!(reader.catch_up(admin).await?, [""; 0]);
    env.run("k", json!([fill("a/", 3, 1), fill("a/x", 1, 1), fill("b/", 1, 1)])).await?;
    assert_eq!(reader.catch_up(admin).await?.len(), 5);

    let failing = json!([{"round": {"prefix": "a/", "ops": [{"reject_unless": "never"}]}}]);
    assert_eq!(env.finished(&env.send("k", failing).await?, 0).await?["status"], "failed");
    assert_eq!(reader.catch_up(admin).await?, [""; 0]);

    let latch = env.hold("/api/page");
    let ops = json!([fill("a/", 2, 1), fill("a/", 1, 2), call("/page")]);
    let round = env.send("k", json!([{"round": {"prefix": "a/", "ops": ops}}])).await?;
    env.await_requests("/api/page", 1).await?;
    env.run("webhook", json!([fill("a/x", 2, 1)])).await?;
    latch.open();
    assert_eq!(env.results(&round).await?[1], "deleted 1");
    assert_eq!(reader.catch_up(admin).await?, ["changed a/0000", "added a/x0001", "deleted a/0002"]);

    let lagging = reader.path();
    assert_eq!(env.run("k", json!([fill("a/", 3, 2), {"delete_prefix": "a/x"}])).await?, ["deleted 2"]);
    let delete = format!("record delete scripted --tenant {TENANT} --prefix b/");
    assert_eq!(env.forebay(&delete).await?, "deleted 1\n");
    reader.assert_equal(admin).await?;
    env.forebay(&format!("{delete} --deleted")).await?;
    assert_eq!(env.try_api("GET", &lagging, Value::Null).await?.status, 410);
    reader.assert_equal(admin).await?;
    Reader::default().assert_equal(admin).await?;
    assert!(env.forebay(&format!("record changes scripted --tenant {TENANT}")).await?.contains("a/0002"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_makes_no_mass_deletion_without_a_confirmation() -> anyhow::Result<()> {
    let env = TestEnv::start("").await?;
    let (admin, mut reader) = (&env.harness.admin(), Reader::default());
    env.run("k", json!([fill("a/", 20, 1), fill("b/", 30, 1)])).await?;
    reader.catch_up(admin).await?;
    for kept in [0, 10] {
        let round = json!([{"round": {"prefix": "a/", "ops": [fill("a/", kept, 1)]}}]);
        assert_eq!(env.run("k", round).await?, ["error refused"]);
        assert_eq!(reader.catch_up(admin).await?, [""; 0]);
    }
    let round = json!([{"round": {"prefix": "a/", "ops": [fill("a/", 11, 1)]}}]);
    assert_eq!(env.run("k", round).await?, ["deleted 9"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_keeps_its_round_and_a_restore_ends_cursors() -> anyhow::Result<()> {
    let mut env = TestEnv::start("[settings]\nvalue = ''").await?;
    let (admin, mut reader) = (&env.harness.admin(), Reader::default());
    let ops = json!([fill("a/", 2, 1), {"reject_unless": "fixed"}]);
    let event = env.send("k", json!([fill("a/", 3, 1), {"round": {"prefix": "a/", "ops": ops}}])).await?;
    assert_eq!(env.finished(&event, 0).await?["status"], "failed");
    env.forebay(&format!("pack settings scripted --tenant {TENANT} value=fixed")).await?;
    env.forebay(&format!("run replay {event}")).await?;
    assert_eq!(env.finished(&event, 1).await?["note"], r#"["deleted 1"]"#);

    let deployment = &env.harness.deployment;
    let files = format!("{} --data {}", deployment.path().join("backup").display(), deployment.host.data.display());
    env.forebay(&format!("backup {files}")).await?;
    env.run("k", json!([fill("lost/", 1, 1)])).await?;
    reader.catch_up(admin).await?;
    env.harness.stop().await?;
    env.forebay(&format!("restore {files}")).await?;
    env.harness.restart().await?;
    // The feed is longer than the cursor again.
    env.run("k", json!([fill("new/", 5, 1)])).await?;
    assert_eq!(env.try_api("GET", &reader.path(), Value::Null).await?.json()?["error"]["code"], "cursor_expired");
    Ok(())
}

/// Three hosts run rounds over `shares` of twice `size` records and are killed in turn, while a reader follows.
async fn follow_three_hosts(shares: usize, size: usize) -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    env.start_hosts().await?;
    let mut third = Harness::prepare(&[], "").await?;
    third.deployment.host.config.clone_from(&env.harness.deployment.host.config);
    third.deployment.host.env.clone_from(&env.harness.deployment.host.env);
    third.restart().await?;
    let mut hosts = [env.harness, env.peer.unwrap(), third];
    let (admin, mut reader) = (&hosts[0].admin(), Reader::default());
    // The last round repeats the one before it.
    for (round, (count, value)) in [(size, 1), (size * 9 / 10, 2), (size * 9 / 10, 2)].into_iter().enumerate() {
        let (cursor, is_done) = (reader.cursor.clone(), Cell::new(false));
        let write = async {
            for share in 0..shares {
                let ops = [fill(&format!("{share}/a"), size, 1), fill(&format!("{share}/b"), count, value)];
                let body = json!({"key": share, "ops": [{"round": {"prefix": format!("{share}/"), "ops": ops}}]});
                let (intake, path) = (hosts[share % 3].deployment.host.intake, format!("/in/{TENANT}/ordered"));
                let post = async || event_ids(&forebay_testkit::http::post(intake, &path, &body).await?);
                wait::until("the webhook is acknowledged", post, |_| true).await?;
            }
            hosts[round].kill().await?;
            hosts[round].restart().await?;
            hosts[0].settle_all().await?;
            is_done.set(true);
            anyhow::Ok(())
        };
        let read = wait::until("the round ends", async || Ok(reader.catch_up(admin).await?.len()), |_| is_done.get());
        tokio::try_join!(write, read)?;
        reader.assert_equal(admin).await?;
        assert_eq!((reader.copy.len(), reader.cursor == cursor), (shares * (size + count), round == 2));
    }
    Ok(())
}

/// A reader that follows its cursor through the feed of records misses no record's last change, on any number of hosts.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn reader_follows_three_hosts_through_kills() -> anyhow::Result<()> {
    follow_three_hosts(3, 150).await
}

mod campaign {
    use super::*;

    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn sync_copies_a_hundred_thousand_records() -> anyhow::Result<()> {
        follow_three_hosts(50, 1_000).await
    }
}

/// Longer rounds are more likely to be under way at a kill.
mod extended {
    use super::*;

    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn reader_follows_three_hosts_through_kills() -> anyhow::Result<()> {
        follow_three_hosts(3, 1_000).await
    }
}
