//! No token is offered a button or a field that the host refuses it.

use forebay_wasm::PackFile;

use super::actions::{call, load};
use super::targets::wait_for_go;
use super::*;
use crate::support::paths;

/// A browser, and a host on which an operator has set one of everything in the tenant `acme`.
struct Scene {
    browser: Browser,
    harness: Harness,
}

impl Scene {
    async fn start() -> anyhow::Result<Self> {
        let browser = Browser::start().await?;
        let harness = Harness::start(&["scripted"]).await?;
        let sink = harness.sink.address();
        let app = json!({
            "type": "form", "check": format!("http://{sink}/me"), "same_account": true,
            "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
        });
        call(&harness, 200, "PUT credentials/crm?shared=true", app).await?;
        let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
        let offers = "api.flows = ['child']\nschedules = [{ name = 'sync', app = 'crm', every_seconds = 3600 }]";
        harness
            .admin()
            .deploy(&PackFile::encode(&format!("{offers}\n{}", pack.manifest_text), &pack.component)?)
            .await?;
        let limited = json!({"url": format!("https://localhost:{}/", sink.port()), "rate_limit": "1/s"});
        let schedule = json!({"name": "sync", "paused": true, "every_seconds": 86_400});
        for (status, line, body) in [
            (200, "PATCH tenants/acme", json!({})),
            (200, "PATCH tenants/held", json!({})),
            (200, "PATCH tenants/held", json!({"state": "suspended"})),
            (200, "PUT tenants/acme/secrets/billing", json!({"values": ["a-secret"]})),
            (200, "PUT credentials/bank?tenant=acme", json!({"type": "api_key", "header": "x-key", "key": "a-key"})),
            (200, "PUT destinations/acme.limited", limited),
            (200, "PATCH packs/scripted/schedules/acme", schedule),
            (200, "PATCH packs/scripted/settings/acme", json!({"overrides": {"value": "fixed"}})),
            (200, "POST tokens?tenant=acme", json!({"name": "billing", "roles": ["send"]})),
            (202, "POST messages?tenant=acme", json!({"destination": "sink", "body": 1, "delay_ms": 3_600_000})),
            (202, "POST runs?tenant=acme", waiting_run()),
        ] {
            call(&harness, status, line, body).await?;
        }
        load(&browser, &harness, "#/tokens").await?;
        let scene = Self { browser, harness };
        scene.await_waiting(1).await?;
        Ok(scene)
    }

    async fn await_waiting(&self, count: usize) -> anyhow::Result<()> {
        let list = async || self.harness.admin().list_all("/api/v1/runs", "&status=waiting").await;
        wait::until("the runs wait", list, |runs| runs.len() == count).await.map(drop)
    }

    /// Connects `acme`, and signs in with a new token that is named after its `roles`.
    async fn sign_in(&self, query: &str, roles: &[&str]) -> anyhow::Result<()> {
        call(&self.harness, 200, "PUT connections/crm?tenant=acme", json!({"fields": {"key": "a-key"}})).await?;
        let request = json!({"name": roles.join("-"), "roles": roles});
        let token = call(&self.harness, 200, &format!("POST tokens{query}"), request).await?["token"].take();
        self.browser.run(&format!("sessionStorage.setItem('forebay.token', {token})")).await?;
        self.browser.reload().await?;
        self.browser.wait_until("signed in", "return document.querySelector('.content h1') !== null").await?;
        self.browser.run(DIALOGS).await.map(drop)
    }

    async fn buttons(&self, view: &str) -> anyhow::Result<Value> {
        self.browser.run(&format!("return visit('{view}')")).await
    }

    /// Submits every dialog of `view`, asserts that the host refuses none, and returns their number.
    async fn press_all(&self, view: &str) -> anyhow::Result<usize> {
        // The first would end the session, and the second takes the name of any destination.
        let skipped = json!(["acme/admin Revoke…", "Set a gate…"]);
        let result = self.browser.run(&format!("return pressAll('{view}', {skipped})")).await?;
        assert_eq!(result["refusals"], json!([]), "{view}");
        Ok(result["pressed"].as_array().map_or(0, Vec::len))
    }
}

fn waiting_run() -> Value {
    json!({"pack": "scripted", "flow": "child", "idempotency_key": "1", "input": {"ops": [wait_for_go()]}})
}

