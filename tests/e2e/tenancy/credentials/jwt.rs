//! The JWTs that the host signs, verified by `jose` and `oidc-provider`, and installation tokens against a stub.

use forebay_core::model::url;
use forebay_testkit::http::{Connection, HttpResponse};
use forebay_testkit::needs;
use http::Request;

use super::*;

/// A host whose destination `api` answers with the owner of the token that it gets.
struct Setup {
    host: Harness,
    issuer: String,
    /// Private keys in each PEM format.
    keys: Value,
    _server: Child,
}

impl Setup {
    async fn start() -> anyhow::Result<Self> {
        let dir = paths::root().join("tests/services/oauth-provider");
        needs::file("oauth", dir.join("node_modules"))?;
        let address = free_address()?;
        let issuer = format!("http://{address}");
        let mut command = Command::new("node");
        command.arg(dir.join("signed.js")).arg(&issuer).stdout(Stdio::null()).stderr(Stdio::null());
        let server = command.kill_on_drop(true).spawn()?;
        let settings = format!(
            "[intake]\npublic_url = 'http://localhost'\n[destinations.api]\nurl = '{issuer}/api'\ncredential = 'api'\n"
        );
        let mut host = Harness::prepare(&["scripted"], &settings).await?;
        host.allow_loopback_for_tenants();
        host.restart().await?;
        let keys = wait::until("the provider starts", async || get(address, "/keys").await?.json(), |_| true).await?;
        Ok(Self { host, issuer, keys, _server: server })
    }

    async fn admin(&self, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
        let mut connection = Connection::open(self.host.deployment.host.admin).await?;
        let response = connection.call(method, &format!("/api/v1/{path}"), &body).await?;
        let text = String::from_utf8_lossy(&response.body);
        ensure!(response.status.is_success() && !text.contains("PRIVATE KEY"), "{text}");
        Ok(response.json().unwrap_or_default())
    }

    /// Sets the credential `api` of `owner`, which is a query.
    async fn set(&self, owner: &str, mut spec: Value) -> anyhow::Result<()> {
        spec["type"] = "oauth2".into();
        self.admin("PUT", &format!("credentials/api?{owner}"), spec).await.map(drop)
    }

    /// Calls the API from a flow, and returns whom the API takes it for.
    async fn caller(&self) -> anyhow::Result<Value> {
        let result = results(&self.host, &start_flow(&self.host, 0, &[json!({"path": ""})]).await?).await?.remove(0);
        Ok(serde_json::from_str(result.strip_prefix("200 ").with_context(|| result.clone())?)?)
    }
}

/// The host signs JWTs for the JWT bearer grant, for `private_key_jwt` and for installation tokens.
#[tokio::test]
#[ignore = "needs node oauth"]
async fn signed_jwts_are_accepted_by_independent_libraries() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    check_bearer_grant(&setup).await?;
    check_client_assertion(&setup).await?;
    check_installations(&setup).await
}

async fn check_bearer_grant(setup: &Setup) -> anyhow::Result<()> {
    let (keys, url) = (&setup.keys, format!("{}/assertion", setup.issuer));
    let file =
        json!({"private_key": keys["pkcs8"], "private_key_id": "k", "client_email": "robot@a", "token_uri": url});
    setup.set("tenant=demo", json!({"private_key": file.to_string(), "scopes": ["x", "y"]})).await?;
    assert_eq!(
        setup.caller().await?,
        json!({"alg": "RS256", "typ": "JWT", "kid": "k", "iss": "robot@a", "aud": url, "scope": "x y", "seconds": 240})
    );
    let rsa = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"].map(|algorithm| ("pkcs1", algorithm));
    for (key, algorithm) in rsa.into_iter().chain([("sec1", "ES256"), ("p384", "ES384"), ("ed25519", "EdDSA")]) {
        let spec = json!({
            "token_url": url, "client_id": "c", "private_key": keys[key], "jwt_lifetime_s": 120,
            "jwt_header": {"alg": algorithm, "typ": ""},
            "jwt_claims": {"sub": 7, "aud": "for-{client_id}", "roles": ["r"]},
        });
        setup.set("tenant=demo", spec).await?;
        let expected =
            json!({"alg": algorithm, "iss": "c", "sub": "7", "aud": "for-c", "roles": ["r"], "seconds": 180});
        assert_eq!(setup.caller().await?, expected);
    }
    Ok(())
}

async fn check_client_assertion(setup: &Setup) -> anyhow::Result<()> {
    for (key, algorithm) in [("pkcs8", "RS256"), ("pkcs1", "PS256"), ("sec1", "ES256")] {
        let spec = json!({
            "token_url": format!("{}/token", setup.issuer), "client_id": "forebay", "client_auth": "private_key_jwt",
            "private_key": setup.keys[key], "jwt_header": {"alg": algorithm},
        });
        setup.set("tenant=demo", spec).await?;
        assert_eq!(setup.caller().await?, "forebay");
    }
    Ok(())
}

async fn check_installations(setup: &Setup) -> anyhow::Result<()> {
    let github = format!("{}/github", setup.issuer);
    let mut app = json!({
        "client_id": "forebay", "private_key": setup.keys["pkcs1"],
        "installation_token_url": format!("{github}/app/installations/{{installation_id}}/access_tokens"),
    });
    let mut fixed = app.clone();
    fixed["installation_id"] = "900".into();
    setup.set("tenant=demo", fixed).await?;
    assert_eq!(setup.caller().await?, "installation 900");
    setup.admin("DELETE", "credentials/api?tenant=demo", json!({})).await?;

    app["client_secret"] = "secret".into();
    for (key, path) in [("authorize_url", "new"), ("token_url", "token"), ("installations_url", "user/installations")] {
        app[key] = format!("{github}/{path}").into();
    }
    setup.set("shared=true", app).await?;
    assert_eq!(install(setup, 900).await?.headers["forebay-error"], "token_request_failed", "it is not the user's");
    assert!(setup.admin("GET", "connections/api?tenant=demo", json!({})).await.is_err());
    assert!(install(setup, 142).await?.status.is_success());
    assert_eq!(setup.admin("GET", "connections/api?tenant=demo", json!({})).await?["account"], "142");
    assert_eq!(setup.caller().await?, "installation 142");
    Ok(())
}

/// Opens a link, and comes back from the provider with a valid code and this installation ID.
async fn install(setup: &Setup, installation_id: u32) -> anyhow::Result<HttpResponse> {
    let intake = setup.host.deployment.host.intake;
    let link = setup.admin("POST", "connections/api/links?tenant=demo", json!({"origin": "*"})).await?;
    let opened = get(intake, url::split_origin(link["url"].as_str().context("no link")?).1).await?;
    let state = opened.headers["location"].to_str()?.split(['?', '&']).find(|pair| pair.starts_with("state="));
    let query = format!("code=the-code&installation_id={installation_id}&{}", state.context("no state")?);
    let cookie = opened.headers["set-cookie"].to_str()?.split(';').next().unwrap_or_default();
    let request = Request::get(format!("/connect/api/callback?{query}")).header("host", "localhost");
    Connection::open(intake).await?.send(request.header("cookie", cookie).body(Default::default())?).await
}
