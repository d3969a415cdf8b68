//! API tokens and the audit log.

mod application;
mod automation;
mod generated;
mod leaks;
mod matrix;
mod options;
mod ownership;
mod payloads;
mod remnants;
mod roles;
mod values;

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use forebay_testkit::database::Backend;
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::Reply;
use forebay_testkit::{apply, local_servers};
use http::{HeaderMap, Request, StatusCode};
use serde_json::{Value, json};
use sqlx::{Connection as _, SqliteConnection};

use crate::support::harness::{Harness, UNREACHABLE_URL};
use crate::support::{paths, wait};

const ADMIN_TOKEN: &str = "a-token-of-20-letters";

/// An API client with a token.
#[derive(Clone)]
struct Client {
    address: SocketAddr,
    token: String,
}

impl Client {
    /// Sends a request such as `GET stats`. Paths are relative to `/api/v1/`.
    async fn call(&self, line: &str, body: Value) -> (u16, Value) {
        let (method, path) = line.split_once(' ').unwrap();
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/api/v1/{path}") };
        let mut request = Request::builder().method(method).uri(path).header("host", "localhost");
        if !self.token.is_empty() {
            request = request.header("authorization", format!("Bearer {}", self.token));
        }
        let request = request.body(if body.is_null() { String::new() } else { body.to_string() }.into()).unwrap();
        let response = Connection::open(self.address).await.unwrap().send(request).await.unwrap();
        (response.status.as_u16(), response.json().unwrap_or_default())
    }

    async fn expect(&self, expected: u16, line: &str, body: Value) -> Value {
        let (status, response) = self.call(line, body.clone()).await;
        assert_eq!(status, expected, "{line} {body} as {}: {response}", self.token);
        response
    }

    async fn get(&self, path: &str) -> Value {
        self.expect(200, &format!("GET {path}"), Value::Null).await
    }

