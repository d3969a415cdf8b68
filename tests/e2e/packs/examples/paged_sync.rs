//! The SDKs' helper for paged syncs, copying issues from a fake Gitea to PostgreSQL. The tests use the TypeScript
//! example `issue-sync` and its Rust version. A *round* is one pass over all pages.

mod disconnect;
mod provider;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, ensure};
use forebay_testkit::database::{self, Backend};
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::http;
use forebay_testkit::receiver::{Latch, Receiver};
use forebay_wasm::PackFile;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use self::provider::{Provider, issue};
use crate::support::harness::{DESTINATION_SETTINGS, Harness, edit_config, seed};
use crate::support::{paths, wait};

const TYPESCRIPT: &str = "issue-sync";
const RUST: &str = "issue-sync-rust";

/// The example's statements follow. The route is unordered, so that the webhooks of one issue race too.
const MANIFEST: &str = "name = 'issue-sync'\nversion = '0.1.0'\ndestinations = ['gitea', 'app']\n\
    routes = [{ path = 'issues', verify = 'plain', dedup_key = 'none' }]\n";
const FLOWS: &str = "flows = ['round', 'clear']\napi = { flows = ['round', 'clear'] }\n";

/// The record to which each complete round writes its start.
const CONFIRMED: &str = "sync:issue/seen";

/// While `gate` has a row, saving issue 1 waits.
const GATE: &str = "
    CREATE TABLE gate (n int);
    CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        WHILE NEW.id = '1' AND EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.02); END LOOP;
        RETURN NEW;
    END $$;
    CREATE TRIGGER pass_gate BEFORE INSERT ON issue FOR EACH ROW EXECUTE FUNCTION pass_gate()";

/// Titles by key.
type Titles = BTreeMap<String, String>;

struct Setup {
    harness: Harness,
    provider: Arc<Mutex<Provider>>,
    database: String,
    server: Receiver,
}

impl Setup {
    async fn start(pack: &str, provider: Provider) -> anyhow::Result<Self> {
        Self::start_with(pack, provider, FLOWS).await
    }

    /// Like [`Self::start`], with this part of the manifest in place of [`FLOWS`].
    async fn start_with(pack: &str, provider: Provider, flows: &str) -> anyhow::Result<Self> {
        let provider = Arc::new(Mutex::new(provider));
        let shared = provider.clone();
        let server = Receiver::start(move |request| shared.lock().handle(&request)).await?;

        let example = paths::root().join("guest-examples/issue-sync");
        let url: url::Url = Backend::Postgres.create_database().parse()?;
        // With text, the table takes odd keys.
        database::execute(
            url.as_str(),
            &std::fs::read_to_string(example.join("schema.sql"))?.replace("bigint", "text"),
        )?;
        database::execute(url.as_str(), "ALTER TABLE issue ADD UNIQUE (id), ADD CHECK (title <> 'forbidden')")?;

        let mut harness = Harness::start_with(&[], &destination("gitea", server.address, DESTINATION_SETTINGS)).await?;
        let mut admin = http::Connection::open(harness.admin().address).await?;
        let login = json!({"type": "basic", "username": url.username(), "password": url.password().unwrap_or("")});
        let address =
            format!("postgres://{}?sslmode=disable", &url[url::Position::BeforeHost..url::Position::AfterPath]);
        let app = json!({"url": address, "credential": "db", "retry_initial_ms": 20, "retry_max_ms": 200});
        for (path, body) in [("/api/v1/credentials/db?shared=true", login), ("/api/v1/destinations/app", app)] {
            let response = admin.call("PUT", path, &body).await?;
            ensure!(response.status.is_success(), "{path}: {response:?}");
        }
        let manifest = std::fs::read_to_string(example.join("pack.toml"))?;
        // This pack has at most one connection.
        let statements =
            manifest[manifest.find("[statements.").context("no statements")?..].replace(":connection", "''");
        let component = PackFile::parse(&std::fs::read(paths::pack(pack))?)?.component;
        harness.admin().deploy(&PackFile::encode(&format!("{MANIFEST}{flows}{statements}"), &component)?).await?;
        // The harness shortens the deadline of all flows.
        edit_config(&harness, |text| text.replace("deadline_ms = 2_000", ""))?;
        harness.stop().await?;
        harness.restart().await?;
        Ok(Self { harness, provider, database: url.into(), server })
    }

    fn sql(&self, sql: &str) -> anyhow::Result<()> {
        database::execute(&self.database, sql)
    }

    /// Waits until a statement waits at a gate.
    async fn await_gate(&self) -> anyhow::Result<()> {
        let sleeping =
            "SELECT pid::text FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()";
        let find = async || database::query(&self.database, sleeping);
        wait::until("a statement is at the gate", find, |found| !found.is_empty()).await.map(drop)
    }

