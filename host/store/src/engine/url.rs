//! Database URLs and their TLS options.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::counter;
use sqlx::ConnectOptions as _;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use url::Url;

use super::dialect::Engine;

const MODE_PARAMETERS: [&str; 2] = ["sslmode", "ssl-mode"];
const CA_PARAMETERS: [&str; 2] = ["sslrootcert", "ssl-ca"];
const IDENTITY_PARAMETERS: [&str; 4] = ["sslcert", "ssl-cert", "sslkey", "ssl-key"];
const MYSQL_PARAMETERS: &[&str] = &["socket", "dialect"];
const POSTGRES_PARAMETERS: &[&str] = &["host", "port", "user", "application_name", "options"];

/// A URL of the form `postgres://user:password@host:port/database` or `mysql://user:password@host:port/database`.
///
/// The `Debug` output and parse errors omit credentials. `docs/reference/databases.md` lists the parameters.
#[derive(Clone)]
pub struct DatabaseUrl(Arc<Parsed>);

struct Parsed {
    options: Options,
    tls: Option<TlsMode>,
    tidb_dialect: bool,
    round_trips: AtomicU64,
}

/// Connection options for the driver.
pub(super) enum Options {
    MySql(Box<MySqlConnectOptions>),
    Postgres(Box<PgConnectOptions>),
}

/// TLS modes, under the names that either server's own client uses.
#[derive(Clone, Copy, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
enum TlsMode {
    #[strum(serialize = "disable", serialize = "disabled")]
    Disable,
    #[strum(serialize = "prefer", serialize = "preferred")]
    Prefer,
    #[strum(serialize = "require", serialize = "required")]
    Require,
    #[strum(serialize = "verify-ca", serialize = "verify_ca")]
    VerifyCa,
    #[strum(serialize = "verify-full", serialize = "verify_identity")]
    VerifyFull,
}

impl TlsMode {
    /// Determines the mode. The drivers ignore a CA unless told to verify, so naming one turns verification on.
    fn resolve(mode: Option<&str>, ca: Option<&str>) -> Result<Option<Self>, String> {
        let invalid = |_| "invalid sslmode: expected disable, prefer, require, verify-ca or verify-full".to_owned();
        Ok(match (mode.map(Self::from_str).transpose().map_err(invalid)?, ca) {
            (None | Some(Self::Prefer), Some(_)) => Some(Self::VerifyFull),
            (Some(Self::Require), Some(_)) => Some(Self::VerifyCa),
            (mode, _) => mode,
        })
    }

    fn for_drivers(self) -> (MySqlSslMode, PgSslMode) {
        match self {
            Self::Disable => (MySqlSslMode::Disabled, PgSslMode::Disable),
            Self::Prefer => (MySqlSslMode::Preferred, PgSslMode::Prefer),
            Self::Require => (MySqlSslMode::Required, PgSslMode::Require),
            Self::VerifyCa => (MySqlSslMode::VerifyCa, PgSslMode::VerifyCa),
            Self::VerifyFull => (MySqlSslMode::VerifyIdentity, PgSslMode::VerifyFull),
        }
    }
}

impl DatabaseUrl {
    /// Returns the number of requests sent on all connections made from this URL and its clones, excluding logins.
    pub fn round_trips(&self) -> u64 {
        self.0.round_trips.load(Ordering::Relaxed)
    }

    pub(super) fn count_round_trip(&self) {
        self.0.round_trips.fetch_add(1, Ordering::Relaxed);
        counter!("forebay_store_round_trips_total").increment(1);
    }

    /// Returns the engine to assume before the server has been probed.
    pub(crate) fn engine(&self) -> Engine {
        match self.options() {
            Options::MySql(_) => Engine::MYSQL_BASIC,
            Options::Postgres(_) => Engine::Postgres,
        }
    }

    pub(super) fn options(&self) -> &Options {
        &self.0.options
    }

    /// Returns `true` if the server is to be used without the features that TiDB lacks, even if it has them.
    pub(super) fn has_tidb_dialect(&self) -> bool {
        self.0.tidb_dialect
    }

    /// Returns `true` if the server is on another machine and the URL does not say how to protect the connection.
    pub(super) fn lacks_tls_mode(&self) -> bool {
        let (host, ..) = self.address();
        let is_loopback = host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        self.0.tls.is_none() && !(is_loopback || host == "localhost" || host.starts_with('/'))
    }

