//! Tests of opening outbound connections, directly or through the egress proxy, to allowed addresses only.

use tokio::net::TcpListener;

use super::*;
use crate::outbound::testing::{DeniedListener, Sink, SinkResponse};

#[tokio::test]
async fn any_denied_address_rejects_the_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let allowed = listener.local_addr().unwrap();
    let denied = SocketAddr::new("127.0.0.2".parse().unwrap(), allowed.port());
    let dialer = Dialer::new(SsrfGuard::new(&["127.0.0.1/32".to_owned()], &[]).unwrap(), None);

    // Simulate DNS rebinding between two attempts.
    let first = dialer.dial(vec![allowed]).await.unwrap();
    let first = net::tcp(&first).unwrap();
    assert_eq!(first.peer_addr().unwrap(), allowed);
    assert!(matches!(dialer.dial(vec![denied]).await, Err(ConnectError::Denied(_))));
    for mixed in [vec![allowed, denied], vec![denied, allowed]] {
        assert!(matches!(dialer.dial(mixed).await, Err(ConnectError::Denied(_))));
    }

    let (_, peer) = listener.accept().await.unwrap();
    assert_eq!(peer, first.local_addr().unwrap(), "only the first dial should connect");
}

#[tokio::test]
async fn only_the_guard_keeps_connections_from_a_denied_listener() {
    let listener = DeniedListener::bind();
    for (allowed, connections) in [("127.0.0.0/8", 0), ("0.0.0.0/32", 1)] {
        let dialer = Dialer::new(SsrfGuard::new(&[allowed.to_owned()], &[]).unwrap(), None);
        let is_connected = dialer.dial(vec![listener.address]).await.is_ok();
        assert_eq!((usize::from(is_connected), listener.take_connections()), (connections, connections), "{allowed}");
    }
}

#[tokio::test]
async fn addresses_are_tried_in_order() {
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let open = listener.local_addr().unwrap();
    let dialer = Dialer::new(SsrfGuard::new(&["127.0.0.0/8".to_owned()], &[]).unwrap(), None);
    assert_eq!(net::tcp(&dialer.dial(vec![closed, open]).await.unwrap()).unwrap().peer_addr().unwrap(), open);
    assert!(matches!(dialer.dial(vec![closed]).await, Err(ConnectError::Dial(_))));
    assert!(matches!(dialer.dial(vec![]).await, Err(ConnectError::NoAddress)));
}

#[tokio::test]
async fn unreachable_records_do_not_hide_a_reachable_one() {
    let mut addresses: Vec<SocketAddr> = (1..=20).map(|host| format!("[2600::{host}]:80").parse().unwrap()).collect();
    let reachable = "1.1.1.1:80".parse().unwrap();
    addresses.push(reachable);
    let connect =
        |address| async move { if address == reachable { Ok(address) } else { std::future::pending().await } };
    assert_eq!(race(addresses, connect).await.unwrap(), reachable);
}

/// Starts a proxy that answers with `status`, and returns it with a dialer that uses it.
async fn proxied(status: u16, allowed: &[&str], bypass: &[&str]) -> (Sink, Dialer) {
    let sink = Sink::start(move |_| SinkResponse::status(status)).await;
    let bypass = bypass.iter().map(|network| network.parse().unwrap()).collect();
    let proxy = Proxy::new(&format!("http://user:p%40ss@{}", sink.address), bypass).unwrap();
    let allowed: Vec<String> = allowed.iter().map(ToString::to_string).collect();
    (sink, Dialer::new(SsrfGuard::new(&allowed, &[]).unwrap(), Some(proxy)))
}

#[tokio::test]
async fn proxy_is_asked_only_for_allowed_addresses() {
    let (mut proxy, dialer) = proxied(200, &["127.0.0.2/32"], &[]).await;
    let denied = DeniedListener::bind();
    let by_name = format!("localhost:{}", denied.address.port());
    for authority in [by_name, denied.address.to_string(), proxy.address.to_string()] {
        let url = format!("http://{authority}/");
        assert!(matches!(dialer.clone().connect(url.parse().unwrap()).await, Err(ConnectError::Denied(_))), "{url}");
    }
    assert_eq!(denied.take_connections(), 0);
    dialer.connect("https://127.0.0.2/".parse().unwrap()).await.unwrap();
    let request = proxy.next().await;
    assert_eq!(request.request_line, "CONNECT 127.0.0.2:443 HTTP/1.1");
    assert_eq!(request.header("proxy-authorization"), Some("Basic dXNlcjpwQHNz"));
}

#[tokio::test]
async fn proxy_never_resolves_names() {
    let (mut proxy, dialer) = proxied(200, &["127.0.0.0/8", "::1/128"], &[]).await;
    dialer.connect("http://localhost/".parse().unwrap()).await.unwrap();
    assert!(proxy.next().await.request_line.split(' ').nth(1).unwrap().parse::<SocketAddr>().is_ok());
}

#[tokio::test]
async fn refusing_proxy_affects_all_but_bypassed_networks() {
    let (proxy, dialer) = proxied(407, &["127.0.0.0/8"], &["127.0.0.1/32"]).await;
    let error = dialer.dial(vec!["127.0.0.2:9".parse().unwrap()]).await.unwrap_err();
    assert_eq!(error.to_string(), "egress proxy failed: HTTP 407: check the credentials in `proxy.url`");
    dialer.dial(vec![proxy.address]).await.unwrap();
}

#[test]
fn certificate_errors_are_readable() {
    use rustls::{CertificateError, OtherError};
    use webpki::Error::CaUsedAsEndEntity;

    let describe = |error: rustls::Error| ConnectError::Tls(io::Error::other(error).into()).to_string();
    for (error, expected) in [
        (CertificateError::UnknownIssuer, "unknown issuer"),
        (CertificateError::Expired, "expired"),
        (CertificateError::Other(OtherError(Arc::new(CaUsedAsEndEntity))), "it is self-signed"),
    ] {
        let text = describe(rustls::Error::InvalidCertificate(error));
        assert!(
            text.starts_with(&format!("TLS handshake failed: certificate verification failed: {expected}")),
            "{text}"
        );
    }
    let other = describe(rustls::Error::DecryptError);
    assert!(other.starts_with("TLS handshake failed: ") && !other.contains("certificate"), "{other}");
}

#[tokio::test]
async fn refusing_proxy_does_not_name_the_address() {
    let (_proxy, dialer) = proxied(403, &["127.0.0.0/8"], &[]).await;
    let error = dialer.dial(vec!["127.1.2.3:9".parse().unwrap()]).await.unwrap_err().to_string();
    assert!(error.contains("HTTP 403") && !error.contains("127.1"), "{error}");
}