    async fn begin_round(&self) -> anyhow::Result<String> {
        self.begin_round_with(json!({})).await
    }

    async fn begin_round_with(&self, input: Value) -> anyhow::Result<String> {
        let body = json!({"pack": "issue-sync", "flow": "round", "input": input, "idempotency_key": unique_key()});
        let run = self.harness.admin().post(&format!("/api/v1/runs?tenant={TENANT}"), body).await?.json()?;
        Ok(run["id"].as_str().with_context(|| run.to_string())?.to_owned())
    }

    /// Returns the run of a round.
    async fn await_round(&self, id: &str) -> anyhow::Result<Value> {
        let admin = self.harness.admin();
        self.harness.settle_all().await?;
        admin.get(&format!("/api/v1/runs/{id}")).await
    }

    /// Runs a round that must succeed, and returns its report.
    async fn round(&self) -> anyhow::Result<Value> {
        let mut run = self.await_round(&self.begin_round().await?).await?;
        ensure!(run["status"] == "succeeded", "{run}");
        let progress = &run["progress"];
        ensure!(progress["pages"].as_u64() > Some(0) && progress["skipped"] == run["result"]["skipped"], "{run}");
        Ok(run["result"].take())
    }

    async fn send(&self, webhook: &Value) -> anyhow::Result<()> {
        let response =
            http::post(self.harness.deployment.host.intake, &format!("/in/{TENANT}/issues"), webhook).await?;
        ensure!(response.status.is_success(), "{response:?}");
        Ok(())
    }

    /// Sends the webhooks that the provider has queued.
    async fn send_all(&self) -> anyhow::Result<()> {
        let webhooks = std::mem::take(&mut self.provider.lock().webhooks);
        for webhook in webhooks {
            self.send(&webhook).await?;
        }
        Ok(())
    }

    fn table(&self) -> anyhow::Result<Titles> {
        let json =
            database::query(&self.database, "SELECT coalesce(json_object_agg(id, title), '{}')::text FROM issue")?;
        Ok(serde_json::from_str(&json[0])?)
    }

    /// Returns the issues in the feed, and its cursor after all records.
    async fn feed(&self) -> anyhow::Result<(Titles, String)> {
        let (mut titles, mut cursor) = (Titles::new(), String::new());
        loop {
            let path = format!("/api/v1/records/changes?tenant={TENANT}&pack=issue-sync{cursor}");
            let page = self.harness.admin().get(&path).await?;
            for item in page["items"].as_array().context("no items")? {
                let key = item["key"].as_str().and_then(|key| key.strip_prefix("issue/"));
                if let (Some(key), Some(title)) = (key, item["value"]["title"].as_str()) {
                    titles.insert(key.to_owned(), title.to_owned());
                }
            }
            cursor = format!("&cursor={}", page["cursor"].as_str().context("no cursor")?);
            if page["has_more"] == false {
                return Ok((titles, cursor));
            }
        }
    }

    /// Checks that the table and the feed equal the provider, apart from these keys.
    async fn assert_equal(&self, except: &[&str]) -> anyhow::Result<()> {
        let expected = self.provider.lock().titles();
        for (name, actual) in [("table", self.table()?), ("feed", self.feed().await?.0)] {
            let keys = BTreeSet::from_iter(expected.keys().chain(actual.keys()));
            let differing = keys.into_iter().filter(|key| actual.get(*key) != expected.get(*key));
            let wrong = differing.filter(|key| !except.contains(&key.as_str()));
            let wrong = Vec::from_iter(wrong.map(|key| (key, actual.get(key), expected.get(key))));
            ensure!(wrong.is_empty(), "the {name} differs, as (key, actual, expected): {wrong:?}");
        }
        Ok(())
    }
}

/// Returns a key that no other start has.
fn unique_key() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed).to_string()
}

/// Returns the keys that a round has reported, with `?` for a record that has none.
fn reported(report: &Value) -> Vec<&str> {
    let reasons = report["reasons"].as_array().into_iter().flatten();
    Vec::from_iter(BTreeSet::from_iter(reasons.map(|skipped| skipped["key"].as_str().unwrap_or("?"))))
}