    /// Runs a CLI command, and returns its exit code and all output.
    fn cli(&self, line: &str) -> (i32, String) {
        let mut command = Command::new(paths::binary());
        command.env("FOREBAY_ADMIN_URL", format!("http://{}", self.address)).env("FOREBAY_ADMIN_TOKEN", &self.token);
        let output = command.args(line.split_whitespace()).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    fn create_token(&self, arguments: &str) -> Self {
        let (code, token) = self.cli(&format!("token create {arguments}"));
        assert_eq!(code, 0, "{token}");
        self.with_token(token.trim())
    }

    fn with_token(&self, token: &str) -> Self {
        Self { address: self.address, token: token.to_owned() }
    }

    async fn wait_until_rejected(&self) -> anyhow::Result<Value> {
        let whoami = async || Ok(self.call("GET whoami", Value::Null).await);
        Ok(wait::until("the token is rejected", whoami, |(status, _)| *status == 401).await?.1)
    }
}

async fn start(packs: &[&str], settings: &str) -> anyhow::Result<(Harness, Client)> {
    let harness = Harness::start_with(packs, &format!("[admin]\ntoken = '{ADMIN_TOKEN}'\n{settings}")).await?;
    let root = Client { address: harness.deployment.host.admin, token: ADMIN_TOKEN.to_owned() };
    Ok((harness, root))
}

/// Returns `true` if the log or the database contains `text`.
fn is_on_disk(harness: &Harness, text: &str) -> bool {
    let host = &harness.deployment.host;
    let files = [host.log.clone(), host.data.join("forebay.sqlite"), host.data.join("forebay.sqlite-wal")];
    files.iter().any(|file| String::from_utf8_lossy(&std::fs::read(file).unwrap()).contains(text))
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_hashed_durable_and_expire() -> anyhow::Result<()> {
    let (mut harness, root) = start(&[], "").await?;
    let lasting = root.create_token("billing --role read,send --tenant demo");
    let brief = root.create_token("brief --role admin --expires-in 3s");
    assert_eq!(root.cli("token create billing --role read --tenant demo").0, 4);
    harness.kill().await?;
    harness.restart().await?;
    assert!(lasting.cli("token show --current").1.contains("demo/billing"));
    assert!(root.cli("token show").1.contains("read,send"));
    let secret = lasting.token.rsplit('.').next().unwrap();
    assert!(is_on_disk(&harness, "billing") && !is_on_disk(&harness, secret));
    assert!(!root.cli("token show --json").1.contains(secret));
    assert!(brief.wait_until_rejected().await?.to_string().contains("expired"));
    Ok(())
}

/// The other hosts refuse a revoked token after their next poll.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn hosts_share_tokens_and_audit_log() -> anyhow::Result<()> {
    let settings = format!("[database]\nurl = '{}'\n[store]\nshards = 1", Backend::current().create_database());
    let ((_first_host, first), (_second_host, second)) = (start(&[], &settings).await?, start(&[], &settings).await?);
    let client = second.with_token(&first.create_token("ci --role operate --tenant demo").token);
    client.expect(404, &format!("POST messages/msg_{:032}/cancel", 0), Value::Null).await;
    assert_eq!(first.get("audit?actor=demo/ci").await["items"][0]["status"], 404);
    assert_eq!(second.get("audit?operation=create_token").await["items"][0]["status"], 200);
    assert_eq!(first.cli("token delete ci --tenant demo").0, 0);
    client.wait_until_rejected().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bindings_are_removed_with_their_destination() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let tenant = root.create_token("app --role send --tenant demo");
    let settings = json!({"url": format!("http://{}/", harness.sink.address())});
    root.expect(200, "PUT destinations/crm", settings.clone()).await;
    root.expect(200, "PUT destinations/crm/bindings/demo", json!({})).await;
    root.expect(200, "DELETE destinations/crm", Value::Null).await;
    root.expect(200, "PUT destinations/crm", settings).await;
    tenant.expect(403, "POST messages", json!({"destination": "crm", "body": 1})).await;
    Ok(())
}

/// A message fails for lack of a binding only if the store confirms that there is none.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn message_survives_a_shard_owner_that_has_not_seen_its_binding() -> anyhow::Result<()> {
    let settings = format!("[database]\nurl = '{}'\n[store]\nshards = 1\n", Backend::Postgres.create_database());
    let hosts = [start(&[], &settings).await?, start(&[], &settings).await?];
    for (number, (_, root)) in hosts.iter().cycle().take(6).enumerate() {
        root.expect(200, &format!("PATCH tenants/t{number}"), json!({})).await;
        let tenant = root.create_token(&format!("app --role send --tenant t{number}"));
        root.expect(200, &format!("PUT destinations/sink/bindings/t{number}"), json!({})).await;
        tenant.expect(202, "POST messages", json!({"destination": "sink", "body": 1})).await;
        let newest = async || Ok(root.get("messages").await["items"][0]["state"].clone());
        let state = wait::until("the message has finished", newest, |state| state == "failed" || state == "published");
        assert_eq!(state.await?, "published");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_are_paged_across_tenants() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    for name in ["b0", "b-1", "b", "a"] {
        root.expect(200, &format!("PATCH tenants/{name}"), json!({})).await;
        root.expect(200, &format!("PUT destinations/sink/bindings/{name}"), json!({})).await;
        root.expect(200, &format!("PUT credentials/crm?tenant={name}"), json!({"type": "bearer", "token": "t"})).await;
        root.create_token(&format!("app --role send --tenant {name}"));
    }
    root.expect(200, "PATCH tenants/b-1", json!({"state": "suspended"})).await;
    for (path, field, expected) in [
        ("tenants?", "name", json!(["a", "b", "b-1", "b0", "demo"])),
        ("tenants?prefix=b&state=active&", "name", json!(["b", "b0"])),
        ("tokens?", "tenant", json!(["a", "b", "b-1", "b0"])),
        ("credentials?", "tenant", json!(["a", "b", "b-1", "b0"])),
        ("credentials?tenant=b&", "tenant", json!(["b"])),
        ("destinations/sink/bindings?", "tenant", json!(["a", "b", "b-1", "b0"])),
    ] {
        let (mut listed, mut cursor) = (Vec::new(), Some(String::new()));
        while let Some(after) = cursor {
            let page = root.get(&format!("{path}limit=1{after}")).await;
            listed.push(page["items"][0][field].clone());
            cursor = page["next"].as_str().map(|next| format!("&after={next}"));
        }
        assert_eq!(json!(listed), expected, "{path}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unbinding_stops_messages_that_a_tenant_has_already_sent() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("app --role send --tenant demo");
    assert_eq!(root.cli("destination bind sink --tenant demo").0, 0);
    tenant.expect(202, "POST messages", json!({"destination": "sink", "body": 1, "delay_ms": 3_600_000})).await;
    let path = format!("messages/{}", root.get("messages").await["items"][0]["id"].as_str().unwrap());
    let state = async || {
        let message = async || Ok(root.get(&path).await);
        let finished = wait::until("the message has finished", message, |message| {
            message["state"] == "failed" || message["state"] == "published"
        });
        finished.await.map(|message| message["state"].clone())
    };
    assert_eq!(root.cli("destination bind sink --tenant demo --delete").0, 0);
    root.expect(200, &format!("POST {path}/reschedule"), json!({"delay_ms": 0})).await;
    assert_eq!(state().await?, "failed");
    assert_eq!(root.cli("destination bind sink --tenant demo").0, 0);
    root.expect(200, "POST messages/redrive", json!({"ids": [root.get(&path).await["id"]]})).await;
    assert_eq!(state().await?, "published");
    Ok(())
}

/// A rule about a header name also applies to every spelling with other punctuation, such as `forebay.tenant` or
/// `webhook_id`. Only a pack can set the headers with which proxies override a request's method, target or client.
#[tokio::test(flavor = "multi_thread")]
async fn sent_headers_cannot_impersonate_reserved_ones() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let reserved = [
        "forebay.tenant",
        "forebay_event_type",
        "Webhook~Signature",
        "content.type",
        "X.HTTP-Method_Override",
        "x-original-url",
        "X_Rewrite_URL",
        "x-forwarded-host",
        "forwarded",
        "x-real-ip",
        "x-envoy-original-path",
    ];
    for name in reserved.into_iter().chain(["forebay-event-type", "x_custom"]) {
        let status = |allowed| if name == "x_custom" { allowed } else { 422 };
        let message = json!({"destination": "sink", "body": 1, "headers": {name: "DELETE"}});
        root.expect(status(202), "POST messages?tenant=demo", message).await;
        let credential = json!({"type": "api_key", "header": name, "key": "other"});
        root.expect(status(200), "PUT credentials/crm?tenant=demo", credential).await;
        let destination = json!({"url": UNREACHABLE_URL, "idempotency_header": name});
        root.expect(status(200), "PUT destinations/demo.crm", destination).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_tenants_destination_removes_its_gates() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    tenant.expect(200, "PUT destinations/demo.crm", json!({"url": UNREACHABLE_URL})).await;
    tenant.expect(200, "POST lanes/gate", json!({"destination": "demo.crm", "gate": "paused"})).await;
    tenant.expect(200, "DELETE destinations/demo.crm", Value::Null).await;
    assert_eq!(root.get("lanes").await["gates"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn withholding_the_body_does_not_outlast_revocation() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    for (role, path, body) in [
        ("admin", "tokens", r#"{"name": "backdoor", "roles": ["admin"]}"#),
        ("send", "messages?tenant=demo", r#"{"destination": "sink", "body": 1}"#),
        ("send", "messages/cancel", "{}"),
        ("send", &format!("messages/msg_{:032}/reschedule", 0), r#"{"delay_ms": 0}"#),
        ("admin", "packs", "a pack file"),
    ] {
        let (token, length) = (root.create_token(&format!("leaked --role {role}")).token, body.len());
        let mut stream = TcpStream::connect(root.address)?;
        let mut lines = BufReader::new(stream.try_clone()?).lines().map(Result::unwrap).filter(|line| !line.is_empty());
        write!(
            stream,
            "POST /api/v1/{path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
             content-length: {length}\r\nexpect: 100-continue\r\n\r\n"
        )?;
        assert_eq!(lines.next().unwrap(), "HTTP/1.1 100 Continue");
        root.expect(200, "DELETE tokens/leaked", Value::Null).await;
        stream.write_all(body.as_bytes())?;
        assert_eq!(lines.next().unwrap(), "HTTP/1.1 401 Unauthorized", "{path}");
        assert!(root.with_token(&token).cli("token show --current").1.contains("revoked"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_see_no_responses_or_pause_reasons_of_shared_destinations() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    harness.sink.set_reply(Reply::Custom {
        status: StatusCode::BAD_REQUEST,
        headers: HeaderMap::new(),
        body: "confidential".into(),
    });
    let sent = root.expect(202, "POST messages?tenant=demo", json!({"destination": "sink", "body": 1})).await;
    let path = format!("messages/{}", sent["items"][0]["messages"][0]["id"].as_str().unwrap());
    let has_response = |message: &Value| message["attempts"][0]["response"] == "confidential";
    wait::until("the response is recorded", async || Ok(root.get(&path).await), has_response).await?;
    tenant.expect(200, "PUT destinations/demo.crm", json!({"url": UNREACHABLE_URL})).await;
    for (destination, tenant, reason) in
        [("sink", None, "confidential"), ("sink", Some("demo"), "confidential"), ("demo.crm", None, "own")]
    {
        let gate = json!({"destination": destination, "tenant": tenant, "gate": "paused", "reason": reason});
        root.expect(200, "POST lanes/gate", gate).await;
    }
    for path in [path.as_str(), &format!("{path}?why=true"), "messages", "lanes"] {
        assert!(!tenant.get(path).await.to_string().contains("confidential"), "{path}");
    }
    assert_eq!(tenant.get("lanes").await["gates"][0]["reason"], "own");
    assert_eq!(root.get("lanes?tenant=demo").await["gates"][1]["reason"], "confidential");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_encryption_key_is_not_replaced_silently() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    root.expect(200, "PUT tenants/demo/secrets/first", json!({"values": ["a"]})).await;
    std::fs::remove_file(harness.deployment.host.secrets.join("credentials.key"))?;
    root.expect(409, "PUT tenants/demo/secrets/second", json!({"values": ["b"]})).await;
    Ok(())
}

/// A tenant's tokens are refused once its deletion starts, and do not apply to a later tenant of the same name.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_deleted_with_their_tenant() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    root.expect(200, "PATCH tenants/acme", json!({})).await;
    let tenant = root.create_token("owner --role admin --tenant acme");
    tenant.get("whoami").await;
    root.expect(200, "DELETE tenants/acme", Value::Null).await;
    tenant.expect(401, "GET whoami", Value::Null).await;
    assert_eq!(root.cli("token create late --role read --tenant acme").0, 3);
    let status = async || Ok(root.call("GET tenants/acme", Value::Null).await.0);
    wait::until("the tenant is erased", status, |status| *status == 404).await?;
    root.expect(200, "PATCH tenants/acme", json!({})).await;
    tenant.expect(401, "GET whoami", Value::Null).await;
    assert_eq!(root.get("audit?operation=delete_tenant").await["items"][0]["tenant"], "acme");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_entries_expire_and_precede_every_change() -> anyhow::Result<()> {
    let (mut harness, root) = start(&[], "[retention]\nstart_after_seconds = 0").await?;
    root.create_token("old --role read");
    root.expect(200, "DELETE tokens/old", Value::Null).await;
    harness.stop().await?;
    let path = harness.deployment.host.data.join("forebay.sqlite");
    let mut database = SqliteConnection::connect(&format!("sqlite://{}", path.display())).await?;
    let sql = "UPDATE audit_entry SET id = zeroblob(16) WHERE operation = 'create_token'; \
               CREATE TRIGGER broken BEFORE INSERT ON audit_entry BEGIN SELECT RAISE(ABORT, 'broken'); END";
    sqlx::raw_sql(sql).execute(&mut database).await?;
    database.close().await?;
    harness.restart().await?;

    let log =
        wait::until("the old entry is deleted", async || Ok(root.get("audit").await), |log| log["items"][1].is_null());
    assert_eq!(log.await?["items"][0]["operation"], "revoke_token");
    root.expect(503, "POST tokens", json!({"name": "unaudited", "roles": ["admin"]})).await;
    assert_eq!(root.get("tokens").await["items"], json!([]));
    Ok(())
}

mod smoke {
    use super::*;

    /// A token cannot obtain a wider role, tenant scope or lifetime than its own. A tenant's token cannot choose or
    /// redirect shared credentials and secrets, send to a shared destination that is not bound to the tenant, or change
    /// the limits that were set for the tenant.
    #[tokio::test(flavor = "multi_thread")]
    async fn tenant_admin_cannot_escalate() -> anyhow::Result<()> {
        let (_harness, root) = start(&[], "").await?;
        let host_wide = root.create_token("ci --role admin");
        let tenant = root.create_token("owner --role admin --tenant demo --expires-in 1h");
        let child = tenant.create_token("ci --role admin");
        let (parent, identity) = (tenant.get("whoami").await, child.get("whoami").await);
        assert_eq!((&identity["tenant"], &identity["expires_at"]), (&parent["tenant"], &parent["expires_at"]));
        child.with_token(&child.token.replace(".demo.", ".")).expect(401, "GET whoami", Value::Null).await;
        tenant.expect(200, "DELETE tokens/ci", Value::Null).await;
        host_wide.get("whoami").await;

        let bearer = json!({"type": "bearer", "token": "secret"});
        let private =
            json!({"type": "oauth2", "token_url": "http://127.0.0.1:9", "client_id": "a", "client_secret": "s"});
        for (status, line, body) in [
            (403, "POST tokens", json!({"name": "longer", "roles": ["read"], "expires_at": "2200-01-01T00:00:00Z"})),
            (400, "POST tokens?tenant=", json!({"name": "wider", "roles": ["read"]})),
            (400, "GET events?tenant=demo&tenant=other", Value::Null),
            (403, "GET events?t%65nant=other", Value::Null),
            (403, "HEAD stats", Value::Null),
            (200, "PUT credentials/crm", bearer.clone()),
            (403, "PUT credentials/crm?shared=true", bearer),
            (403, "PUT destinations/sink/bindings/demo", json!({"url": UNREACHABLE_URL})),
            (422, "PUT credentials/crm", private),
            (403, "PUT destinations/shared", json!({"url": UNREACHABLE_URL})),
            (403, "POST messages", json!({"destination": "sink", "body": 1})),
            (403, "POST lanes/gate", json!({"destination": "other.crm", "gate": "closed"})),
            (403, "POST lanes/gate", json!({"destination": "timer:invented", "gate": "closed"})),
            (403, "POST runs/replay?generation=1", json!({"ids": []})),
        ] {
            tenant.expect(status, line, body).await;
        }
        tenant.expect(403, "POST lanes/gate", json!({"destination": "sink", "gate": "closed"})).await;
        assert_eq!(root.cli("destination bind sink --tenant demo").0, 0);
        tenant.expect(202, "POST messages", json!({"destination": "sink", "body": 1})).await;

        let own = "destination set demo.crm url=https://localhost:9";
        for forbidden in ["credential=crm allow_shared_credential=true", "secret=notifications", "retry_initial_ms=1"] {
            assert_ne!(tenant.cli(&format!("{own} {forbidden}")).0, 0, "{forbidden}");
        }
        assert_ne!(tenant.cli("destination set demo.crm url=http://127.0.0.1:9").0, 0);
        assert_eq!(tenant.cli(own).0, 0);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn audit_log_records_changes_and_denials_without_secrets() -> anyhow::Result<()> {
        const SECRET: &str = "sk_4eC39HqLyjWDarjtT1zd";
        let (harness, root) = start(&[], "").await?;
        let tenant = root.create_token("owner --role admin --tenant demo");
        tenant.expect(200, "PUT credentials/crm", json!({"type": "bearer", "token": SECRET})).await;
        root.expect(400, &format!("PUT credentials/{SECRET}?{SECRET}=1"), json!({"type": SECRET, SECRET: 1})).await;
        root.expect(400, "POST tokens", json!(["unrecorded", ["admin"], null])).await;
        tenant.expect(403, "POST rekey", Value::Null).await;
        tenant.get("events").await;

        let log: Value = serde_json::from_str(&root.cli("audit --tenant demo --since 1h --json").1)?;
        let fields = |entry: &Value| json!(["operation", "actor", "status", "details"].map(|field| &entry[field]));
        let mut entries: Vec<_> = log["items"].as_array().unwrap().iter().map(fields).collect();
        entries.sort_by_key(Value::to_string);
        let expected = [
            json!(["create_token", "admin.token", 200, {"name": "owner", "roles": ["admin"], "expires_at": null}]),
            json!(["rekey", "demo/owner", 403, {}]),
            json!(["set_credential", "demo/owner", 200, {"type": "bearer", "token": "…"}]),
        ];
        assert_eq!(entries, expected);
        assert_eq!(log["items"][0]["address"], "127.0.0.1");
        assert!(root.cli("audit --actor demo/owner").1.contains("credentials/crm"));
        assert!(!is_on_disk(&harness, SECRET));
        Ok(())
    }
}
