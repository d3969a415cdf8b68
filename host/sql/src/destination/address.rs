//! Parses the URL of a SQL destination, which is another application's database, and logs in to it.
//!
//! The URL has the same syntax as that of the host's own database, but it is stored as plain text. It may therefore
//! contain no password, which comes from a credential instead. Every address is checked by the same [`SsrfGuard`] as
//! outbound HTTP.

use std::net::SocketAddr;

use forebay_platform::env;
use forebay_platform::outbound::SsrfGuard;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::timeout_at;

use super::mysql::{self, MySql};
use super::postgres::Postgres;
use super::{Server, Session};
use crate::meter::Meter;
use crate::postgres::tls;
use crate::url::{Address, Options};
use crate::{Class, DatabaseUrl, SqlError};

/// The URL parameters that a destination may have. Of those that the host's own database allows, these can neither hold
/// a secret nor name another server.
const PARAMETERS: [&str; 9] = [
    "application_name",
    "channel_binding",
    "connect_timeout",
    "options",
    "require_auth",
    "sslcert",
    "sslkey",
    "sslmode",
    "sslrootcert",
];

/// A user name and its password.
#[derive(Clone, PartialEq, Eq)]
pub struct Account {
    /// Replaces any user in the URL.
    pub user: String,
    /// May be empty.
    pub password: String,
}

/// Where and as whom to log in.
#[derive(Clone)]
pub struct ServerAddress {
    url: DatabaseUrl,
    /// Kept separately, because sqlx's options for MySQL have no getter for the password.
    password: String,
}

/// Failure to log in. The message is stored where tenants can read it, so only the source names the server.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The guard has denied an address.
    #[error("the database's address is not allowed: add its network to `publish.allow_networks`")]
    Denied,
    /// The destination's credential is missing or unusable, so no login was tried. The message says what to do.
    #[error("{0}")]
    NoAccount(String),
    /// The server has refused the account.
    #[error("the database has refused the login (the log says why): check the destination's `credential` and `url`")]
    Refused(#[source] SqlError),
    /// No server has answered.
    #[error("cannot connect to the database (the log says why)")]
    Unreachable(#[source] SqlError),
}

impl ConnectError {
    /// Returns the message for an operator.
    pub fn explain(&self) -> String {
        match self {
            Self::Denied | Self::NoAccount(_) => self.to_string(),
            Self::Refused(error) => error.to_string(),
            Self::Unreachable(error) => format!("{error}{}", tls::advice(&error.to_string())),
        }
    }
}

impl ServerAddress {
    /// Parses the URL of a destination. The `PG*` variables are ignored, because they describe the host's own database.
    ///
    /// # Errors
    ///
    /// Returns what is wrong with the URL, without quoting it.
    pub fn parse(url: &str, account: Option<&Account>) -> Result<Self, SqlError> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (user, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        if user.contains([':', '/', '?']) {
            return Err(SqlError::unusable(
                "a password in it would be stored in plain text: run `forebay credential set NAME --shared basic`, and \
                 set `credential=NAME`",
            ));
        }
        if location.starts_with(['/', '%', ':']) {
            return Err(SqlError::unusable("it needs a host, because a Unix socket cannot be a destination"));
        }
        let query = location.split_once('?').map_or("", |(_, query)| query);
        if url::form_urlencoded::parse(query.as_bytes()).any(|(name, _)| !PARAMETERS.contains(&&*name)) {
            return Err(SqlError::unusable(format!("it may only have the parameters {}", PARAMETERS.join(", "))));
        }
        let login = match account {
            Some(Account { user, password }) => {
                [user, password].map(|part| utf8_percent_encode(part, NON_ALPHANUMERIC).to_string()).join(":")
            }
            None => user.to_owned(),
        };
        // A wildcard in `~/.pgpass` would give this server the password of the host's own database.
        let environment = |variable: &str| (variable == "PGPASSFILE").then(|| "/nonexistent".to_owned());
        let url = DatabaseUrl::parse(&format!("{scheme}://{login}@{location}"), environment)
            .map_err(|error| SqlError::unusable(error.to_string()))?;
        Ok(Self { url, password: account.map(|account| account.password.clone()).unwrap_or_default() })
    }

    /// Logs in to the first server that answers. Of several hosts, that is the first one that accepts writes.
    ///
    /// # Errors
    ///
    /// Fails if `guard` denies any address that it comes to, or with the error of the last server.
    pub async fn connect(&self, guard: &SsrfGuard) -> Result<Session, ConnectError> {
        let url = &self.url;
        let mut last_error = SqlError::unusable("the host has no address");
        for host in url.hosts() {
            let addresses = match url.resolve(host).await {
                Ok(addresses) => addresses,
                Err(error) => {
                    last_error = error.into();
                    continue;
                }
            };
            for address in addresses {
                let Some(socket) = url.socket_address(address).filter(|socket| guard.check(*socket).is_ok()) else {
                    return Err(ConnectError::Denied);
                };
                // The server is not trusted, so the meter bounds what it may send, from the login on.
                let meter = Meter::new();
                match timeout_at(env::deadline(url.connect_timeout()), self.log_in(address, socket, &meter)).await {
                    Ok(Ok(server)) => {
                        // The next connection tries this address first.
                        url.prefer(address);
                        return Ok(Session {
                            server,
                            meter,
                            has_receipts: false,
                            has_format_0: None,
                            is_idle: true,
                            may_be_running: false,
                        });
                    }
                    Ok(Err(error)) if is_refused_login(&error) => return Err(ConnectError::Refused(error)),
                    Ok(Err(error)) => last_error = error,
                    Err(_elapsed) => last_error = SqlError::new(Class::Disconnected, "the server does not answer"),
                }
            }
        }
        Err(ConnectError::Unreachable(last_error))
    }

    async fn log_in(&self, address: Address, socket: SocketAddr, meter: &Meter) -> Result<Server, SqlError> {
        let mut server = match self.url.options(address) {
            Options::Postgres(login) => Server::Postgres(Box::new(Postgres::connect(*login, meter.clone()).await?)),
            Options::MySql(options) => {
                let (tls, host) = self.url.mysql_tls(address);
                let login = mysql::Login {
                    address: socket,
                    host,
                    tls,
                    user: options.get_username().to_owned(),
                    password: self.password.clone(),
                    database: self.url.database().to_owned(),
                };
                Server::MySql(Box::new(MySql::connect(login, meter.clone()).await?))
            }
        };
        if self.url.hosts().len() > 1 {
            let is_read_only = match &mut server {
                Server::Postgres(server) => server.is_read_only().await?,
                Server::MySql(server) => server.is_read_only().await?,
            };
            if is_read_only {
                return Err(SqlError::new(Class::NotPrimary, "the server is read-only"));
            }
        }
        Ok(server)
    }
}

/// Returns `true` if a login cannot succeed until an operator changes the account or the destination.
fn is_refused_login(error: &SqlError) -> bool {
    match error.code() {
        // A wrong password, user or database, on PostgreSQL and then on MySQL.
        Some("28P01" | "28000" | "3D000" | "1044" | "1045" | "1049" | "1698") => true,
        // An account that is locked, or whose password has expired.
        Some("1820" | "1862" | "3118" | "3955" | "4151") => true,
        // The server does not accept this address, this method of authentication, or a connection without TLS.
        Some("1130" | "1251" | "3159") => true,
        Some(_) => false,
        // The host itself has given up, for example over a method of authentication that it does not support.
        None => error.class() == Class::Unusable,
    }
}