async fn unusable_records_stop_only_themselves(setup: &Setup) -> anyhow::Result<()> {
    setup.provider.lock().edit("60", "a\0b");
    let report = setup.round().await?;
    assert_eq!((reported(&report), setup.table()?.len()), (vec!["60"], 149), "{report}");

    let long = "k".repeat(600);
    {
        let mut provider = setup.provider.lock();
        provider.edit("7", "forbidden");
        provider.edit("8", &"x".repeat(300_000));
        provider.delete("140");
        for id in ["", "a\0", long.as_str(), "a/b", "__proto__", "😀", "9 "] {
            provider.issues.push(issue(id, "odd", 1));
        }
        provider.issues.push(json!({"title": "no key"}));
    }
    let report = setup.round().await?;
    assert_eq!(reported(&report), ["", "60", "7", "8", "?", "a\0", &long[..300]], "{report}");
    assert!(!report.to_string().contains("forbidden"), "{report}");
    // The record without a key may be 140.
    assert_eq!(report["unconfirmed"], 1, "{report}");
    setup.assert_equal(&["", "140", "60", "7", "8", "a\0", &long]).await?;
    let table = setup.table()?;
    assert_eq!([&table["7"], &table["8"]], ["first", "first"], "a skipped record keeps its row");
    Ok(())
}

async fn webhooks_overtake_a_page(setup: &Setup) -> anyhow::Result<()> {
    let latch = Latch::default();
    setup.provider.lock().latch = Some(latch.clone());
    let round = setup.begin_round().await?;
    wait::until("a page is under way", async || Ok(setup.provider.lock().latch.is_none()), |is| *is).await?;
    setup.provider.lock().edit("2", "edited");
    setup.provider.lock().delete("3");
    // Within one second, an edit does not change the version.
    setup.provider.lock().edit_in_place("4", "edited");
    setup.send_all().await?;
    let is_applied = |(feed, _): &(Titles, String)| {
        !feed.contains_key("3") && ["2", "4"].iter().all(|key| feed.get(*key).is_some_and(|title| title == "edited"))
    };
    wait::until("the webhooks are applied", async || setup.feed().await, is_applied).await?;
    latch.open();
    setup.await_round(&round).await?;
    setup.assert_equal(&[]).await
}

async fn webhooks_overtake_a_statement(setup: &Setup) -> anyhow::Result<()> {
    setup.sql(GATE)?;
    setup.sql("INSERT INTO gate VALUES (1)")?;
    let round = setup.begin_round().await?;
    setup.await_gate().await?;
    setup.provider.lock().edit("5", "edited");
    setup.provider.lock().delete("6");
    setup.send_all().await?;
    wait::until("the rows change", async || setup.table(), |it| it["5"] == "edited" && !it.contains_key("6")).await?;
    setup.sql("DELETE FROM gate")?;
    setup.await_round(&round).await?;
    setup.assert_equal(&[]).await
}

async fn late_webhooks_change_nothing(setup: &Setup) -> anyhow::Result<()> {
    let webhooks = {
        let mut provider = setup.provider.lock();
        provider.edit("7", "second");
        provider.edit("7", "third");
        provider.edit("8", "second");
        provider.delete("8");
        provider.delete("9");
        provider.create("9", "restored");
        std::mem::take(&mut provider.webhooks)
    };
    for webhook in webhooks.iter().rev() {
        setup.send(webhook).await?;
        setup.harness.settle_all().await?;
    }
    setup.assert_equal(&[]).await?;

    // The deletion's own webhook is lost, and that of the edit comes after the sweep.
    setup.provider.lock().edit("10", "second");
    setup.provider.lock().delete("10");
    setup.provider.lock().webhooks.pop();
    let late = setup.provider.lock().webhooks[0].clone();
    setup.round().await?;
    setup.send_all().await?;
    setup.harness.settle_all().await?;
    setup.assert_equal(&[]).await?;

    // Without their first digit, the times of the deletions are decades ago.
    let store = format!("sqlite://{}", setup.harness.deployment.host.data.join("forebay.sqlite").display());
    let age = r#"UPDATE scoped_record SET document = CAST(replace(document, '"at":1', '"at": ') AS BLOB)
        WHERE record_key LIKE '%/gone/%'"#;
    database::execute(&store, age)?;
    setup.round().await?;
    let revisited = "SELECT record_key FROM scoped_record WHERE kind = 0 AND record_key LIKE '%/gone/%'";
    assert_eq!(database::query(&store, revisited)?, [""; 0]);
    setup.send(&late).await?;
    setup.harness.settle_all().await?;
    setup.assert_equal(&[]).await
}

async fn refused_deletion_is_tried_again(setup: &Setup) -> anyhow::Result<()> {
    setup.sql("CREATE TABLE note (issue text REFERENCES issue (id)); INSERT INTO note VALUES ('12')")?;
    for id in ["11", "12", "13"] {
        setup.provider.lock().delete(id);
    }
    let report = setup.round().await?;
    assert_eq!(reported(&report), ["12"], "{report}");
    setup.assert_equal(&["12"]).await?;
    setup.sql("DROP TABLE note")?;
    let report = setup.round().await?;
    assert_eq!([&report["deleted"], &report["skipped"]], [1, 0], "{report}");
    setup.assert_equal(&[]).await
}

