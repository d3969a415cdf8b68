//! A disconnect flow that clears a sync leaves no row behind, whatever else is under way.

use anyhow::{Context, ensure};
use forebay_testkit::deployment::TENANT;
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::Latch;
use serde_json::{Value, json};

use super::provider::Provider;
use super::{GATE, RUST, Setup, TYPESCRIPT, Titles};
use crate::support::wait;

const FLOWS: &str =
    "flows = ['round']\napi = { flows = ['round'] }\n[[connections]]\napp = 'gitea'\non_disconnect = 'clear'\n";

/// While `gate` has a row, a deletion waits.
const DELETION_GATE: &str = "
    DROP TRIGGER pass_gate ON issue;
    CREATE FUNCTION delay_deletion() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        WHILE EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.02); END LOOP;
        RETURN OLD;
    END $$;
    CREATE TRIGGER delay_deletion BEFORE DELETE ON issue FOR EACH ROW EXECUTE FUNCTION delay_deletion()";

async fn call(setup: &Setup, method: &str, path: &str, body: Value) -> anyhow::Result<()> {
    let response = Connection::open(setup.harness.admin().address).await?.call(method, path, &body).await?;
    ensure!(response.status.is_success(), "{method} {path}: {response:?}");
    Ok(())
}

fn connection_path() -> String {
    format!("/api/v1/connections/gitea?tenant={TENANT}")
}

/// Connects, and syncs twice, so that the next round finds nothing new.
async fn connect(setup: &Setup) -> anyhow::Result<()> {
    call(setup, "PUT", &connection_path(), json!({"fields": {"key": "the-key-of-ada"}})).await?;
    setup.round().await?;
    setup.round().await?;
    setup.assert_equal(&[]).await
}

async fn disconnect(setup: &Setup) -> anyhow::Result<()> {
    call(setup, "DELETE", &connection_path(), Value::Null).await?;
    let list = async || setup.harness.admin().get(&format!("/api/v1/connections?tenant={TENANT}")).await;
    wait::until("the connection is removed", list, |page| page["items"] == json!([])).await.map(drop)
}

async fn ensure_empty(setup: &Setup) -> anyhow::Result<()> {
    setup.harness.settle_all().await?;
    let left = [setup.table()?, setup.feed().await?.0];
    ensure!(left.iter().all(Titles::is_empty), "left in the table and the feed: {left:?}");
    Ok(())
}

async fn page_arrives_afterwards(setup: &Setup) -> anyhow::Result<()> {
    let latch = Latch::default();
    setup.provider.lock().latch = Some(latch.clone());
    let round = setup.begin_round().await?;
    wait::until("a page is under way", async || Ok(setup.provider.lock().latch.is_none()), |is| *is).await?;
    disconnect(setup).await?;
    latch.open();
    let run = setup.await_round(&round).await?;
    ensure_empty(setup).await?;
    ensure!(run["status"] == "failed" && run.to_string().contains("account_changed"), "{run}");
    Ok(())
}

async fn webhook_arrives_afterwards(setup: &Setup) -> anyhow::Result<()> {
    disconnect(setup).await?;
    setup.provider.lock().edit("2", "edited");
    setup.send_all().await?;
    ensure_empty(setup).await
}

async fn statement_ends_afterwards(setup: &Setup) -> anyhow::Result<()> {
    setup.sql(GATE)?;
    setup.sql("INSERT INTO gate VALUES (1)")?;
    setup.begin_round().await?;
    setup.await_gate().await?;
    disconnect(setup).await?;
    setup.sql("DELETE FROM gate")?;
    ensure_empty(setup).await
}

async fn webhook_arrives_meanwhile(setup: &Setup) -> anyhow::Result<()> {
    setup.sql(DELETION_GATE)?;
    setup.sql("INSERT INTO gate VALUES (1)")?;
    let open_gate = async {
        setup.await_gate().await?;
        setup.provider.lock().create("new", "late");
        setup.send_all().await?;
        let newest = async || setup.harness.admin().get(&format!("/api/v1/runs?tenant={TENANT}")).await;
        wait::until("the webhook's run has ended", newest, |page| page["items"][0]["finished_at"].is_string()).await?;
        setup.sql("DELETE FROM gate")
    };
    tokio::try_join!(disconnect(setup), open_gate)?;
    ensure_empty(setup).await
}

/// Each case connects the account again, which also shows that its sync resumes.
async fn nothing_follows_clear(pack: &str) -> anyhow::Result<()> {
    let setup = Setup::start_with(pack, Provider::new(3, 50), FLOWS).await?;
    let form = json!({
        "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
        "check": format!("http://{}/user", setup.server.address), "account": "{/login}",
    });
    call(&setup, "PUT", "/api/v1/credentials/gitea?shared=true", form).await?;
    connect(&setup).await?;
    page_arrives_afterwards(&setup).await.context("a page under way")?;
    connect(&setup).await?;
    webhook_arrives_afterwards(&setup).await.context("a late webhook")?;
    connect(&setup).await?;
    statement_ends_afterwards(&setup).await.context("a statement under way")?;
    connect(&setup).await?;
    webhook_arrives_meanwhile(&setup).await.context("a webhook during the disconnect")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node postgres"]
async fn nothing_follows_clear_in_typescript() -> anyhow::Result<()> {
    nothing_follows_clear(TYPESCRIPT).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn nothing_follows_clear_in_rust() -> anyhow::Result<()> {
    nothing_follows_clear(RUST).await
}
