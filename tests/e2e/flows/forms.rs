//! Apps that customers connect to by entering a key in a form: the form itself, the templates that use its fields, the
//! routes that a connect flow registers, and the schedules of connections.

use http::{Method, Request};

use super::*;
use crate::support::user_agent::{Page, UserAgent};

const KEY: &str = "good:key/0123456789";
const OTHER_KEY: &str = "good:key/abcdefghij";
const HOOK: &str = "
[[routes]]
path = 'hook'
verify = 'gitlab'
registered = true
ordering = 'source'
source_key = { pointer = '/key' }
";
const SUBSCRIBE: &str = r#"[settings]
subscribe = '{"ops": [{"call": {"to": "crm", "path": "/subscribe"}}, {"result": {}}]}'
on_tick = '{"ops": [{"call": {"path": "/tick"}}]}'
[[connections]]
app = 'crm'
on_connect = 'subscribe'
"#;

/// A host whose destination `crm` uses the app of that name. Its API accepts good keys, and echoes each request.
struct Host {
    env: TestEnv,
    requests: Arc<Mutex<Vec<ReceivedRequest>>>,
    crm: Receiver,
}

fn json_reply(status: u16, body: &Value) -> Reply {
    Reply::Custom { status: status.try_into().unwrap(), headers: HeaderMap::new(), body: body.to_string().into() }
}

fn call_crm(path: &str) -> Value {
    json!({"call": {"to": "crm", "path": path}})
}

impl Host {
    async fn start(manifest: &str) -> anyhow::Result<Self> {
        let requests = Arc::<Mutex<Vec<ReceivedRequest>>>::default();
        let log = Arc::clone(&requests);
        let crm = Receiver::start(move |request| {
            let echo = format!("{} {:?} {:?} {:?}", request.path, request.query, request.headers, request.body);
            let is_good = echo.contains("good") && !request.path.ends_with("/revoked");
            log.lock().push(request);
            json_reply(if is_good { 200 } else { 401 }, &json!({"id": 7, "access_token": KEY, "echo": echo}))
        })
        .await?;
        let settings = destination("crm", crm.address, "credential = 'crm'\nretry_initial_ms = 20\nretry_max_ms = 50");
        let mut env = TestEnv::prepare(manifest, &settings).await?;
        env.edit_manifest("\"sink\"", "'crm'")?;
        env.harness.restart().await?;
        Ok(Self { env, requests, crm })
    }

    /// Starts a host whose disconnect flow performs `ops`. Then connects the tenant, and begins to disconnect it.
    async fn disconnect_with(ops: Value) -> anyhow::Result<Self> {
        let script = json!({"ops": ops});
        let connections = "[[connections]]\napp = 'crm'\non_disconnect = 'unsubscribe'\n";
        let host = Self::start(&format!("[settings]\nunsubscribe = '{script}'\n{connections}")).await?;
        host.define(host.app()).await?;
        host.connect(TENANT, KEY).await?;
        host.env.api("DELETE", &format!("connections/crm?tenant={TENANT}"), Value::Null).await?;
        Ok(host)
    }

    fn app(&self) -> Value {
        json!({
            "type": "form", "title": "<CRM>", "check": format!("http://{}/me", self.crm.address), "account": "{/id}",
            "fields": [{"name": "user", "kind": "text"}, {"name": "key"}],
            "credential": {
                "type": "template", "headers": {"x-user": "{user}", "x-token": "Key {key}"}, "query": {"key": "{key}"},
                "path": "/bot{key}",
            },
        })
    }

    async fn define(&self, app: Value) -> anyhow::Result<HttpResponse> {
        self.env.try_api("PUT", "credentials/crm?shared=true", app).await
    }

    async fn connect(&self, tenant: &str, key: &str) -> anyhow::Result<StatusCode> {
        let connection = json!({"fields": {"user": "ada", "key": key}});
        Ok(self.env.try_api("PUT", &format!("connections/crm?tenant={tenant}"), connection).await?.status)
    }

