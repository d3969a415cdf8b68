//! The HTTP client for everything that the host sends to tenants' and providers' URLs.
//!
//! Neither the URLs nor their servers are trusted. A [`Pool`] keeps connections alive, a [`Dialer`] opens them, and the
//! [`SsrfGuard`] keeps it out of private networks. [`Client`] wraps these for callers that want a buffered response.
//!
//! Invariants:
//! - Every connection's actual address is checked when it is dialled.
//! - Redirects are left to the caller, and only an explicitly configured proxy is used.
//! - Every call has a response size limit and a deadline that covers DNS, connect, TLS, response head and body.
//! - A connection carries one request at a time. It uses HTTP/1.1, unless the request has [`AllowHttp2`].

mod body;
mod channel;
mod client;
mod connect;
mod incoming;
mod meter;
mod outgoing;
mod pool;
mod proxy;
mod resolver;
mod ssrf;
mod tls;

#[cfg(any(test, feature = "test-util"))]
#[doc(hidden)]
pub mod testing;

use std::error::Error as StdError;

use http::HeaderValue;
pub use ipnet::IpNet;

pub use self::body::{BodyError, DecodedBody, check_transfer_coding};
pub use self::channel::{Channels, Counted};
pub use self::client::{CallFailure, Client, ClientError, ClientOptions, Response};
pub use self::connect::{
    ConnectError, Dialer, HTTP2_HINT, UrlRefused, describe_broken_connection, describe_refused_certificate,
    describe_unreadable_head,
};
pub use self::incoming::IncomingBody;
pub use self::pool::{AllowHttp2, Pool, PoolKey, PoolLimits};
pub use self::proxy::Proxy;
pub use self::ssrf::{InvalidNetwork, SsrfGuard};
pub use self::tls::{
    CaFileError, ClientIdentity, IdentityError, TlsConfigError, check_ca_file, client_config, default_authorities,
    default_roots,
};

/// The `user-agent` of a request that sets none.
pub const USER_AGENT: HeaderValue = HeaderValue::from_static(concat!("forebay/", env!("CARGO_PKG_VERSION")));

/// Returns the first error of type `T` in the source chain.
pub fn find_cause<'a, T: StdError + 'static>(error: &'a (dyn StdError + 'static)) -> Option<&'a T> {
    causes(error).find_map(|error| error.downcast_ref())
}

/// Returns the last error in the source chain.
pub fn root_cause<'a>(error: &'a (dyn StdError + 'static)) -> &'a (dyn StdError + 'static) {
    causes(error).last().unwrap_or(error)
}

/// Iterates over `error` and its sources.
fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}
