//! Hosts of one database whose configuration files differ, as they do during a rollout.

use forebay_testkit::database::Backend;
use forebay_testkit::{apply, only_postgres};
use serde_json::json;

use crate::support::cli::forebay;
use crate::support::harness::{Harness, edit_config, event_ids, signed};
use crate::support::wait;

const GITHUB: &str = "[forward.github]\nverify = 'github'\ntypes = ['push']\nto = ['sink']\n";

fn shared_database() -> String {
    format!("[database]\nurl = '{}'\n[store]\nshards = 1\n", Backend::current().create_database())
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn successor_with_a_new_directory_drops_what_its_file_lacks() -> anyhow::Result<()> {
    const BINDINGS: &str = "/api/v1/destinations/erp/bindings";
    let shared = shared_database();
    let erp = "[destinations.erp]\nurl = 'http://127.0.0.1:1'\n";
    let mut old = Harness::start_with(&[], &format!("{shared}{GITHUB}{erp}")).await?;
    assert!(forebay(&old, &["destination", "bind", "erp", "--tenant", "demo"]).status.success());
    old.stop().await?;

    let new = Harness::start_with(&[], &shared).await?;
    assert_eq!(new.deliver(&signed("1", "push", "{}")).await?.status, 404);
    assert_eq!(new.admin().get(BINDINGS).await?["items"], json!([]));
    Ok(())
}

/// When a host starts, it activates the forwards in its configuration, except an earlier version of a table whose
/// active version a running host has.
#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn older_table_applies_only_once_no_live_host_has_the_active_one() -> anyhow::Result<()> {
    let shared = shared_database();
    let generation = async |harness: &Harness, id: &str| {
        let event = event_ids(&harness.deliver(&signed(id, "ping", "{}")).await?)?.remove(0);
        anyhow::Ok(harness.admin().event(&event).await?["generation"].take())
    };
    let mut outdated = Harness::start_with(&[], &format!("{shared}{GITHUB}")).await?;
    let mut updated = Harness::start_with(&[], &format!("{shared}{}", GITHUB.replace("push", "issues"))).await?;
    outdated.stop().await?;
    outdated.restart().await?;
    assert_eq!(generation(&outdated, "1").await?, 2);

    updated.stop().await?;
    edit_config(&updated, |text| text.replace("'issues'", "'push'"))?;
    updated.restart().await?;
    assert_eq!(generation(&updated, "2").await?, 1);
    Ok(())
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn host_without_the_section_follows_the_notifications_of_the_others() -> anyhow::Result<()> {
    let shared = shared_database();
    let outdated = Harness::start_with(&[], &shared).await?;
    // Only the destination of notifications refuses a message.
    let send = async || {
        let message = json!({"destination": "notifications", "body": 1, "delay_ms": 3_600_000});
        Ok(outdated.admin().post("/api/v1/messages?tenant=demo", message).await?.status)
    };
    let section = "[notifications]\ndestination = 'notifications'\n";
    let mut updated = Harness::start_with(&[], &format!("{shared}{section}")).await?;
    wait::until("the host follows", send, |status| *status == 403).await?;

    updated.stop().await?;
    edit_config(&updated, |text| text.replace(section, ""))?;
    updated.restart().await?;
    wait::until("the host has stopped following", send, |status| *status == 202).await?;
    Ok(())
}