    async fn open(&self, mut request: Value) -> anyhow::Result<(UserAgent, Page)> {
        request["origin"] = "*".into();
        let link = self.env.api("POST", &format!("connections/crm/links?tenant={TENANT}"), request).await?;
        let mut browser = UserAgent::default();
        let page = browser.get(link["url"].as_str().context("no URL")?).await?;
        Ok((browser, page))
    }

    async fn await_state(&self, state: &str) -> anyhow::Result<()> {
        let show = async || self.env.api("GET", &format!("connections/crm?tenant={TENANT}"), Value::Null).await;
        wait::until(state, show, |status| status["status"] == state).await.map(drop)
    }

    async fn await_account(&self, account: &str) -> anyhow::Result<Value> {
        let show = async || self.env.api("GET", &format!("connections/crm?tenant={TENANT}"), Value::Null).await;
        wait::until("the account is known", show, |connection| connection["account"] == account).await
    }

    async fn await_removal(&self) -> anyhow::Result<()> {
        let show = async || self.env.try_api("GET", &format!("connections/crm?tenant={TENANT}"), Value::Null).await;
        wait::until("the connection is removed", show, |response| response.status == 404).await.map(drop)
    }

    /// Makes a request with the tenant's key, and returns it as the API has received it.
    async fn sent(&self) -> anyhow::Result<ReceivedRequest> {
        let result = self.env.run("k", json!([call_crm("/a?b=1")])).await?.remove(0);
        assert!(result.starts_with("200") && !result.contains("0123456789"), "{result}");
        Ok(self.requests.lock().last().unwrap().clone())
    }
}

/// The submitted fields replace a working key only after the form's check and the connect flows have passed.
#[tokio::test(flavor = "multi_thread")]
async fn form_takes_only_a_working_key_from_its_own_browser() -> anyhow::Result<()> {
    let host = Host::start(SUBSCRIBE).await?;
    assert_eq!(host.define(host.app()).await?.status, 200);
    let (mut browser, opened) = host.open(json!({"variables": {"user": "\"><ada"}})).await?;
    let form = browser.follow(opened).await?;
    assert!(form.text.contains("&lt;CRM&gt;") && !form.text.contains("<ada"), "{}", form.text);
    let good = [("user", "eve"), ("key", &format!(" {KEY}\n"))];
    assert_eq!(UserAgent::default().send(Method::POST, &form.url, &good).await?.status, 403);
    for (key, code) in [
        ("a-wrong-key", "key_rejected"),
        ("", "invalid_field"),
        ("good\r\nx: 1", "invalid_field"),
        ("/../good", "invalid_field"),
    ] {
        let page = browser.send(Method::POST, &form.url, &[("key", key)]).await?;
        assert!(
            page.headers["forebay-error"] == code && page.text.contains("<form") && !page.text.contains("a-wrong-key")
        );
    }
    assert_eq!(browser.send(Method::POST, &form.url, &good).await?.status, 200);
    // The link only repeats its result, and takes no other key.
    assert_eq!(browser.send(Method::POST, &form.url, &[("key", "good-other")]).await?.status, 200);
    host.await_state("ready").await?;
    assert!(host.requests.lock().iter().any(|request| request.path.ends_with("/subscribe")));

    assert_eq!(host.connect(TENANT, "a-wrong-key").await?, 422);
    assert_eq!(host.connect("other", KEY).await?, 409, "the account is taken");
    let sent = host.sent().await?;
    assert_eq!(
        (&*sent.path, sent.query.as_deref()),
        ("/crm/botgood:key%2F0123456789/a", Some("key=good%3Akey%2F0123456789&b=1"))
    );
    assert!(sent.headers["x-user"] == "\"><ada" && sent.headers["x-token"] == format!("Key {KEY}"));

    let (mut browser, opened) = host.open(json!({})).await?;
    let (url, checks) = (browser.follow(opened).await?.url, host.requests.lock().len());
    for _ in 0..12 {
        browser.send(Method::POST, &url, &[("user", "ada"), ("key", "a-guess")]).await?;
    }
    assert_eq!(host.requests.lock().len() - checks, 8);

    host.env.run("k", json!([{"call": {"to": "crm", "path": "/revoked", "attempts": 3}}])).await?;
    host.await_state("rejected").await?;
    assert_eq!(host.connect(TENANT, OTHER_KEY).await?, 200);
    host.await_state("ready").await
}

