//! Old access must not come back: tokens from a restored backup wait for a review, and a tenant that reuses a name
//! inherits no bindings or gates.
//!
//! `start` (in `tenancy/access.rs`) returns a host and an API `Client` with the operator's admin token.

use super::*;

/// Once a rewind is recorded, the API tokens that existed are refused until an admin resumes them. The admin token
/// works, and so do the tokens that are created afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn restored_tokens_wait_for_a_review() -> anyhow::Result<()> {
    let (mut harness, root) = start(&[], "").await?;
    let leaked = root.create_token("leaked --role admin");
    let kept = root.create_token("kept --role send --tenant demo");
    let backup = harness.deployment.path().join("backup.sqlite");
    let files = format!("--data {} {}", harness.deployment.host.data.display(), backup.display());
    assert_eq!(root.cli(&format!("backup {files}")).0, 0);
    root.expect(200, "DELETE tokens/leaked", Value::Null).await;
    for flag in ["--hold", ""] {
        harness.stop().await?;
        let (_, output) = root.cli(&format!("restore {flag} {files}"));
        harness.restart().await?;
        leaked.expect(403, "PATCH rewinds", json!({"held": false})).await;
        assert!(output.contains("--resume-tokens"), "{output}");
        assert_eq!(root.cli("rewind --release").0, 0);
        kept.expect(403, "GET whoami", Value::Null).await;
        root.create_token("new --role send").get("whoami").await;
        root.expect(200, "DELETE tokens/leaked", Value::Null).await;
        assert_eq!(root.cli("rewind --resume-tokens").0, 0);
        kept.get("whoami").await;
        leaked.expect(401, "GET whoami", Value::Null).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_token_stays_refused_after_a_rewind_that_the_host_notices() -> anyhow::Result<()> {
    let (mut harness, root) = start(&[], "").await?;
    let leaked = root.create_token("leaked --role admin");
    let database = harness.deployment.host.data.join("forebay.sqlite");
    harness.stop().await?;
    let backup = harness.deployment.path().join("backup.sqlite");
    assert_eq!(
        root.cli(&format!("backup --data {} {}", harness.deployment.host.data.display(), backup.display())).0,
        0
    );
    harness.restart().await?;
    root.expect(200, "DELETE tokens/leaked", Value::Null).await;
    harness.stop().await?;
    for extension in ["sqlite-wal", "sqlite-shm"] {
        let _ = std::fs::remove_file(database.with_extension(extension));
    }
    std::fs::copy(backup, database)?;
    harness.restart().await?;
    leaked.expect(403, "GET whoami", Value::Null).await;
    root.create_token("new --role send").get("whoami").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reused_name_inherits_no_bindings_or_gates() -> anyhow::Result<()> {
    let configured = format!("[destinations.erp]\nurl = '{UNREACHABLE_URL}'\n");
    let (mut harness, root) = start(&[], &configured).await?;
    let settings = json!({"url": UNREACHABLE_URL});
    root.expect(200, "PATCH tenants/rebound", json!({})).await;
    root.expect(200, "PUT destinations/crm", settings.clone()).await;
    for name in ["crm", "erp", "sink"] {
        root.expect(200, &format!("PUT destinations/{name}/bindings/demo"), json!({})).await;
    }
    root.expect(202, "POST messages?tenant=demo", json!({"destination": "crm", "body": 1, "delay_ms": 3_600_000}))
        .await;
    root.expect(200, "DELETE destinations/crm?pending=wait", Value::Null).await;
    root.expect(200, "PUT destinations/crm/bindings/rebound", json!({})).await;
    root.expect(200, "PUT destinations/crm", settings.clone()).await;
    assert_eq!(root.get("destinations/crm/bindings").await["items"][0]["tenant"], "rebound");

    harness.stop().await?;
    let config = &harness.deployment.host.config;
    std::fs::write(config, std::fs::read_to_string(config)?.replace("destinations.erp", "destinations.other"))?;
    harness.restart().await?;
    assert_eq!(root.get("destinations/erp/bindings").await["items"], json!([]));
    assert_eq!(root.get("destinations/sink/bindings").await["items"][0]["tenant"], "demo");

    root.expect(200, "PUT destinations/erp", settings).await;
    root.expect(200, "POST lanes/gate", json!({"destination": "erp", "gate": "closed"})).await;
    root.expect(200, "DELETE destinations/erp", Value::Null).await;
    assert_eq!(root.get("lanes").await["gates"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_reaches_created_tokens_apart_from_a_successor() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let names = async || {
        let tokens = root.get("tokens").await;
        Vec::from_iter(tokens["items"].as_array().unwrap().iter().map(|token| token["name"].clone()))
    };
    let leaked = root.create_token("leaked --role admin");
    let grandchild = leaked.create_token("owner --role admin --tenant demo").create_token("app --role send");
    let first = root.create_token("first --role admin");
    root.expect(200, "DELETE tokens/leaked", Value::Null).await;
    grandchild.expect(401, "GET whoami", Value::Null).await;
    assert_eq!(names().await, ["first"]);

    let old = first.create_token("old --role admin");
    old.create_token("sibling --role read");
    old.create_token("new --role admin").create_token("kept --role read");
    root.expect(404, "DELETE tokens/old?successor=mistyped", Value::Null).await;
    let (code, output) = old.cli("token delete old --successor new");
    assert_eq!((code, output.as_str()), (0, "deleted old\ndeleted sibling\n"));
    assert_eq!(names().await, ["first", "kept", "new"]);
    // The successor has taken the place of its creator.
    root.expect(200, "DELETE tokens/first", Value::Null).await;
    assert!(names().await.is_empty());
    Ok(())
}