async fn untidy_pages_delete_nothing_that_exists(setup: &Setup) -> anyhow::Result<()> {
    // The last issue moves to the front after the first page, so the count is right although it is missed.
    setup.provider.lock().after_page = Some(|issues| issues.rotate_right(1));
    let report = setup.round().await?;
    assert_eq!(report["complete"], true, "{report}");
    setup.assert_equal(&[]).await?;

    setup.provider.lock().empty_page = Some(2);
    let report = setup.round().await?;
    assert_eq!(report["complete"], false, "{report}");
    setup.assert_equal(&[]).await?;

    setup.provider.lock().empty_page = None;
    setup.provider.lock().is_stuck = true;
    let run = setup.await_round(&setup.begin_round().await?).await?;
    assert!(run["status"] == "failed" && run.to_string().contains("the listing repeats itself"), "{run}");
    setup.assert_equal(&[]).await
}

/// After rounds, webhooks and kills against a restless provider, one quiet round makes the table equal to it.
async fn converges(pack: &str, rounds: usize, page_size: usize) -> anyhow::Result<()> {
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut setup = Setup::start(pack, Provider::new(30, page_size)).await?;
    setup.provider.lock().storm = Some(StdRng::from_rng(&mut rng));
    for round in 0_usize..rounds {
        let id = setup.begin_round().await?;
        let kill_at = round.is_multiple_of(2).then(|| rng.random_range(0..20));
        for turn in 0..20 {
            let webhooks = setup.provider.lock().stir(&mut rng);
            for webhook in webhooks {
                setup.send(&webhook).await?;
            }
            if kill_at == Some(turn) {
                setup.harness.kill().await?;
                setup.harness.restart().await?;
            }
        }
        setup.await_round(&id).await?;
    }
    setup.provider.lock().calm();
    setup.send_all().await?;
    setup.harness.settle_all().await?;

    let report = setup.round().await?;
    let unstorable = setup.provider.lock().unstorable();
    assert_eq!(reported(&report), unstorable, "{report}");
    setup.assert_equal(&reported(&report)).await?;
    let (_, cursor) = setup.feed().await?;
    assert_eq!(setup.round().await?["deleted"], 0);
    let path = format!("/api/v1/records/changes?tenant={TENANT}&pack=issue-sync{cursor}");
    let page = setup.harness.admin().get(&path).await?;
    let added = Vec::from_iter(page["items"].as_array().context("no items")?.iter().map(|item| &item["key"]));
    assert!(added.iter().all(|key| *key == CONFIRMED), "a round without news has added to the feed: {added:?}");
    Ok(())
}

async fn untidy_data(pack: &str) -> anyhow::Result<()> {
    unusable_records_stop_only_themselves(&Setup::start(pack, Provider::new(150, 50)).await?).await
}

/// The cases share a host, because starting one takes longer than they do.
async fn races(pack: &str) -> anyhow::Result<()> {
    let setup = Setup::start(pack, Provider::new(20, 50)).await?;
    webhooks_overtake_a_page(&setup).await.context("a page under way")?;
    webhooks_overtake_a_statement(&setup).await.context("a statement under way")?;
    late_webhooks_change_nothing(&setup).await.context("late webhooks")?;
    refused_deletion_is_tried_again(&setup).await.context("a refused deletion")?;
    setup.provider.lock().page_size = 8;
    untidy_pages_delete_nothing_that_exists(&setup).await.context("untidy pages")
}

