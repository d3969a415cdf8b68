//! The `[admin]` section.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use forebay_platform::secrets::Secret;
use forebay_settings::schema::SOCKET_ADDRESS;
use forebay_settings::{Report, section};

/// Minimum length of the admin bearer token, long enough to resist online guessing.
pub const TOKEN_BYTES_MIN: usize = 16;

section! {
    /// Listener for health checks, metrics and the admin API.
    pub(super) struct RawAdmin {
        /// Listen address for health checks, metrics and the admin API.
        #[schemars(extend("format" = SOCKET_ADDRESS))]
        pub(super) listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 8081)),
        /// Bearer token with all permissions, at least 16 characters. Either this or `admin.token_file` is required
        /// unless the listener is bound to loopback.
        #[schemars(length(min = 1))]
        token: Option<String> = None,
        /// File with the token on its first line. Alternative to `admin.token`, and preferred to its variable.
        #[schemars(length(min = 1))]
        token_file: Option<String> = None,
        /// PEM file with the certificate chain, leaf first. Makes the listener serve only HTTPS. Reloaded on change.
        #[schemars(length(min = 1))]
        tls_cert_file: Option<PathBuf> = None,
        /// PEM file with the certificate's unencrypted private key.
        #[schemars(length(min = 1))]
        tls_key_file: Option<PathBuf> = None,
    }
}

/// Validated `[admin]` settings.
#[derive(Debug, Clone)]
pub struct AdminConfig {
    /// Listen address.
    pub listen: SocketAddr,
    /// Bearer token source. Always `Some` if the listener is not bound to loopback.
    pub token: Option<TokenSource>,
    /// Certificate chain for TLS.
    pub tls_cert_file: Option<PathBuf>,
    /// Private key for TLS.
    pub tls_key_file: Option<PathBuf>,
}

/// Source of the admin bearer token.
#[derive(Debug, Clone)]
pub enum TokenSource {
    /// The value of `admin.token`.
    Inline(Secret),
    /// The first line of a file.
    File(PathBuf),
}

pub(super) fn check_admin(admin: RawAdmin, report: &mut Report) -> AdminConfig {
    let token = match (admin.token, admin.token_file) {
        (None, None) => None,
        (Some(token), None) => {
            if token.len() < TOKEN_BYTES_MIN || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                let reason = format!("must be at least {TOKEN_BYTES_MIN} visible ASCII characters");
                report.reject("admin.token", reason);
            }
            Some(TokenSource::Inline(Secret::new(token.into_bytes())))
        }
        (None, Some(file)) => Some(TokenSource::File(file.into())),
        (Some(_), Some(file)) => {
            // The variable also holds the CLI's token, so an operator's shell has it when running `doctor` or `serve`.
            if !report.is_overridden("admin.token") {
                report.reject("admin.token_file", "must not be set together with `admin.token`");
            }
            Some(TokenSource::File(file.into()))
        }
    };
    if token.is_none() && !admin.listen.ip().is_loopback() {
        let reason = "is not a loopback address: set `admin.token` or `admin.token_file`, or listen on 127.0.0.1";
        report.reject("admin.listen", reason);
    }
    AdminConfig { listen: admin.listen, token, tls_cert_file: admin.tls_cert_file, tls_key_file: admin.tls_key_file }
}
