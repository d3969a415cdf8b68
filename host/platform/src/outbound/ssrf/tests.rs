//! Tests of the address filter that prevents server-side request forgery (SSRF).

use super::*;

fn socket(text: &str) -> SocketAddr {
    let ip = text.parse::<IpAddr>().unwrap_or_else(|_| panic!("{text}"));
    SocketAddr::new(ip, 443)
}

fn guard(allow: &[&str], listeners: &[&str]) -> SsrfGuard {
    let allow: Vec<String> = allow.iter().map(|&network| network.to_owned()).collect();
    let listeners: Vec<SocketAddr> = listeners.iter().map(|listener| listener.parse().unwrap()).collect();
    SsrfGuard::new(&allow, &listeners).unwrap()
}

#[test]
fn denies_first_and_last_address_of_each_range() {
    let guard = guard(&[], &[]);
    for network in DENIED_NETWORKS {
        let network: IpNet = network.parse().unwrap();
        for ip in [network.network(), network.broadcast()] {
            let denied = guard.check(SocketAddr::new(ip, 443));
            assert!(matches!(denied, Err(AddressDenied::Network { .. })), "{ip} of {network}: {denied:?}");
        }
    }
}

#[test]
fn allows_adjacent_public_addresses() {
    let guard = guard(&[], &[]);
    for public in [
        "1.0.0.0",
        "9.255.255.255",
        "11.0.0.0",
        "100.63.255.255",
        "100.128.0.0",
        "126.255.255.255",
        "128.0.0.1",
        "169.253.255.255",
        "169.255.0.0",
        "172.15.255.255",
        "172.32.0.0",
        "192.0.1.0",
        "192.167.255.255",
        "192.169.0.0",
        "198.17.255.255",
        "198.20.0.0",
        "203.0.112.255",
        "223.255.255.255",
        "8.8.8.8",
        "2001:4860:4860::8888",
        "2606:4700::1111",
        "2003::1",
        "fbff::1",
    ] {
        assert_eq!(guard.check(socket(public)), Ok(()), "{public}");
    }
}

#[test]
fn embedded_ipv4_cannot_bypass_guard() {
    let strict = guard(&[], &[]);
    for address in
        ["::ffff:127.0.0.1", "::ffff:10.1.2.3", "::127.0.0.1", "64:ff9b::7f00:1", "64:ff9b:1::a00:1", "2002:7f00:1::"]
    {
        assert!(strict.check(socket(address)).is_err(), "{address}");
    }
    assert_eq!(strict.check(socket("::ffff:8.8.8.8")), Ok(()));
    assert_eq!(guard(&["10.0.0.0/8"], &[]).check(socket("::ffff:10.1.2.3")), Ok(()));
}

#[test]
fn denies_deprecated_ranges_and_azure_endpoint() {
    let strict = guard(&[], &[]);
    for address in ["fec0::1", "2001:2::1", "2001:10::1", "2001:1f:ffff::1", "168.63.129.16", "::ffff:168.63.129.16"] {
        assert!(strict.check(socket(address)).is_err(), "{address}");
    }
    for public in ["2001:2:1::1", "2001:4860:4860::8888", "168.63.129.15"] {
        assert_eq!(strict.check(socket(public)), Ok(()), "{public}");
    }
}

#[test]
fn allow_networks_exempts_only_listed_ranges() {
    let guard = guard(&["10.1.0.0/16", "fd00::/8"], &[]);
    assert_eq!(guard.check(socket("10.1.2.3")), Ok(()));
    assert_eq!(guard.check(socket("fd12::1")), Ok(()));
    for still_denied in ["10.2.0.1", "127.0.0.1", "169.254.169.254", "fc00::1"] {
        assert!(guard.check(socket(still_denied)).is_err(), "{still_denied}");
    }
    assert!(SsrfGuard::new(&["10.1.2.3".to_owned()], &[]).is_err(), "a prefix length is required");
}

#[test]
fn own_listeners_are_denied_in_allowed_networks() {
    let guard = guard(&["0.0.0.0/0", "::/0"], &["127.0.0.1:443"]);
    for local in ["127.0.0.1", "::ffff:127.0.0.1", "0.0.0.0"] {
        assert!(matches!(guard.check(socket(local)), Err(AddressDenied::OwnListener(_))), "{local}");
    }
    assert_eq!(guard.check(socket("127.0.0.2")), Ok(()), "another address");
    assert_eq!(guard.check("127.0.0.1:444".parse().unwrap()), Ok(()), "another port");
}

#[test]
fn wildcard_listener_denies_all_local_addresses() {
    for wildcard in ["0.0.0.0:443", "[::]:443"] {
        let guard = guard(&["0.0.0.0/0", "::/0"], &[wildcard]);
        for local in ["127.0.0.1", "127.9.9.9", "0.0.0.0", "::1", "::"] {
            assert!(matches!(guard.check(socket(local)), Err(AddressDenied::OwnListener(_))), "{local} at {wildcard}");
        }
        assert_eq!(guard.check(socket("198.51.100.7")), Ok(()), "not a local address");
    }
}
