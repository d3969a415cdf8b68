//! The form of a destination, tested with cases that are generated from the schema of its keys.

use super::actions::{call, choices, load};
use super::*;

/// Returns every choice of a key, its examples, and without those the ends of its range.
fn values_of(schema: &Value) -> Vec<Value> {
    let ends = ["minimum", "maximum"].into_iter().filter_map(|end| schema.get(end).cloned());
    let samples = schema["examples"].as_array().cloned().unwrap_or_else(|| ends.collect());
    [choices(schema), samples].concat()
}

/// Returns the owner's prefix and the other keys of a destination with which every value of a key is valid.
fn base_for(schema: &Value, harness: &Harness) -> (&'static str, Value) {
    let has_rule = |rule: &str| schema["x-rules"].as_array().is_some_and(|rules| rules.contains(&json!(rule)));
    let port = harness.sink.address().port();
    if has_rule("owned") {
        return ("demo.", json!({"url": format!("https://localhost:{port}/")}));
    }
    let url = format!("{}127.0.0.1:{port}/path", if has_rule("sql") { "postgres://app@" } else { "http://" });
    ("", json!({"url": url, "ordering": "hashed", "retry_initial_ms": 1, "retry_max_ms": 86_400_000}))
}

/// Saves the form of a destination, after typing `text` into the field `key` unless it is null. Returns the text that
/// the field has had, and the outcome.
async fn save(browser: &Browser, name: &str, key: &str, text: &Value) -> anyhow::Result<(Value, Value)> {
    let script = format!(
        "let shown; \
         const fill = ({{ elements: {{ {key}: control }} }}) => {{ \
           if (control.disabled) throw new Error('{key} is hidden'); \
           shown = control.value; \
           control.value = {text} ?? shown; \
         }}; \
         return visit('/destinations/{name}').then(() => press('Edit…', fill)).then((outcome) => [shown, outcome])"
    );
    Ok(serde_json::from_value(browser.run(&script).await?)?)
}

/// For every value of every key, saving the form unchanged changes nothing, and typing what the form shows into that
/// of another destination sets the same value and no other key.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn form_keeps_and_sets_every_value_of_every_key() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    let document = harness.admin().get("/api/v1/openapi.json").await?;
    let keys = document["components"]["schemas"]["DestinationSpec"]["properties"].as_object().unwrap();
    let secret = format!("PUT tenants/demo/secrets/{}", keys["secret"]["examples"][0].as_str().unwrap());
    call(&harness, 200, &secret, json!({"values": [format!("whsec_{}", "A".repeat(32))]})).await?;
    load(&browser, &harness, "#/destinations").await?;
    browser.run(DIALOGS).await?;
    let show = async |name: &str| harness.admin().get(&format!("/api/v1/destinations/{name}")).await;
    // A preset is not stored, and the form never shows the URL, whose path every case has to keep.
    for (key, schema) in keys.iter().filter(|(key, _)| !["preset", "url"].contains(&key.as_str())) {
        let (owner, base) = base_for(schema, &harness);
        let (set, typed) = (format!("{owner}set"), format!("{owner}typed"));
        let mut seen = BTreeSet::new();
        for value in values_of(schema) {
            let mut spec = base.clone();
            let plain = call(&harness, 200, &format!("PUT destinations/{typed}"), base.clone()).await?;
            spec[key] = value.clone();
            call(&harness, 200, &format!("PUT destinations/{set}"), spec).await?;
            let before = show(&set).await?;
            let (text, outcome) = save(&browser, &set, key, &Value::Null).await?;
            assert_eq!(outcome, "Nothing was changed.", "{key} = {value}");
            assert_eq!(show(&set).await?, before, "{key} = {value}");

            let (_, outcome) = save(&browser, &typed, key, &text).await?;
            assert_eq!(show(&typed).await?["settings"], before["settings"], "{key} = {text}: {outcome}");
            seen.extend([&plain["destination"], &before].map(|status| status["settings"][key].to_string()));
        }
        assert!(seen.len() > 1, "`{key}` needs an example other than its default, and an effective value");
    }

    browser.run("return visit('/destinations/set')").await?;
    browser.screenshot("destination").await?;
    browser.click_button("Edit…").await?;
    browser.click("//dialog//summary").await?;
    browser.screenshot("destination-form").await?;
    browser.close().await
}

/// An owned destination shows `partitions`, which it cannot change.
#[tokio::test(flavor = "multi_thread")]
async fn shown_settings_of_every_kind_of_destination_can_be_written_back() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    for rule in ["owned", "http", "sql"] {
        let (owner, base) = base_for(&json!({"x-rules": [rule]}), &harness);
        let line = format!("PUT destinations/{owner}{rule}");
        let shown = call(&harness, 200, &line, base).await?["destination"]["settings"].take();
        assert_eq!(call(&harness, 200, &line, shown.clone()).await?["destination"]["settings"], shown);
    }
    Ok(())
}
