//! Providers whose webhooks need more than a shared secret, against stand-ins that follow their documentation.

use data_encoding::{BASE64URL, BASE64URL_NOPAD, HEXLOWER};
use forebay_platform::env::Env;
use http::Request;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents};

use super::*;

const PUSH_URL: &str = "https://hooks.example/in/mail";
const PUSH_ACCOUNT: &str = "push@acme.iam.gserviceaccount.com";

fn json_reply(status: StatusCode, body: &Value) -> Reply {
    Reply::Custom { status, headers: HeaderMap::new(), body: body.to_string().into() }
}

async fn post(host: &Harness, path: &str, header: (&str, &str), body: &str) -> anyhow::Result<HttpResponse> {
    let request = Request::post(path).header("host", "forebay").header(header.0, header.1);
    Connection::open(host.deployment.host.intake).await?.send(request.body(body.to_owned().into())?).await
}

/// Pub/Sub, and the server at which Google publishes its keys.
struct Google {
    key: RsaKeyPair,
    certs: Receiver,
    fetches: Arc<Mutex<usize>>,
}

impl Google {
    async fn start() -> anyhow::Result<Self> {
        let key = RsaKeyPair::from_der(include_bytes!("../../data/certificates/issuer.der")).unwrap();
        let RsaPublicKeyComponents { n, e } = RsaPublicKeyComponents::<Vec<u8>>::from(key.public());
        let [n, e] = [n, e].map(|number| BASE64URL_NOPAD.encode(&number));
        let set = json!({"keys": [{"kty": "RSA", "alg": "RS256", "use": "sig", "kid": "7d68", "n": n, "e": e}]});
        let fetches = Arc::<Mutex<usize>>::default();
        let count = Arc::clone(&fetches);
        let certs = Receiver::start(move |_| {
            *count.lock() += 1;
            json_reply(StatusCode::OK, &set)
        })
        .await?;
        Ok(Self { key, certs, fetches })
    }

    /// Pushes a change of `mailbox` as the service account `sender`.
    async fn push(&self, host: &Harness, sender: &str, mailbox: &str, id: &str) -> anyhow::Result<StatusCode> {
        let now = Env::system().now().as_millis() / 1_000;
        let claims = json!({
            "aud": PUSH_URL, "azp": "1137", "email": sender, "sub": "1137", "email_verified": true,
            "exp": now + 3_600, "iat": now, "iss": "https://accounts.google.com",
        });
        let header = json!({"alg": "RS256", "kid": "7d68", "typ": "JWT"});
        let message = [header, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
        let mut signature = vec![0; self.key.public().modulus_len()];
        self.key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message.as_bytes(), &mut signature).unwrap();
        let authorization = format!("Bearer {message}.{}", BASE64URL_NOPAD.encode(&signature));
        let data = BASE64URL.encode(json!({"emailAddress": mailbox, "historyId": 9_876}).to_string().as_bytes());
        let body = json!({"message": {"data": data, "messageId": id}, "subscription": "projects/acme/subscriptions/s"});
        Ok(post(host, "/in/mail", ("authorization", &authorization), &body.to_string()).await?.status)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gmail_push_reaches_the_tenant_of_each_mailbox() -> anyhow::Result<()> {
    let google = Google::start().await?;
    let route = format!(
        "[[routes]]\npath = 'mail'\nverify = 'gmail'\napp = 'gmail'\njwks_url = 'http://{}/certs'\n\
         ordering = 'source'\nsource_key = {{ base64 = {{ at = '/message/data', pointer = '/emailAddress' }} }}",
        google.certs.address
    );
    let mut env = TestEnv::prepare(&route, "").await?;
    env.set_env(&[("FOREBAY_INTAKE_PUBLIC_URL", "https://hooks.example")]);
    env.harness.restart().await?;
    // A form stands in for the consent page. Either way, the account is the mailbox's address.
    let app = json!({
        "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
        "check": format!("http://{}/profile", env.api.address), "account": "{/emailAddress}",
        "webhook_secrets": [PUSH_ACCOUNT],
    });
    env.api("PUT", "credentials/gmail?shared=true", app).await?;
    for (tenant, mailbox) in [(TENANT, "ada@example.com"), ("other", "bob@example.com")] {
        env.answer("/profile", json_reply(StatusCode::OK, &json!({"emailAddress": mailbox})));
        env.api("PUT", &format!("connections/gmail?tenant={tenant}"), json!({"fields": {"key": "the-access-token"}}))
            .await?;
    }

    for (sender, mailbox, id, status) in [
        (PUSH_ACCOUNT, "ada@example.com", "1", 204),
        (PUSH_ACCOUNT, "bob@example.com", "2", 204),
        (PUSH_ACCOUNT, "bob@example.com", "2", 204),
        (PUSH_ACCOUNT, "unknown@example.com", "3", 204),
        ("push@other.iam.gserviceaccount.com", "ada@example.com", "4", 401),
    ] {
        assert_eq!(google.push(&env.harness, sender, mailbox, id).await?, status, "{id}");
    }
    let events = env.harness.admin().events().await?;
    let stored = events.iter().map(|event| json!([event["tenant"], event["dedup_key"], event["source_key"]]));
    assert_eq!(Value::from_iter(stored), json!([["other", "2", "bob@example.com"], [TENANT, "1", "ada@example.com"]]));
    assert_eq!(*google.fetches.lock(), 1);
    Ok(())
}

fn hex_hmac(secret: &str, body: &str) -> String {
    HEXLOWER.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), body.as_bytes()).as_ref())
}

