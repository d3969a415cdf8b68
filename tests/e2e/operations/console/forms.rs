//! The forms that edit something, tested with cases that are generated from the schemas of their keys.

use forebay_wasm::PackFile;

use super::actions::{call, choices, confirm, load, set_field};
use super::*;
use crate::support::paths;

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

/// A form, and how to store what it edits.
struct Form {
    view: &'static str,
    button: String,
    /// The request that stores it, and the keys with which that is valid.
    write: String,
    base: Value,
    /// The schema of that request's body.
    schema: Value,
}

impl Form {
    /// Opens the form and saves it as it is. Returns the names of its controls, the changing requests and the outcome.
    async fn save_unchanged(&self, browser: &Browser) -> anyhow::Result<(Vec<String>, Vec<String>, String)> {
        let Self { view, button, .. } = self;
        let script = format!(
            "const [sent, original] = [[], fetch]; let names; \
             window.fetch = (url, request) => {{ \
               if (request.method !== 'GET') sent.push(`${{url}} ${{request.body}}`); \
               return original(url, request); \
             }}; \
             const inspect = (form) => {{ \
               names = [...form.elements].map((control) => control.name).filter(Boolean); \
               if (!form.checkValidity()) throw new Error('the form refuses its own values'); \
             }}; \
             return visit('{view}').then(() => press('{button}', inspect)) \
               .then((outcome) => [names, sent, outcome]).finally(() => (window.fetch = original))"
        );
        Ok(serde_json::from_value(browser.run(&script).await?)?)
    }

    /// Stores each value of the schema that the host accepts for each control, and saves the form unchanged.
    async fn check(&self, browser: &Browser, harness: &Harness) -> anyhow::Result<()> {
        // These steer the form, or take a PEM file and never show it.
        const WITHOUT_CASES: [&str; 5] = ["pack_selection", "force", "other_keys", "private_key", "certificate"];
        let (method, path) = self.write.split_once(' ').expect("a method and a path");
        let path = format!("/api/v1/{path}");
        let mut connection = forebay_testkit::http::Connection::open(harness.deployment.host.admin).await?;
        call(harness, 200, &self.write, self.base.clone()).await?;
        let (names, ..) = self.save_unchanged(browser).await?;
        for name in names.iter().filter(|name| !WITHOUT_CASES.contains(&name.as_str())) {
            let (pointer, schema) = match &self.schema["properties"]["overrides"] {
                Value::Null => ("", &self.schema["properties"][name]),
                // The keys of a pack's settings are not in the schema.
                _ => ("/overrides", &json!({"type": "string"})),
            };
            let mut accepted = 0;
            for value in [values_of(schema), samples_of(schema, &self.base[name])].concat() {
                let mut body = self.base.clone();
                body.pointer_mut(pointer).expect("the base has it")[name] = value;
                if !connection.call(method, &path, &body).await?.status.is_success() {
                    continue;
                }
                accepted += 1;
                let (_, sent, outcome) = self.save_unchanged(browser).await?;
                assert!(sent.is_empty() && outcome == "Nothing was changed.", "{path} {body}: {sent:?} {outcome}");
            }
            assert!(accepted > 0, "{path}: `{name}` needs an example, or a value in the base");
        }
        Ok(())
    }
}

/// Returns values of a key's type that a control could alter, and the key's value in a valid `base`.
fn samples_of(schema: &Value, base: &Value) -> Vec<Value> {
    let mut samples = Vec::from_iter((!base.is_null()).then(|| base.clone()));
    for kind in schema["type"].as_array().cloned().unwrap_or_else(|| vec![schema["type"].clone()]) {
        samples.extend(match kind.as_str() {
            Some("string") => ["", "a", " a, \"b\" <é> ", "\n a\r\nb\r"].map(Value::from).to_vec(),
            Some("array") => vec![json!([]), json!(["b", "a"]), json!(["a b", "c,d"])],
            Some("object") => vec![json!({}), json!({"a": " b\n"})],
            Some("null") => vec![Value::Null],
            _ => Vec::new(),
        });
    }
    samples
}