/// A record that has no usable key or row, or that the database refuses, is skipped and reported. It keeps no other
/// record from being saved, and is never swept as missing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node postgres"]
async fn unusable_records_are_reported_in_typescript() -> anyhow::Result<()> {
    untidy_data(TYPESCRIPT).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn unusable_records_are_reported_in_rust() -> anyhow::Result<()> {
    untidy_data(RUST).await
}

/// A round of a paged sync reports its pages, records and skipped records as its progress. A page or a late webhook
/// does not undo a newer edit or deletion. A round deletes a row only if two whole listings have lacked it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node postgres"]
async fn newer_state_wins_and_only_deletions_delete_in_typescript() -> anyhow::Result<()> {
    races(TYPESCRIPT).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn newer_state_wins_and_only_deletions_delete_in_rust() -> anyhow::Result<()> {
    races(RUST).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn cursor_that_repeats_fails_the_round_in_rust() -> anyhow::Result<()> {
    let setup = Setup::start(RUST, Provider::new(10, 2)).await?;
    setup.provider.lock().next_page = Some(|page| if page < 5 { page + 1 } else { 3 });
    let run = setup.await_round(&setup.begin_round().await?).await?;
    assert!(run["status"] == "failed" && run.to_string().contains("the listing repeats itself"), "{run}");
    setup.assert_equal(&[]).await
}

/// A round makes a mass deletion only if its input confirms that, and otherwise is not complete.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn mass_deletion_needs_confirmation_in_rust() -> anyhow::Result<()> {
    let setup = Setup::start(RUST, Provider::new(12, 50)).await?;
    setup.round().await?;
    setup.provider.lock().issues.clear();
    let report = setup.round().await?;
    assert_eq!((setup.table()?.len(), &report["complete"], &report["unconfirmed"]), (12, &json!(false), &json!(12)));
    for (confirmed, left) in [(11, 12), (12, 0)] {
        let run = setup.await_round(&setup.begin_round_with(json!({"confirm_deletions": confirmed})).await?).await?;
        assert_eq!((setup.table()?.len(), &run["result"]["complete"]), (left, &json!(left == 0)), "{run}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn record_that_loses_its_key_keeps_its_row_in_rust() -> anyhow::Result<()> {
    let setup = Setup::start(RUST, Provider::new(20, 50)).await?;
    setup.round().await?;
    setup.provider.lock().issues[..3].fill(json!({"title": "no key"}));
    let report = setup.round().await?;
    assert_eq!((setup.table()?.len(), &report["complete"], &report["unconfirmed"]), (20, &json!(false), &json!(3)));
    let run = setup.await_round(&setup.begin_round_with(json!({"confirm_deletions": 3})).await?).await?;
    assert_eq!((setup.table()?.len(), &run["result"]["complete"]), (17, &json!(true)), "{run}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn clear_deletes_more_than_a_page_of_rows_in_rust() -> anyhow::Result<()> {
    let setup = Setup::start(RUST, Provider::new(260, 50)).await?;
    setup.round().await?;
    let body = json!({"pack": "issue-sync", "flow": "clear"});
    let run = setup.harness.admin().post(&format!("/api/v1/runs?tenant={TENANT}"), body).await?.json()?;
    let run = setup.await_round(run["id"].as_str().with_context(|| run.to_string())?).await?;
    assert_eq!(run["status"], "succeeded", "{run}");
    setup.provider.lock().issues.clear();
    setup.assert_equal(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn rounds_never_fill_the_quota() -> anyhow::Result<()> {
    let mut provider = Provider::new(20, 10);
    // The listing is in the journal, but this field is in no row.
    provider.issues.iter_mut().for_each(|issue| issue["body"] = "x".repeat(18_000).into());
    let setup = Setup::start(RUST, provider).await?;
    let mut admin = http::Connection::open(setup.harness.admin().address).await?;
    let response = admin.call("PATCH", &format!("/api/v1/tenants/{TENANT}"), &json!({"quota_mib": 1})).await?;
    ensure!(response.status.is_success(), "{response:?}");
    for round in 0..7 {
        setup.round().await?;
        setup.provider.lock().edit("1", &format!("round {round}"));
        setup.send_all().await.with_context(|| format!("after round {round}"))?;
    }
    setup.harness.settle_all().await?;
    let tenant = async || setup.harness.admin().get(&format!("/api/v1/tenants/{TENANT}")).await;
    wait::until("there is room again", tenant, |tenant| tenant["storage"]["level"] == "ok").await?;
    setup.assert_equal(&[]).await
}

/// After one round during which the provider's data does not change, the table equals that data, apart from the records
/// that were reported as skipped or as unconfirmed deletions. This is true whatever duplicates, reordering, webhooks
/// and kills came before.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn one_quiet_round_converges() -> anyhow::Result<()> {
    converges(RUST, 2, 12).await
}

mod extended {
    use super::*;

    /// Numbers of rounds, and sizes of pages. The last has so many pages that they share executions.
    const STORMS: [(usize, usize); 3] = [(1, 12), (5, 12), (2, 2)];

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node postgres"]
    async fn one_quiet_round_converges_in_typescript() -> anyhow::Result<()> {
        for (rounds, page_size) in STORMS {
            converges(TYPESCRIPT, rounds, page_size).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs postgres"]
    async fn one_quiet_round_converges_in_rust() -> anyhow::Result<()> {
        for (rounds, page_size) in STORMS {
            converges(RUST, rounds, page_size).await?;
        }
        Ok(())
    }
}
