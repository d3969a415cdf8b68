//! The `[admin]` section.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use forebay_toml_schema::schema::SOCKET_ADDRESS;
use forebay_toml_schema::{Report, section};

/// Minimum length of the admin bearer token, long enough to resist online guessing.
pub const TOKEN_BYTES_MIN: usize = 16;

section! {
    /// Listener for health checks, metrics and the admin API.
    pub struct AdminConfig {
        /// Listen address for health checks, metrics and the admin API.
        #[schemars(extend("format" = SOCKET_ADDRESS))]
        pub listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 8081)),
        /// Bearer token with all permissions, at least 16 characters. Either this or `admin.token_file` is required
        /// unless the listener is bound to loopback, where the host otherwise generates one as `admin.token` in its data
        /// directory.
        #[schemars(length(min = 1))]
        pub token: Option<String> = None,
        /// File with the token on its first line. Alternative to `admin.token`, and preferred to its variable.
        #[schemars(length(min = 1))]
        pub token_file: Option<PathBuf> = None,
        /// PEM file with the certificate chain, leaf first. Makes the listener serve only HTTPS. Reloaded on change.
        #[schemars(length(min = 1))]
        pub tls_cert_file: Option<PathBuf> = None,
        /// PEM file with the certificate's unencrypted private key.
        #[schemars(length(min = 1))]
        pub tls_key_file: Option<PathBuf> = None,
    }
}

impl AdminConfig {
    /// Returns `true` if a token is configured, as it must be unless the listener is bound to loopback.
    pub fn has_token(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    pub(super) fn check(&self, report: &mut Report) {
        let is_valid =
            |token: &str| token.len() >= TOKEN_BYTES_MIN && token.bytes().all(|byte| byte.is_ascii_graphic());
        match (&self.token, &self.token_file) {
            (Some(token), None) if !is_valid(token) => {
                let reason = format!("must be at least {TOKEN_BYTES_MIN} visible ASCII characters");
                report.reject("admin.token", reason);
            }
            // The variable also holds the CLI's token, so an operator's shell has it when running `doctor` or `serve`.
            (Some(_), Some(_)) if !report.is_overridden("admin.token") => {
                report.reject("admin.token_file", "must not be set together with `admin.token`");
            }
            _ => {}
        }
        if !self.has_token() && !self.listen.ip().is_loopback() {
            let reason = "is not a loopback address: set `admin.token` or `admin.token_file`, or listen on 127.0.0.1";
            report.reject("admin.listen", reason);
        }
    }
}