/// Returns the forms of credentials and apps: one for each type in the schema.
fn credential_forms(schemas: &Value) -> Vec<Form> {
    let url = "https://id.example/oauth";
    let bearer = json!({"type": "bearer", "token": "{key}"});
    let mut forms = Vec::new();
    for variant in schemas["CredentialSpec"]["oneOf"].as_array().into_iter().flatten() {
        let schema = &schemas[variant["$ref"].as_str().and_then(|path| path.rsplit('/').next()).unwrap_or_default()];
        // A preset is stored as one of the types.
        if schema["required"].as_array().is_some_and(|keys| keys.contains(&json!("preset"))) {
            continue;
        }
        let kind = schema["properties"]["type"]["enum"][0].as_str().unwrap_or_default();
        let mut base = match kind {
            "bearer" => json!({"token": "t"}),
            "basic" => json!({"username": "u", "password": "p"}),
            "api_key" => json!({"header": "x-key", "key": "k"}),
            "aws_sigv4" => json!({"access_key_id": "AKIA", "secret_access_key": "s"}),
            "template" => json!({"secrets": {"key": "k"}, "headers": {"x-key": "{key}"}, "path": "/bot{key}"}),
            "oauth2" => json!({"token_url": url, "authorize_url": url, "client_id": "c", "client_secret": "s"}),
            "form" => json!({"fields": [{"name": "key", "label": "A \"key\""}], "credential": bearer, "check": url}),
            _ => panic!("the type `{kind}` needs a base"),
        };
        base["type"] = json!(kind);
        let name = kind.replace('_', "-");
        let form = |view, button, query, base| Form {
            view,
            button,
            write: format!("PUT credentials/{name}?{query}"),
            base,
            schema: schema.clone(),
        };
        if !["oauth2", "form"].contains(&kind) {
            forms.push(form("/credentials", format!("demo/{name} Edit…"), "tenant=demo", base));
            continue;
        }
        base["return_urls"] = json!(["https://app.example/a,b", "https://app.example/done"]);
        base["account"] = json!("{/team/id}");
        base["api_url"] = json!("{/instance_url}");
        base["api_hosts"] = json!(["*.my.example.com"]);
        forms.push(form("/apps", format!("{name} Edit…"), "shared=true", base));
    }
    forms
}

/// For every value of every field of the other forms that edit something, saving the form unchanged sends nothing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn unchanged_form_sends_nothing_for_any_value_of_any_field() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let manifest = format!("schedules = [{{ name = 'digest', cron = '@yearly' }}]\n{}", pack.manifest_text);
    harness.admin().deploy(&PackFile::encode(&manifest, &pack.component)?).await?;
    let schemas = harness.admin().get("/api/v1/openapi.json").await?["components"]["schemas"].take();
    let mut forms = Vec::from(
        [
            ("/tenants/acme", "Edit…", "tenants/acme", json!({"packs": ["scripted"]}), "TenantSettings"),
            (
                "/tenants/demo",
                "scripted Settings…",
                "packs/scripted/settings/demo",
                json!({"overrides": {}}),
                "SettingsUpdate",
            ),
            (
                "/tenants/demo",
                "scripted digest Times…",
                "packs/scripted/schedules/demo",
                json!({"name": "digest"}),
                "ScheduleUpdate",
            ),
        ]
        .map(|(view, button, path, base, schema)| Form {
            view,
            button: button.to_owned(),
            write: format!("PATCH {path}"),
            base,
            schema: schemas[schema].clone(),
        }),
    );
    forms.extend(credential_forms(&schemas));
    load(&browser, &harness, "#/tenants").await?;
    browser.run(DIALOGS).await?;
    for form in &forms {
        form.check(&browser, &harness).await?;
    }
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn schedule_is_given_its_own_times_and_loses_them() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let manifest = format!("schedules = [{{ name = 'digest', cron = '@yearly' }}]\n{}", pack.manifest_text);
    harness.admin().deploy(&PackFile::encode(&manifest, &pack.component)?).await?;
    for (fields, cadence) in [
        (vec![("time_zone", "Asia/Tokyo")], "@yearly in Asia/Tokyo, for this tenant"),
        (vec![("every_seconds", "86400")], "every 86400 s, for this tenant"),
        (vec![("cron", "30 8 * * *"), ("time_zone", "CET")], "30 8 * * * in CET, for this tenant"),
        (vec![("cron", ""), ("time_zone", "")], "@yearly in UTC"),
    ] {
        load(&browser, &harness, "#/tenants/demo").await?;
        browser.click_button("Times…").await?;
        for (name, value) in fields {
            set_field(&browser, name, value).await?;
        }
        browser.screenshot("schedule-times").await?;
        confirm(&browser).await?;
        browser.click_dialog_button("Close").await?;
        browser.wait_for_text(cadence).await?;
    }
    browser.close().await
}