    /// Returns the database name.
    pub(crate) fn database(&self) -> &str {
        self.address().2.unwrap_or_default()
    }

    fn address(&self) -> (&str, u16, Option<&str>) {
        match self.options() {
            Options::MySql(options) => (options.get_host(), options.get_port(), options.get_database()),
            Options::Postgres(options) => (options.get_host(), options.get_port(), options.get_database()),
        }
    }
}

impl FromStr for DatabaseUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, after_scheme) = text.split_once("://").unwrap_or_default();
        let own_parameters = match scheme {
            "mysql" | "mariadb" => MYSQL_PARAMETERS,
            "postgres" | "postgresql" => POSTGRES_PARAMETERS,
            _ => return Err(invalid("unsupported URL scheme")),
        };
        // An unescaped delimiter ends the authority early. Parts of the password would then be taken for the host or
        // the database name, and appear in DNS queries and errors.
        if after_scheme.split_once(['/', '?', '#']).is_some_and(|(_, rest)| rest.contains('@')) {
            return Err(malformed());
        }
        let mut url = Url::parse(text).map_err(|_| malformed())?;
        if url.path().len() <= 1 {
            return Err(invalid("missing database name"));
        }
        let mut parameters: Vec<(String, String)> = url.query_pairs().into_owned().collect();
        // The drivers ignore unknown parameters, so a typo would turn verification off.
        let known = [&MODE_PARAMETERS[..], &CA_PARAMETERS, &IDENTITY_PARAMETERS, own_parameters].concat();
        if let Some((name, _)) = parameters.iter().find(|(name, _)| !known.contains(&name.as_str())) {
            return Err(format!("unknown URL parameter `{name}`: expected one of {}", known.join(", ")));
        }
        let mut take = |names: &[&str]| {
            parameters.extract_if(.., |(name, _)| names.contains(&name.as_str())).last().map(|(_, value)| value)
        };
        let (mode, ca, dialect) = (take(&MODE_PARAMETERS), take(&CA_PARAMETERS), take(&["dialect"]));
        if dialect.as_ref().is_some_and(|dialect| dialect != "tidb") {
            return Err("invalid dialect: expected tidb".to_owned());
        }
        let tls = TlsMode::resolve(mode.as_deref(), ca.as_deref())?;
        url.query_pairs_mut().clear().extend_pairs(parameters).extend_pairs(ca.map(|ca| ("ssl-ca", ca)));
        let options = driver_options(&url, tls).map_err(|_| malformed())?;
        Ok(Self(Arc::new(Parsed { options, tls, tidb_dialect: dialect.is_some(), round_trips: AtomicU64::new(0) })))
    }
}

/// Builds the driver's options. Statement logging must stay off, because statements contain data.
fn driver_options(url: &Url, tls: Option<TlsMode>) -> Result<Options, sqlx::Error> {
    let (mysql_mode, postgres_mode) = tls.map(TlsMode::for_drivers).unzip();
    // The drivers would pass the brackets of an IPv6 address to the resolver.
    let bare = |host: &str| host.trim_matches(['[', ']']).to_owned();
    if url.scheme().starts_with("postgres") {
        let options = PgConnectOptions::from_url(url)?.disable_statement_logging();
        let (host, mode) = (bare(options.get_host()), postgres_mode.unwrap_or(options.get_ssl_mode()));
        let name = options.get_application_name().unwrap_or("forebay").to_owned();
        // PgBouncer rejects `extra_float_digits` as a startup parameter.
        let options = options.host(&host).ssl_mode(mode).application_name(&name).extra_float_digits(None);
        return Ok(Options::Postgres(Box::new(options)));
    }
    let options = MySqlConnectOptions::from_url(url)?.disable_statement_logging();
    let (host, mode) = (bare(options.get_host()), mysql_mode.unwrap_or_default());
    Ok(Options::MySql(Box::new(options.host(&host).ssl_mode(mode).charset("utf8mb4").collation("utf8mb4_bin"))))
}

fn invalid(reason: &str) -> String {
    format!("{reason}: expected mysql://user:password@host:port/database or the same with postgres://")
}

fn malformed() -> String {
    invalid("invalid database URL")
        + "; percent-encode special characters in the password (@ as %40, # as %23, / as %2F, ? as %3F, % as %25)"
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, port, _) = self.address();
        write!(formatter, "DatabaseUrl({host}:{port}/{})", self.database())
    }
}
