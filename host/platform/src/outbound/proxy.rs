//! Tunnels through an HTTP egress proxy.
//!
//! The `CONNECT` request names the IP address that the guard checked. Given a hostname, the proxy would resolve it
//! again, and DNS rebinding could lead it into a private network. An operator whose proxy guards against that itself
//! can [leave names to it](Proxy::resolves_names).

use std::io;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use forebay_core::model::url;
use http::Uri;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::net::Socket;
use crate::secrets::Secret;

/// Maximum size of the proxy's response head, in bytes.
const HEAD_BYTES_MAX: usize = 8 * 1024;

/// Returns the `Proxy-Authorization` line for the percent-encoded `user[:password]` of a URL.
fn authorization_header(credentials: &str) -> Secret {
    let mut decoded: Vec<u8> = percent_decode_str(credentials).collect();
    // Basic authentication needs the colon even without a password.
    if !credentials.contains(':') {
        decoded.push(b':');
    }
    Secret::new(format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode(decoded)).into_bytes())
}

/// An HTTP proxy that supports `CONNECT`.
#[derive(Debug, Clone)]
pub struct Proxy {
    /// The proxy's URL, without credentials.
    pub(super) url: Uri,
    /// The complete `Proxy-Authorization` header line.
    authorization: Option<Secret>,
    bypass: Vec<IpNet>,
    /// Whether `CONNECT` has the host's name, whose addresses only the proxy then checks.
    pub resolves_names: bool,
}

impl Proxy {
    /// Parses `http://[user:password@]host[:port]`. Addresses in `bypass` are dialled directly.
    ///
    /// Returns `None` if the URL has any other form.
    pub fn new(text: &str, bypass: Vec<IpNet>) -> Option<Self> {
        let rest = text.strip_prefix("http://")?;
        let (credentials, address) = rest.rsplit_once('@').unzip();
        let url = url::parse(&format!("http://{}", address.unwrap_or(rest))).ok()?;
        if url.path() != "/" || url.query().is_some() {
            return None;
        }
        Some(Self { url, authorization: credentials.map(authorization_header), bypass, resolves_names: false })
    }

    pub(super) fn has_bypass(&self) -> bool {
        !self.bypass.is_empty()
    }

    /// Returns `true` if connections to `ip` go through the proxy.
    pub(super) fn applies_to(&self, ip: IpAddr) -> bool {
        !self.bypass.iter().any(|network| network.contains(&ip))
    }

    /// Turns a connection to the proxy into a tunnel to `target`.
    pub(super) async fn tunnel(&self, stream: &mut Socket, target: &str) -> io::Result<()> {
        let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        let authorization = self.authorization.as_ref().map_or(&[][..], Secret::expose);
        stream.write_all(&[request.as_bytes(), authorization, b"\r\n"].concat()).await?;
        // Unbuffered, because everything after the head belongs to the tunnel.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            if head.len() == HEAD_BYTES_MAX {
                return Err(io::Error::other("response head is too long"));
            }
            head.push(stream.read_u8().await?);
        }
        let status = String::from_utf8_lossy(&head).split_whitespace().nth(1).and_then(|code| code.parse::<u16>().ok());
        Err(io::Error::other(match status {
            Some(200..=299) => return Ok(()),
            Some(407) => "HTTP 407: check the credentials in `proxy.url`".to_owned(),
            Some(403) if !self.resolves_names => {
                "HTTP 403: check that the proxy allows the destination. If it allows names, set `proxy.resolves_names`"
                    .to_owned()
            }
            Some(status) => format!("HTTP {status}: check that the proxy allows and can reach the destination"),
            None => "response is not HTTP: check `proxy.url`".to_owned(),
        }))
    }
}