/// A secret that a handshake brings verifies nothing by itself. The host echoes it only while a step is registering the
/// route.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn asana_handshake_is_answered_only_during_its_step_and_plants_no_secret() -> anyhow::Result<()> {
    const SECRET: &str = "b537207f20cbfa02357cf448134da559";
    let route = "[[routes]]\npath = 'asana'\nverify = 'asana'\nregistered = true\nordering = 'source'\n\
                 source_key = { pointer = '/resource/gid' }";
    let mut env = TestEnv::prepare(route, "").await?;
    env.start_hosts().await?;
    let path = format!("/in/{TENANT}/asana");
    let handshake = async |tenant: &str, secret: &str, expected: u16| -> anyhow::Result<()> {
        for host in env.hosts() {
            let response = post(host, &format!("/in/{tenant}/asana"), ("x-hook-secret", secret), "").await?;
            assert_eq!(response.status, expected, "{tenant} {secret}");
            assert_eq!(response.headers.get("x-hook-secret").is_some_and(|echo| echo == secret), expected == 200);
        }
        Ok(())
    };
    handshake(TENANT, "early", 403).await?;

    // Asana responds only once its handshake has been answered.
    let latch = Latch::default();
    let created = json_reply(StatusCode::CREATED, &json!({"data": {"gid": "43214"}, "X-Hook-Secret": SECRET}));
    env.answer("/api/webhooks", Reply::After(latch.clone(), Box::new(created)));
    let step = json!({"call": {"method": "POST", "path": "/webhooks", "registers": "asana"}});
    let event = env.send("k", json!([step])).await?;
    env.await_requests("/api/webhooks", 1).await?;
    handshake(TENANT, SECRET, 200).await?;
    handshake(TENANT, "stranger", 200).await?;
    handshake("other", SECRET, 403).await?;
    latch.open();
    let result = env.results(&event).await?.remove(0);
    assert!(result.starts_with("201") && result.contains("43214") && !result.contains(SECRET), "{result}");
    handshake(TENANT, "late", 403).await?;

    let batch = r#"{"events":[{"action":"changed","resource":{"gid":"1"}},{"action":"added","resource":{"gid":"2"}}]}"#;
    for host in env.hosts() {
        for (secret, body, status) in
            [("stranger", batch, 401), (SECRET, r#"{"events":[]}"#, 200), (SECRET, batch, 200)]
        {
            assert_eq!(post(host, &path, ("x-hook-signature", &hex_hmac(secret, body)), body).await?.status, status);
        }
    }
    assert_eq!(env.harness.admin().events().await?.iter().filter(|event| event["route"] == "asana").count(), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn notion_token_verifies_only_once_an_administrator_has_stored_it() -> anyhow::Result<()> {
    const TOKEN: &str = "secret_tMrlL1qK5vuQ";
    let route = "[[routes]]\npath = 'notion'\nverify = 'notion'\nsecret = 'notion'\nordering = 'source'\n\
                 source_key = { pointer = '/entity/id' }";
    let env = TestEnv::start(route).await?;
    let path = format!("/in/{TENANT}/notion");
    for token in ["secret_stranger", TOKEN] {
        let body = json!({"verification_token": token}).to_string();
        assert_eq!(post(&env.harness, &path, ("content-type", "application/json"), &body).await?.status, 200);
    }
    let body = r#"{"id":"1","type":"page.created","entity":{"id":"p"}}"#;
    let deliver = async |token: &str| {
        let signature = format!("sha256={}", hex_hmac(token, body));
        anyhow::Ok(post(&env.harness, &path, ("x-notion-signature", &signature), body).await?.status)
    };
    let offered = async |tenant: &str| {
        anyhow::Ok(
            env.api("GET", &format!("routes?tenant={tenant}"), Value::Null).await?["items"][0]["offered_secrets"]
                .take(),
        )
    };
    assert_eq!(deliver(TOKEN).await?, 503);
    assert_eq!([offered(TENANT).await?, offered("other").await?], [json!([TOKEN, "secret_stranger"]), json!([])]);
    assert!(env.forebay(&format!("routes --tenant {TENANT}")).await?.contains(TOKEN));
    let token = env.api("POST", "tokens", json!({"name": "on-call", "roles": ["operate"]})).await?;
    let authorization = format!("Bearer {}", token["token"].as_str().with_context(|| token.to_string())?);
    let request = Request::get(format!("/api/v1/routes?tenant={TENANT}")).header("host", "localhost");
    let request = request.header("authorization", authorization).body(Default::default())?;
    let listed = Connection::open(env.harness.admin().address).await?.send(request).await?.json()?;
    assert_eq!(json!([listed["items"][0]["name"], listed["items"][0]["offered_secrets"]]), json!(["notion", null]));

    env.api("PUT", &format!("tenants/{TENANT}/secrets/notion"), json!({"values": [TOKEN]})).await?;
    assert_eq!([deliver("secret_stranger").await?, deliver(TOKEN).await?], [401, 200]);
    assert_eq!(offered(TENANT).await?, json!(["secret_stranger"]));
    Ok(())
}
