//! Small inputs from a tenant and its servers that ask the host for much work.

use std::io::Write;

use anyhow::Context;
use flate2::Compression;
use flate2::write::GzEncoder;
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::{Receiver, Reply};
use forebay_testkit::tenant::Tenant;
use http::{HeaderMap, HeaderName, StatusCode, header};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::support::harness::Harness;
use crate::support::tls::TlsProxy;
use crate::support::wait;
use crate::tenancy::shares::{create_tenant, prepare, send_to_each};

async fn start() -> anyhow::Result<(Harness, Tenant)> {
    let mut harness = prepare(&[], "").await?;
    harness.restart().await?;
    let tenant = create_tenant(&harness, "hostile").await?;
    Ok((harness, tenant))
}

async fn status_of(tenant: &Tenant, method: &str, path: &str, body: &Value) -> anyhow::Result<u16> {
    let request = tenant.request(method, path, body.to_string().into())?;
    Ok(Connection::open(tenant.target.admin).await?.send(request).await?.status.as_u16())
}

fn oauth2(options: Value) -> Value {
    let mut credential =
        json!({"type": "oauth2", "token_url": "https://localhost:9/", "client_id": "c", "client_secret": "s"});
    credential.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    credential
}

/// Starts a server that always gives the same response.
async fn serve(status: StatusCode, (name, value): (HeaderName, &str), body: Vec<u8>) -> anyhow::Result<Receiver> {
    let headers = HeaderMap::from_iter([(name, value.parse()?)]);
    let reply = Reply::Custom { status, headers, body: body.into() };
    Receiver::start(move |_| reply.clone()).await
}

