//! Publishing to an HTTPS destination.

use forebay_testkit::database::{Backend, DatabaseServer, ServerOptions};
use forebay_testkit::github::push_body;
use forebay_testkit::{apply, local_servers};
use http::StatusCode;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::harness::{Harness, NO_EGRESS, event_ids, signed};
use crate::support::received;
use crate::support::tls::{TlsProxy, ca_file};
use crate::support::wait;

/// Edits the configuration file. The change takes effect at the next start.
fn reconfigure(harness: &Harness, from: &str, to: &str) -> anyhow::Result<()> {
    let before = std::fs::read_to_string(&harness.deployment.host.config)?;
    assert!(before.contains(from), "{before}");
    Ok(std::fs::write(&harness.deployment.host.config, before.replace(from, to))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn https_delivery_is_tunnelled_through_egress_proxy() -> anyhow::Result<()> {
    let egress = TcpListener::bind("127.0.0.1:0").await?;
    let mut harness = Harness::prepare(&["github"], "").await?;
    let server = TlsProxy::start(harness.sink.address()).await?;
    // Nothing listens on this port, so only the tunnel leads to the server.
    reconfigure(&harness, &format!("http://{}", harness.sink.address()), "https://127.0.0.1:9")?;
    reconfigure(&harness, NO_EGRESS, "")?;
    let settings = format!("[proxy]\nurl = 'http://{}'\n[publish]\nca_file = {:?}\n", egress.local_addr()?, ca_file());
    reconfigure(&harness, "[publish]\n", &settings)?;
    harness.restart().await?;
    harness.deliver(&signed("one", "push", push_body(1, 2_000))).await?;
    let tunnel = async {
        let (mut client, _) = egress.accept().await?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(client.read_u8().await?);
        }
        assert!(head.starts_with(b"CONNECT 127.0.0.1:9 "));
        client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await?;
        tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server.address).await?).await
    };
    tokio::select! {
        closed = tunnel => anyhow::bail!("the tunnel closed: {closed:?}"),
        settled = harness.settle() => settled?,
    };
    assert_eq!(harness.sink.received()[0].headers["forebay-tenant"], "demo");
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn machines_authorities_count_for_destinations_and_the_database() -> anyhow::Result<()> {
    let options = ServerOptions { tls: true, ..ServerOptions::default() };
    let server = DatabaseServer::start_with(Backend::current().product().unwrap(), options)?;
    let url = server.create_database()?.replace("127.0.0.1", "localhost") + "?sslrootcert=system";
    let mut harness = Harness::prepare(&["github"], "").await?;
    let proxy = TlsProxy::start(harness.sink.address()).await?;
    reconfigure(&harness, &format!("http://{}", harness.sink.address()), &format!("https://{}", proxy.address))?;
    let bundle = harness.deployment.path().join("bundle.pem");
    // The second file was saved with a byte order mark.
    let authorities = [std::fs::read_to_string(server.ca_file())?, std::fs::read_to_string(ca_file())?];
    std::fs::write(&bundle, authorities.join("\u{feff}"))?;
    harness
        .deployment
        .host
        .env
        .extend([("SSL_CERT_FILE", bundle.display().to_string()), ("FOREBAY_DATABASE_URL", url)]);
    harness.restart().await?;
    harness.deliver(&signed("one", "push", push_body(1, 2_000))).await?;
    harness.settle().await?;
    assert_eq!(received::messages(&harness.sink).len(), 1);
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn https_delivery_requires_trusted_ca() -> anyhow::Result<()> {
        let mut harness = Harness::prepare(&["github"], "").await?;
        let proxy = TlsProxy::start(harness.sink.address()).await?;
        reconfigure(&harness, &format!("http://{}", harness.sink.address()), &format!("https://{}", proxy.address))?;
        harness.restart().await?;
        let response = harness.deliver(&signed("one", "push", push_body(1, 2_000))).await?;
        assert_eq!(response.status, StatusCode::ACCEPTED, "{:?}", response.body);
        let event = event_ids(&response)?.remove(0);
        let attempted = |event: &Value| event["messages"][0]["state"] == "retrying";
        let event_detail =
            wait::until("an attempt fails", async || harness.admin().event(&event).await, attempted).await?;
        let message = event_detail["messages"][0]["id"].as_str().expect("missing message ID").to_owned();
        let detail = harness.admin().get(&format!("/api/v1/messages/{message}")).await?;
        assert!(detail["error"].as_str().is_some_and(|error| error.starts_with("TLS handshake failed")), "{detail}");
        assert!(harness.sink.received().is_empty(), "sent a message to an untrusted server");

        assert!(harness.stop().await?.success());
        reconfigure(&harness, "[publish]\n", &format!("[publish]\nca_file = {:?}\n", ca_file()))?;
        harness.restart().await?;
        harness.settle().await?;
        let detail = harness.admin().get(&format!("/api/v1/messages/{message}")).await?;
        assert_eq!(detail["state"], "published", "{detail}");
        assert_eq!(received::messages(&harness.sink).len(), 1);
        assert!(harness.stop().await?.success());
        Ok(())
    }
}