/// A tenant's token gets the buttons for what the tenant has made, and not for the same things of an operator's.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn tenant_is_offered_only_what_is_its_own() -> anyhow::Result<()> {
    let scene = Scene::start().await?;
    scene.sign_in("?tenant=acme", &["admin"]).await?;
    for (view, expected) in [
        ("/runs?status=waiting", json!([])),
        ("/messages?state=scheduled", json!([])),
        ("/credentials", json!(["New credential…", "acme/bank Edit…"])),
        ("/tokens", json!(["New token…", "acme/admin Revoke…"])),
        ("/destinations/acme.limited", json!(["Redrive all…", "Pause…", "Edit…"])),
    ] {
        assert_eq!(scene.buttons(view).await?, expected, "{view}");
    }
    let names =
        "let names; return press('Edit…', (form) => (names = [...new FormData(form).keys()])).then(() => names)";
    let names: Vec<String> = serde_json::from_value(scene.browser.run(names).await?)?;
    let offered = ["deadline_ms", "rate_limit", "weight", "http2"].map(|key| names.iter().any(|name| name == key));
    assert_eq!(offered, [true, false, false, false], "{names:?}");

    for (method, path, body) in
        [("PUT", "tenants/acme/secrets/own", json!({"values": ["a-secret"]})), ("POST", "runs", waiting_run())]
    {
        let script = format!(
            "const authorization = `Bearer ${{sessionStorage.getItem('forebay.token')}}`; \
             const request = {{ method: '{method}', body: JSON.stringify({body}) }}; \
             request.headers = {{ authorization, 'content-type': 'application/json' }}; \
             return fetch('/api/v1/{path}', request).then((response) => response.ok || response.text())"
        );
        assert_eq!(scene.browser.run(&script).await?, true);
    }
    scene.await_waiting(2).await?;
    let buttons = scene.buttons("/tenants/acme").await?.to_string();
    let offered = ["own Replace…", "billing ", "sync "].map(|name| buttons.contains(name));
    assert_eq!(offered, [true, false, false], "{buttons}");
    assert_eq!(scene.buttons("/runs?status=waiting").await?, json!(["Cancel all…", "Cancel 1 run…"]));
    assert_eq!(scene.browser.run("return press('Cancel all…')").await?, "1 run cancelled.");
    scene.browser.close().await
}

/// The role `application` does not apply in the tenants of the configuration, which another role lets the token see.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn application_is_offered_nothing_in_a_configured_tenant() -> anyhow::Result<()> {
    let scene = Scene::start().await?;
    call(&scene.harness, 200, "PUT connections/crm?tenant=demo", json!({"fields": {"key": "a-key"}})).await?;
    for role in ["monitor", "read"] {
        scene.sign_in("", &["application", role]).await?;
        assert_eq!(scene.buttons("/tenants/demo").await?, json!([]), "{role}");
        assert_eq!(scene.buttons("/connections").await?, json!(["acme/crm.1 Reconnect…", "acme/crm.1 Disconnect…"]));
        // The pack lets no application name a source.
        let form = "let shown; \
            const read = (form) => (shown = [...form.querySelectorAll('[name], option')].map((it) => it.name ?? it.value)); \
            return visit('/flows').then(() => press('scripted child Start…', (form) => { \
              read(form); form.elements.tenant.value = 'nobody'; \
            })).then(() => shown)";
        assert_eq!(scene.browser.run(form).await?, json!(["tenant", "acme", "held", "input", "connection"]));
    }
    // These roles apply in every tenant.
    for roles in [&["application", "operate"][..], &["application", "monitor", "connect"]] {
        scene.sign_in("", roles).await?;
        assert!(scene.press_all("/tenants/demo").await? >= 3, "{roles:?}");
    }
    scene.browser.close().await
}

mod extended {
    use super::*;

    /// Each role submits every dialog that it is offered, and the host refuses none for lack of rights.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn no_role_is_offered_a_button_that_is_refused() -> anyhow::Result<()> {
        let scene = Scene::start().await?;
        let views = [
            "/runs?status=waiting",
            "/messages?state=scheduled",
            "/destinations/acme.limited",
            "/credentials",
            "/tokens",
            "/operations",
            "/tenants/held",
            "/tenants/acme",
        ];
        // Those who can destroy more of the scene come later.
        let tokens: [(&str, &[&str]); 9] = [
            ("?tenant=acme", &["read", "send"]),
            ("?tenant=acme", &["monitor", "connect"]),
            ("?tenant=acme", &["application"]),
            ("?tenant=acme", &["operate"]),
            ("?tenant=acme", &["admin"]),
            ("", &["read", "send"]),
            ("", &["monitor", "connect"]),
            ("", &["operate"]),
            ("", &["application"]),
        ];
        call(&scene.harness, 200, "POST packs/scripted/activate", json!({"generation": "none"})).await?;
        scene.sign_in("", &["deploy"]).await?;
        scene.press_all("/packs").await?;
        call(&scene.harness, 200, "POST packs/scripted/activate", json!({"generation": 2})).await?;
        let mut counts = Vec::new();
        for (query, roles) in tokens {
            scene.sign_in(query, roles).await?;
            let mut count = 0;
            for view in views {
                count += scene.press_all(view).await?;
            }
            counts.push(count);
        }
        assert!(counts[1..].iter().all(|count| *count > 0), "{counts:?}");
        scene.browser.close().await
    }
}
