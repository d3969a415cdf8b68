//! Address filter that prevents server-side request forgery (SSRF).
//!
//! Invariants:
//! - The guard checks the socket address about to be dialled, never a hostname or URL. Alternative notations and DNS
//!   rebinding cannot bypass it.
//! - The rules are fixed at startup, so pooled connections need no recheck.
//! - The host's own listeners are denied even in allowed networks.
//!
//! The guard cannot detect a public address that leads back to this host through port forwarding or a proxy. That must
//! be prevented at the network level.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use ipnet::IpNet;

/// Networks denied by default:
///
/// - IANA special-purpose ranges: loopback, private, shared, link-local (including cloud metadata), documentation,
///   benchmarking, multicast, reserved, and IPv6 ranges that embed IPv4 addresses
///   (<https://www.iana.org/assignments/iana-ipv6-special-registry/>).
/// - Deprecated ranges that some networks still route internally.
/// - Azure's platform endpoint, which has a public address
///   (<https://learn.microsoft.com/azure/virtual-network/what-is-ip-address-168-63-129-16>).
const DENIED_NETWORKS: [&str; 34] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "168.63.129.16/32",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "192.88.99.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "224.0.0.0/4",
    "240.0.0.0/4",
    "::/128",
    "::1/128",
    "::/96",
    "::ffff:0:0/96",
    "64:ff9b::/96",
    "64:ff9b:1::/48",
    "100::/64",
    "2001::/32",
    "2001:2::/48",
    "2001:10::/28",
    "2001:db8::/32",
    "2002::/16",
    "3fff::/20",
    "5f00::/16",
    "fc00::/7",
    "fe80::/10",
    "fec0::/10",
    "ff00::/8",
];

/// Decides which addresses may be dialled.
#[derive(Debug)]
pub struct SsrfGuard {
    denied: Vec<IpNet>,
    allowed: Vec<IpNet>,
    own_listeners: Vec<SocketAddr>,
}

/// Reason why the guard denied an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressDenied {
    /// The address is in a non-public network that the operator has not allowed.
    #[error(
        "the address {address} is in {network}, which is not a public network: allow it with `publish.allow_networks` \
         (for a tenant's own URL, or one outside a destination's base URL, `publish.tenant_networks`)"
    )]
    Network {
        /// The denied address.
        address: IpAddr,
        /// The denied network that contains it.
        network: IpNet,
    },
    /// The address is one of this host's listeners.
    #[error("the address {0} is a listener of this host")]
    OwnListener(SocketAddr),
}

/// An entry of the allowed networks that cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a network in CIDR notation")]
pub struct InvalidNetwork(String);

impl SsrfGuard {
    /// Creates a guard that allows public addresses and `allow_networks`, except for `own_listeners`.
    ///
    /// # Errors
    ///
    /// Fails if an entry of `allow_networks` is not in CIDR notation.
    pub fn new(allow_networks: &[String], own_listeners: &[SocketAddr]) -> Result<Self, InvalidNetwork> {
        Ok(Self {
            denied: DENIED_NETWORKS.into_iter().map(parse_network).collect::<Result<_, _>>()?,
            allowed: allow_networks.iter().map(|text| parse_network(text)).collect::<Result<_, _>>()?,
            own_listeners: own_listeners.iter().copied().map(canonical).collect(),
        })
    }

    /// Checks whether `address` may be dialled. IPv4-mapped IPv6 addresses are treated as IPv4.
    ///
    /// # Errors
    ///
    /// `AddressDenied::Network` if it is in a denied network and in no allowed one, and
    /// `AddressDenied::OwnListener` if it leads to one of this host's listeners.
    pub fn check(&self, address: SocketAddr) -> Result<(), AddressDenied> {
        let address = canonical(address);
        let ip = address.ip();
        let is_allowed = self.allowed.iter().any(|network| network.contains(&ip));
        // The network comes first, so that trying private addresses does not reveal which of them is this host.
        if let Some(network) = self.denied.iter().find(|network| !is_allowed && network.contains(&ip)) {
            return Err(AddressDenied::Network { address: ip, network: *network });
        }
        if self.own_listeners.iter().any(|listener| reaches(address, *listener)) {
            return Err(AddressDenied::OwnListener(address));
        }
        Ok(())
    }
}

fn parse_network(text: &str) -> Result<IpNet, InvalidNetwork> {
    text.parse().map_err(|_| InvalidNetwork(text.to_owned()))
}

/// Converts an IPv4-mapped IPv6 address to IPv4, as the operating system does when connecting.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns `true` if connecting to `address` would reach `listener`.
///
/// A wildcard listener is reachable on every local address, and the unspecified address connects to loopback.
fn reaches(address: SocketAddr, listener: SocketAddr) -> bool {
    if address.port() != listener.port() {
        return false;
    }
    let dialled = match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => ip,
    };
    dialled == listener.ip() || (listener.ip().is_unspecified() && is_local_address(dialled))
}

/// Tests whether `ip` is local by binding to it. Called only when the port matches a listener.
fn is_local_address(ip: IpAddr) -> bool {
    ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok()
}

#[cfg(test)]
mod tests;