/// A program learns from the error's `reason` why a key was not kept, and the error's code stays what it was.
#[tokio::test(flavor = "multi_thread")]
async fn key_that_is_not_kept_has_a_reason() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    host.define(host.app()).await?;
    assert_eq!(host.connect(TENANT, KEY).await?, 200);
    let refusal = async |tenant: &str, key: &str| -> anyhow::Result<Value> {
        let body = json!({"fields": {"user": "ada", "key": key}});
        let response = host.env.try_api("PUT", &format!("connections/crm?tenant={tenant}"), body).await?.json()?;
        Ok(json!([response["error"]["code"], response["error"]["reason"]]))
    };
    assert_eq!(refusal("other", "").await?, json!(["unprocessable", "invalid_field"]));
    assert_eq!(refusal("other", KEY).await?, json!(["conflict", "account_taken"]));
    for _ in 0..7 {
        assert_eq!(refusal("other", "a-wrong-key").await?, json!(["unprocessable", "key_rejected"]));
    }
    assert_eq!(refusal("other", KEY).await?, json!(["conflict", "too_many_attempts"]));
    assert_eq!(refusal("nobody", KEY).await?, json!(["not_found", null]));

    let mut app = host.app();
    app["account"] = Value::Null;
    host.env.api("PUT", "credentials/plain?shared=true", app).await?;
    let (path, body) = (format!("connections/plain?tenant={TENANT}"), json!({"fields": {"user": "ada", "key": KEY}}));
    host.env.api("PUT", &path, body.clone()).await?;
    assert_eq!(host.env.try_api("PUT", &path, body).await?.json()?["error"]["reason"], "same_account_needed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_flow_alone_refuses_a_key_and_the_working_one_stays() -> anyhow::Result<()> {
    // If the host retried the `401`, the flow would never come to its decision.
    let host = Host::start(
        &SUBSCRIBE
            .replace(r#"{"result": {}}"#, r#"{"reject_unless": "yes"}"#)
            .replace("on_tick", "value = 'yes'\non_tick"),
    )
    .await?;
    let mut app = host.app();
    (app["check"], app["account"]) = (Value::Null, Value::Null);
    app["same_account"] = true.into();
    host.define(app).await?;
    host.connect(TENANT, KEY).await?;
    host.await_state("ready").await?;
    host.env.forebay(&format!("pack settings scripted --tenant {TENANT} value=no")).await?;
    host.connect(TENANT, "a-wrong-key").await?;
    host.await_state("ready").await?;
    assert_eq!(host.requests.lock().iter().filter(|request| request.path.contains("a-wrong-key")).count(), 1);
    assert_eq!(host.sent().await?.headers["x-token"], format!("Key {KEY}"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_disconnect_flow_and_its_children_get_a_401_without_retries() -> anyhow::Result<()> {
    let child = json!({"child": {"ops": [call_crm("/child/revoked")]}});
    let wait = json!({"wait": {"name": "never", "key": "k"}});
    let host =
        Host::disconnect_with(json!([call_crm("/flow/revoked"), child, call_crm("/unsubscribed"), wait])).await?;
    let count = |path: &str| host.requests.lock().iter().filter(|request| request.path.ends_with(path)).count();
    wait::until("both have received their 401", async || Ok(count("/unsubscribed")), |count| *count == 1).await?;
    assert_eq!([count("/flow/revoked"), count("/child/revoked")], [1, 1]);

    host.env.run("k", json!([{"call": {"to": "crm", "path": "/other/revoked", "attempts": 2}}])).await?;
    assert_eq!(count("/other/revoked"), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_disconnect_flow_leaves_behind_cannot_use_the_next_key() -> anyhow::Result<()> {
    let wait_for = |key: &str| json!({"wait": {"name": "go", "key": key}});
    let late = json!([wait_for("child"), call_crm("/unsubscribe"), call("/cleanup"), {"emit": "crm"}]);
    let host = Host::disconnect_with(json!([{"start": {"ops": late}}])).await?;
    let env = &host.env;
    host.await_removal().await?;
    let bystander = env.send("k", json!([wait_for("bystander"), call_crm("/bystander")])).await?;
    assert_eq!(host.connect(TENANT, OTHER_KEY).await?, 200);
    host.requests.lock().clear();

    env.forebay(&format!("run signal scripted go child --tenant {TENANT}")).await?;
    let events = env.harness.admin().events().await?;
    let child = events.iter().find(|event| event["route"] == "child").context("no child")?;
    let results = env.results(child["id"].as_str().context("no ID")?).await?;
    assert_eq!(results[1], "error refused");
    assert_eq!(env.count("/cleanup").0, 1, "other destinations stay open");
    let messages = async || env.harness.admin().messages().await;
    let is_refused = |message: &Value| message["state"] == "failed" && message["kind"] == "message";
    wait::until("the child's message fails", messages, |all| all.iter().any(is_refused)).await?;
    assert_eq!(host.requests.lock().len(), 0);

    env.forebay(&format!("run signal scripted go bystander --tenant {TENANT}")).await?;
    let results = env.results(&bystander).await?;
    assert!(results[1].starts_with("200"), "{results:?}");
    Ok(())
}

/// A form gives any type of credential the links, flows, account and base URL of a connection.
#[tokio::test(flavor = "multi_thread")]
async fn form_makes_every_type_and_no_field_chooses_a_server() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    let with = |key: &str, value: Value| {
        let mut app = host.app();
        app[key] = value;
        app
    };
    for (app, problem) in [
        (with("check", json!("https://{user}.a.example/")), "subdomain"),
        (with("api_url", json!("https://a.example/{key}")), "subdomain"),
        (with("account", json!("{user}")), "account"),
        (with("check", json!("/me")), "api_url"),
        (with("check", json!("https://a.example/v1/me")), "unclear"),
        (with("credential", json!({"type": "bearer", "token": "{key}"})), "not used"),
        (with("credential", json!({"type": "bearer", "token": "{user}{key}{typo}"})), "typo"),
        (
            with("credential", json!({"type": "oauth2", "client_id": "{key}", "token_url": "https://{user}/"})),
            "token_url",
        ),
        (with("credential", json!({"type": "template", "headers": {"host": "{user}{key}"}})), "reserved"),
    ] {
        let response = host.define(app).await?;
        assert!(response.status == 422 && response.json()?.to_string().contains(problem), "{problem}: {response:?}");
    }
    let token_url = format!("http://{}/token", host.crm.address);
    for (credential, expected) in [
        (json!({"type": "bearer", "token": "{user}:{key}"}), format!("Bearer ada:{KEY}")),
        (json!({"type": "basic", "username": "{user}", "password": "{key}"}), "Basic YWRhOmdvb2Q6".to_owned()),
        (
            json!({"type": "api_key", "header": "authorization", "prefix": "{user} ", "key": "{key}"}),
            format!("ada {KEY}"),
        ),
        (
            json!({"type": "aws_sigv4", "access_key_id": "{user}", "secret_access_key": "{key}", "region": "r", "service": "s"}),
            "Credential=ada/".to_owned(),
        ),
        (
            json!({"type": "oauth2", "token_url": token_url, "client_auth": "body", "client_id": "{user}", "client_secret": "{key}"}),
            format!("Bearer {KEY}"),
        ),
    ] {
        let mut app = with("credential", credential);
        app["check"] = format!("http://{}/good", host.crm.address).into();
        host.env.api("PUT", "credentials/crm?shared=true", app).await?;
        assert_eq!(host.connect(TENANT, KEY).await?, 200, "{expected}");
        host.env.run("k", json!([call_crm("/good")])).await?;
        for request in host.requests.lock().iter().rev().take(2) {
            assert!(request.headers["authorization"].to_str()?.contains(&expected), "{expected}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_use_the_parameters_of_a_callback() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    let base = format!("http://{}", host.crm.address);
    let app = json!({
        "type": "oauth2", "client_id": "app", "authorize_url": "https://crm.example/", "token_url": format!("{base}/good"),
        "api_url": format!("{base}/company/{{callback.realmId}}"), "api_headers": {"x-realm": "{client_id} {callback.realmId}"},
    });
    assert_eq!(host.define(app).await?.status, 200);
    for (parameter, status) in [("", 400), ("&realmId=..%2Fa", 400), ("&realmId=Ab_1", 200)] {
        let (mut browser, opened) = host.open(json!({})).await?;
        let [callback, state] = ["redirect_uri", "state"].map(|name| opened.redirect_parameter(name).unwrap());
        assert_eq!(browser.get(&format!("{callback}?code=c&state={state}{parameter}")).await?.status, status);
    }
    let sent = host.sent().await?;
    assert!(sent.path == "/company/Ab_1/a" && sent.headers["x-realm"] == "app Ab_1");
    let forgeable = json!({"account": "{callback.realmId}"});
    assert_eq!(host.env.try_api("PATCH", "credentials/crm?shared=true", forgeable).await?.status, 422);
    // The provider confirms the parameter by answering a check whose URL has it.
    let confirmed = json!({"account": "{callback.realmId}", "check": "/info"});
    host.env.api("PATCH", "credentials/crm?shared=true", confirmed).await?;
    host.await_account("Ab_1").await?;
    assert_eq!(host.requests.lock().pop().unwrap().path, "/company/Ab_1/info");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn key_needs_same_account_until_the_connection_has_learned_its_account() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    let mut app = host.app();
    app["account"].take();
    host.define(app).await?;
    assert_eq!([host.connect(TENANT, KEY).await?, host.connect(TENANT, OTHER_KEY).await?], [200, 409]);
    assert_eq!(host.requests.lock().len(), 1, "the refused key has not been tried");
    let renewal = json!({"fields": {"user": "ada", "key": OTHER_KEY}, "same_account": true});
    host.env.api("PUT", &format!("connections/crm?tenant={TENANT}"), renewal).await?;

    host.env.forebay("app set crm account={/id} label=user-{/id}").await?;
    assert_eq!(host.await_account("7").await?["label"], "user-7");
    assert_eq!(host.connect(TENANT, KEY).await?, 200);
    Ok(())
}

/// The host either puts the secret into the subscribing request, if that goes below the base URL, or takes it out of
/// the response before the response is recorded.
#[apply(only_server_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn route_gets_a_secret_that_no_flow_sees() -> anyhow::Result<()> {
    const CHOSEN: &str = "the-secret-of-the-provider";
    let mut env = TestEnv::prepare(HOOK, "idempotent = true\n").await?;
    env.edit_manifest("\"api\"", "{ name = 'api', hosts = ['*'] }")?;
    env.harness.allow_loopback_for_tenants();
    env.start_hosts().await?;
    let accepts = async |tenant: &str, secret: &str| {
        let request =
            Request::post(format!("/in/{tenant}/hook")).header("host", "forebay").header("x-gitlab-token", secret);
        let mut connection = Connection::open(env.hosts().last().unwrap().deployment.host.intake).await?;
        anyhow::Ok(connection.send(request.body(r#"{"key": "h", "ops": []}"#.into())?).await?.status.is_success())
    };
    let register = |path: &str| json!({"call": {"method": "POST", "path": path, "body": "FOREBAY_ROUTE_SECRET", "registers": "hook"}});
    assert!(!accepts(TENANT, "FOREBAY_ROUTE_SECRET").await?);
    let in_path = json!({"call": {"method": "POST", "path": "/500,FOREBAY_ROUTE_SECRET", "registers": "hook"}});
    assert_eq!(env.run("k", json!([in_path, register("/ok")])).await?[0], format!("200 {}", "*".repeat(48)));
    let secret = String::from_utf8(env.requests.lock()[2].body.to_vec())?;
    assert!(env.requests.lock()[..2].iter().all(|request| request.path.ends_with(&secret)));
    assert!(accepts(TENANT, &secret).await? && !accepts("other", &secret).await?);

    let outside = format!("http://{}/outside", env.api.address);
    let headers = HeaderMap::from_iter([(http::header::LOCATION, outside.parse()?)]);
    env.answer("/api/moved", Reply::Custom { status: StatusCode::TEMPORARY_REDIRECT, headers, body: "".into() });
    assert_eq!(env.run("k", json!([register(&outside), register("/moved")])).await?, ["error failed"; 2]);
    assert!(env.requests.lock().iter().all(|request| request.path != "/outside"));

    env.answer("/api/hooks", json_reply(201, &json!({"id": 1, "secret": CHOSEN, "earlier": secret})));
    let take =
        |pointer: &str| json!({"call": {"method": "POST", "path": "/hooks", "registers": "hook", "pointer": pointer}});
    let event = env.send("k", json!([take("/typo"), take("/secret"), call("/hooks")])).await?;
    assert_eq!(env.results(&event).await?[0], "error uncertain");
    let path = format!("executions/{}?journal=true", env.finished(&event, 0).await?["id"].as_str().unwrap());
    let journal = env.api("GET", &path, Value::Null).await?.to_string();
    assert!(journal.contains("earlier") && !journal.contains(CHOSEN) && !journal.contains(&secret), "{journal}");
    assert!(accepts(TENANT, CHOSEN).await? && accepts(TENANT, &secret).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn registered_secret_is_masked_only_where_it_was_registered() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare(HOOK, "").await?;
    env.harness.restart().await?;
    let reply = json_reply(200, &json!({"secret": "payouts_blocked"}));
    env.answer("/api/hooks", reply.clone());
    env.harness.sink.set_reply(reply);
    let take = json!({"call": {"method": "POST", "path": "/hooks", "registers": "hook", "pointer": "/secret"}});
    // Registering the route elsewhere must not carry the provider's value along.
    let give = json!({"call": {"to": "sink", "method": "POST", "body": "FOREBAY_ROUTE_SECRET", "registers": "hook"}});
    let results = env.run("k", json!([take, call("/hooks"), {"call": {"to": "sink"}}, give])).await?;
    let is_shown = Vec::from_iter(results.iter().map(|result| result.contains("payouts_blocked")));
    assert_eq!(is_shown, [false, false, true, true], "{results:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_keys_are_limited_in_the_api_and_across_links() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    host.define(host.app()).await?;
    for _ in 0..10 {
        // A key that works neither counts nor makes room for more guesses.
        host.connect(TENANT, KEY).await?;
        futures_util::future::try_join_all([0; 3].map(|_| host.connect(TENANT, "a-guess"))).await?;
    }
    let guesses = || host.requests.lock().iter().filter(|request| request.path.contains("a-guess")).count();
    assert_eq!(guesses(), 8);
    assert_eq!(host.connect("other", "a-guess").await?, 422);

    for _ in 0..5 {
        let (mut browser, opened) = host.open(json!({})).await?;
        let url = browser.follow(opened).await?.url;
        for _ in 0..8 {
            browser.send(Method::POST, &url, &[("user", "ada"), ("key", "a-guess")]).await?;
        }
    }
    assert_eq!(guesses(), 8 + 1 + 32);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn field_is_not_taken_for_a_template() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    let mut app = host.app();
    app["credential"] = json!({
        "type": "oauth2", "token_url": format!("http://{}/good", host.crm.address), "client_id": "app",
        "client_secret": "of-the-operator", "token_params": {"username": "{user}", "password": "{key}"},
    });
    assert_eq!(host.define(app).await?.status, 200);
    let status = host.connect(TENANT, "{client_secret}").await?;
    assert_eq!((status.as_u16(), host.requests.lock().len()), (422, 0));
    assert_eq!(host.connect(TENANT, KEY).await?, 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn absolute_url_gets_the_templates_path() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    host.define(host.app()).await?;
    host.connect(TENANT, "good-0123456").await?;
    for path in ["/crm/next", "/crm/bot************/next"] {
        let results = host.env.run("k", json!([call_crm(&format!("http://{}{path}", host.crm.address))])).await?;
        assert_eq!(host.requests.lock().pop().unwrap().path, "/crm/botgood-0123456/next", "{results:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn customers_key_does_not_unmask_the_apps_by_overlapping_it() -> anyhow::Result<()> {
    let host = Host::start("").await?;
    let mut app = host.app();
    let headers = json!({"x-app": "a good and long prefix {own}", "x-user": "{user} {key}"});
    app["credential"] = json!({"type": "template", "headers": headers, "secrets": {"own": "app-own-secret"}});
    host.define(app).await?;
    assert_eq!(host.connect(TENANT, "a good and long prefix a").await?, 200);
    let echo = host.env.run("k", json!([call_crm("/")])).await?.remove(0);
    assert!(echo.contains("long prefix **************") && !echo.contains("own-secret"), "{echo}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_of_a_route_ends_with_its_connection() -> anyhow::Result<()> {
    let host = Host::start(HOOK).await?;
    host.define(host.app()).await?;
    let register =
        json!([{"call": {"to": "crm", "method": "POST", "body": "FOREBAY_ROUTE_SECRET", "registers": "hook"}}]);
    let connect = async |key: &str| {
        host.connect(TENANT, key).await?;
        host.env.run("k", register.clone()).await?;
        anyhow::Ok(host.requests.lock().pop().unwrap().body)
    };
    let first = connect(KEY).await?;
    assert_eq!(connect(OTHER_KEY).await?, first);
    host.env.forebay(&format!("connection delete crm --tenant {TENANT}")).await?;
    assert_ne!(connect(KEY).await?, first);
    Ok(())
}

/// For one tenant or connection, a schedule can be run on demand, paused and given another period.
#[tokio::test(flavor = "multi_thread")]
async fn schedule_follows_the_connection_and_the_tenants_own_settings() -> anyhow::Result<()> {
    let schedules = "[[schedules]]\nname = 'sync'\napp = 'crm'\ncron = '17 3 29 2 *'\n[[schedules]]\nname = 'clock'\nevery_seconds = 1";
    let host = Host::start(&[SUBSCRIBE, schedules].concat()).await?;
    let env = &host.env;
    let ticks = async |name: &str| {
        let events = env.harness.admin().events().await?;
        Ok(events.iter().filter(|event| event["route"] == name && event["tenant"] == TENANT).count())
    };
    // Returns the number of syncs after another schedule has ticked twice.
    let later = async || {
        let before = ticks("clock").await?;
        wait::until("time passes", async || ticks("clock").await, |count| *count >= before + 2).await?;
        ticks("sync").await
    };
    let change =
        async |options: &str| env.forebay(&format!("pack schedule scripted sync --tenant {TENANT} {options}")).await;
    let run_now = async |key: &str| {
        let request = json!({"pack": "scripted", "flow": "sync", "idempotency_key": key});
        anyhow::Ok(env.try_api("POST", &format!("runs?tenant={TENANT}"), request).await?.status.as_u16())
    };
    host.define(host.app()).await?;
    assert!(change("--every-seconds 1").await?.contains("not_connected"));
    assert_eq!((run_now("a").await?, later().await?), (409, 0));
    host.connect(TENANT, KEY).await?;
    wait::until("it ticks", async || ticks("sync").await, |count| *count >= 2).await?;

    change("--pause").await?;
    let paused = later().await?;
    assert_eq!([run_now("a").await?, run_now("a").await?], [202; 2]);
    assert_eq!(later().await?, paused + 1);
    change("--resume").await?;
    wait::until("it ticks again", async || ticks("sync").await, |count| *count > paused + 1).await?;

    env.forebay(&format!("tenant set {TENANT} --quota-rows 1")).await?;
    let mut keys = 0..;
    let is_refused = |status: &u16| *status != 202;
    assert_eq!(
        wait::until("the quota applies", async || run_now(&keys.next().unwrap().to_string()).await, is_refused).await?,
        429
    );
    env.forebay(&format!("tenant set {TENANT} --quota-rows 100000")).await?;
    env.forebay(&format!("connection delete crm --tenant {TENANT}")).await?;
    assert_eq!(later().await?, later().await?);
    Ok(())
}