/// Sends a message to `url`, and returns it after its first attempt.
async fn attempt(tenant: &Tenant, url: String) -> anyhow::Result<Value> {
    send_to_each(tenant, vec![json!({"url": url})]).await?;
    let page = tenant.call("GET", "messages", &Value::Null).await?.json()?;
    let id = page["items"][0]["id"].as_str().context("no message")?;
    tenant.call("GET", &format!("messages/{id}"), &Value::Null).await?.json()
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_would_multiply_are_refused() -> anyhow::Result<()> {
    let (_harness, tenant) = start().await?;
    let many = |placeholder: &str| json!({"a": placeholder.repeat(700)});
    let long = "x".repeat(4_000);
    let url = format!("https://localhost:9/?{}", "a=1&".repeat(2_000));
    let entries = Map::from_iter((0..1_000).map(|number| (number.to_string(), json!("x"))));
    let nested = (0..124).fold(json!(1), |inner, _| json!({"a": inner}));
    let credentials = [
        json!({"scopes": vec!["s"; 1_000], "scope_separator": long, "token_params": many("{scope}")}),
        json!({"scopes": [long], "token_headers": many("{scope}")}),
        json!({"client_secret": long, "revoke_params": many("{client_secret}")}),
        json!({"refresh_params": many("{refresh_token}")}),
        json!({"token_params": entries}),
        json!({"token_url": url}),
        json!({"private_key": KeyPair::generate()?.serialize_pem(), "jwt_claims": nested}),
        json!({"account": "{/a}".repeat(3_000)}),
        json!({"account": format!("{{{}/a}}", "/a/b|".repeat(2_000))}),
    ];
    let mut statuses = Vec::new();
    for options in credentials {
        statuses.push(status_of(&tenant, "PUT", "credentials/api", &oauth2(options)).await?);
    }
    statuses.push(status_of(&tenant, "PUT", "destinations/hostile.own", &json!({"url": url})).await?);
    // Patches add up.
    tenant.call("PUT", "credentials/api", &oauth2(json!({}))).await?;
    let mut patched = Vec::new();
    for name in ["a", "b", "c"] {
        let patch = json!({"secret_params": {name: long.repeat(3)}});
        patched.push(status_of(&tenant, "PATCH", "credentials/api", &patch).await?);
    }
    assert_eq!((statuses, patched), (vec![422; 10], vec![200, 200, 422]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_token_is_not_kept() -> anyhow::Result<()> {
    let (harness, tenant) = start().await?;
    let body = json!({"access_token": "a", "refresh_token": "r".repeat(200_000)}).to_string();
    let endpoint = serve(StatusCode::OK, (header::CONTENT_TYPE, "application/json"), body.into()).await?;
    let credential = oauth2(json!({"token_url": format!("http://{}/", endpoint.address)}));
    tenant.call("PUT", "credentials/api", &credential).await?;
    let url = format!("http://{}/", harness.sink.address());
    tenant.set_destination("api", &json!({"url": url, "credential": "api"})).await?;
    tenant.call("POST", "messages", &json!({"destination": tenant.destination("api"), "body": 1})).await?;
    let status = async || tenant.call("GET", "credentials/api", &Value::Null).await?.json();
    let has_ended = |status: &Value| status["error"].is_string() || !harness.sink.received().is_empty();
    let status = wait::until("the token request ends", status, has_ended).await?;
    assert!(status["error"].to_string().contains("a token of more than"), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_blocks_are_not_decoded_to_their_end() -> anyhow::Result<()> {
    let gzip = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(bytes).and_then(|()| encoder.finish())
    };
    // Empty stored blocks follow the header. They are the quickest to decode, and count like any others.
    let mut padded = gzip(b"the content")?;
    padded.splice(10..10, [0, 0, 0, 0xff, 0xff].repeat(200_000));
    let server = serve(StatusCode::BAD_GATEWAY, (header::CONTENT_ENCODING, "gzip, gzip"), gzip(&padded)?).await?;
    let (_harness, tenant) = start().await?;
    let message = attempt(&tenant, format!("http://{}/", server.address)).await?.to_string();
    assert!(message.contains("HTTP 502") && !message.contains("the content"), "{message}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn interim_responses_are_not_skipped_without_end() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (_harness, tenant) = start().await?;
    let server = async {
        let (mut stream, _) = listener.accept().await?;
        // A response that precedes its request is another error. Readiness alone can be reported too early.
        stream.read_u8().await?;
        let responses = "HTTP/1.1 102 Processing\r\n\r\n".repeat(20_000) + "HTTP/1.1 204 No Content\r\n\r\n";
        // The host closes the connection early.
        let _ = stream.write_all(responses.as_bytes()).await;
        anyhow::Ok(stream)
    };
    let (message, _stream) = tokio::try_join!(attempt(&tenant, format!("http://{}/", listener.local_addr()?)), server)?;
    assert!(message["error"].to_string().contains("too many interim responses"), "{message}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn long_redirect_is_not_followed() -> anyhow::Result<()> {
    let location = format!("?{}", "b&".repeat(10_000));
    let server = serve(StatusCode::TEMPORARY_REDIRECT, (header::LOCATION, &location), Vec::new()).await?;
    let (_harness, tenant) = start().await?;
    let message = attempt(&tenant, format!("http://{}/?a=1", server.address)).await?;
    assert!(message["error"].to_string().contains("not a valid URL"), "{}", message["error"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_that_issue_each_other_are_not_tried_in_every_order() -> anyhow::Result<()> {
    // All have the same name, so each could be the issuer of any other.
    let mut parameters = CertificateParams::new(["localhost".to_owned()])?;
    let key = KeyPair::generate()?;
    let mut chain = vec![parameters.self_signed(&key)?.der().clone()];
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    for _ in 0..12 {
        chain.push(parameters.self_signed(&KeyPair::generate()?)?.der().clone());
    }
    let (harness, tenant) = start().await?;
    let key = key.serialize_der().try_into().map_err(anyhow::Error::msg)?;
    let server = TlsProxy::start_with(chain, key, harness.sink.address()).await?;
    let message = attempt(&tenant, format!("https://{}/", server.address)).await?;
    // With all of them, the search ends only when it has used up its 200,000 steps.
    assert!(message["error"].to_string().contains("unknown issuer"), "{}", message["error"]);
    Ok(())
}
