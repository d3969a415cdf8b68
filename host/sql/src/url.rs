//! Database URLs: their lists of hosts, their TLS options and their other parameters.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::counter;
use parking_lot::Mutex;
use sqlx::ConnectOptions as _;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use url::{Url, form_urlencoded};

use crate::dialect::Engine;
use crate::error::SqlError;
use crate::postgres::Login;

const MODE_PARAMETERS: [&str; 2] = ["sslmode", "ssl-mode"];
const CA_PARAMETERS: [&str; 2] = ["sslrootcert", "ssl-ca"];
const COMMON_PARAMETERS: [&str; 6] = ["sslcert", "ssl-cert", "sslkey", "ssl-key", "connect_timeout", "allow_unsafe"];
const MYSQL_PARAMETERS: &[&str] = &["socket", "dialect"];
const POSTGRES_PARAMETERS: &[&str] =
    &["host", "hostaddr", "port", "user", "password", "dbname", "application_name", "options"];

/// Parameters of libpq that change nothing here, with the values that describe what Forebay does anyway. An empty list
/// allows any value. Requests have timeouts of their own, so keepalives are not needed.
const LIBPQ_INERT: [(&str, &[&str]); 14] = [
    ("target_session_attrs", &["read-write", "primary", "any"]),
    ("load_balance_hosts", &["disable", "random"]),
    ("client_encoding", &["UTF8", "UTF-8"]),
    ("channel_binding", &["disable", "prefer"]),
    ("gssencmode", &["disable", "prefer"]),
    ("sslnegotiation", &["postgres"]),
    ("sslsni", &["1"]),
    ("sslcompression", &[]),
    ("fallback_application_name", &[]),
    ("keepalives", &[]),
    ("keepalives_idle", &[]),
    ("keepalives_interval", &[]),
    ("keepalives_count", &[]),
    ("tcp_user_timeout", &[]),
];

/// Parameters of libpq that the driver cannot honour, and what to do instead.
const LIBPQ_UNSUPPORTED: [(&str, &str); 9] = [
    ("passfile", "set PGPASSFILE instead"),
    ("service", "put the service's parameters in the URL"),
    ("sslpassword", "use a key file that is not encrypted"),
    ("sslcrl", "remove it; revocation lists are not checked"),
    ("sslcrldir", "remove it; revocation lists are not checked"),
    ("ssl_min_protocol_version", "remove it; TLS 1.2 is the minimum"),
    ("ssl_max_protocol_version", "remove it"),
    ("require_auth", "authenticate the server with sslmode=verify-full"),
    ("requirepeer", "protect the socket's directory instead"),
];

/// Time allowed for each address, unless the URL sets `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same if the URL lists several hosts. A transaction's attempt must outlast it, in order to reach the next host.
const LISTED_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A URL of the form `postgres://user:password@host:port/database` or `mysql://user:password@host:port/database`, with
/// one or more hosts separated by commas.
///
/// The `Debug` output and parse errors omit credentials. `docs/reference/databases.md` lists the parameters.
#[derive(Clone)]
pub struct DatabaseUrl(Arc<Parsed>);

struct Parsed {
    /// Never empty.
    hosts: Vec<Host>,
    tls: Option<TlsMode>,
    tidb_dialect: bool,
    connect_timeout: Duration,
    allowed_unsafe: Vec<String>,
    /// Where the primary was last found.
    preferred: Mutex<Option<Address>>,
    round_trips: AtomicU64,
}

struct Host {
    /// A hostname, an IP address or the path of a Unix socket.
    name: String,
    port: u16,
    /// The address, if it need not be looked up.
    ip: Option<IpAddr>,
    options: Options,
}

/// One of the hosts of a URL and, once it is resolved, one of its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    host: usize,
    ip: Option<IpAddr>,
}

/// Connection options for the driver.
#[derive(Clone)]
pub(crate) enum Options {
    MySql(Box<MySqlConnectOptions>),
    Postgres(Box<Login>),
}

/// TLS modes, under the names that either server's own client uses.
#[derive(Clone, Copy, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
enum TlsMode {
    #[strum(serialize = "disable", serialize = "disabled")]
    Disable,
    #[strum(serialize = "prefer", serialize = "preferred", serialize = "allow")]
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
            // Anybody can get a certificate from a public authority, so only its name proves anything. libpq agrees.
            (Some(Self::Disable | Self::Require | Self::VerifyCa), Some("system")) => {
                return Err("sslrootcert=system needs sslmode=verify-full".to_owned());
            }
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

    pub(crate) fn count_round_trip(&self) {
        self.0.round_trips.fetch_add(1, Ordering::Relaxed);
        counter!("forebay_store_round_trips_total").increment(1);
    }

    /// Returns the engine to assume before the server has been probed.
    pub fn engine(&self) -> Engine {
        match self.0.hosts[0].options {
            Options::MySql(_) => Engine::MYSQL_BASIC,
            Options::Postgres(_) => Engine::Postgres,
        }
    }

    /// Returns the hosts in the order in which to try them: the last primary, then the others as listed.
    ///
    /// A former primary that comes back, hanging or even writable, therefore does not draw connections away.
    pub(crate) fn hosts(&self) -> Vec<Address> {
        let preferred = self.0.preferred.lock().map(|address| address.host);
        let mut hosts: Vec<_> = (0..self.0.hosts.len()).map(|host| Address { host, ip: None }).collect();
        hosts.sort_by_key(|address| Some(address.host) != preferred);
        hosts
    }

    /// Looks up the current addresses of one of the [`Self::hosts`], and orders them in the same way.
    pub(crate) async fn resolve(&self, Address { host, .. }: Address) -> std::io::Result<Vec<Address>> {
        let Host { name, port, ip, .. } = &self.0.hosts[host];
        if ip.is_some() || name.starts_with('/') {
            return Ok(vec![Address { host, ip: *ip }]);
        }
        let found = tokio::net::lookup_host((name.as_str(), *port)).await?;
        let mut addresses: Vec<_> = found.map(|found| Address { host, ip: Some(found.ip()) }).collect();
        let preferred = *self.0.preferred.lock();
        addresses.sort_by_key(|address| Some(*address) != preferred);
        Ok(addresses)
    }

    /// Records that the primary was found at `address`.
    pub(crate) fn prefer(&self, address: Address) {
        *self.0.preferred.lock() = Some(address);
    }

    /// Returns the driver's options for `address`. The certificate is still checked against the host's name.
    pub(crate) fn options(&self, address: Address) -> Options {
        let Host { name, options, .. } = &self.0.hosts[address.host];
        match (options.clone(), address.ip) {
            (Options::MySql(options), Some(ip)) => {
                Options::MySql(Box::new(options.host(&ip.to_string()).tls_sni_servername(name)))
            }
            (Options::Postgres(mut login), Some(ip)) => {
                login.ip = Some(ip);
                Options::Postgres(login)
            }
            (options, None) => options,
        }
    }

    pub(crate) fn describe(&self, address: Address) -> String {
        let Host { name, port, .. } = &self.0.hosts[address.host];
        match address.ip.filter(|ip| name.parse() != Ok(*ip)) {
            Some(ip) => format!("{name}:{port} at {ip}"),
            None => format!("{name}:{port}"),
        }
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        self.0.connect_timeout
    }

    /// Returns the names of the server settings whose risk the operator accepts.
    pub(crate) fn allowed_unsafe(&self) -> &[String] {
        &self.0.allowed_unsafe
    }

    /// Returns `true` if the server is to be used without the features that TiDB lacks, even if it has them.
    pub(crate) fn has_tidb_dialect(&self) -> bool {
        self.0.tidb_dialect
    }

    /// Returns `true` if a server is on another machine and the URL does not say how to protect the connection.
    pub(crate) fn lacks_tls_mode(&self) -> bool {
        let is_local = |Host { name, ip, .. }: &Host| {
            ip.map_or(name == "localhost" || name.starts_with('/'), |ip| ip.is_loopback())
        };
        self.0.tls.is_none() && !self.0.hosts.iter().all(is_local)
    }

    /// Returns the database name.
    pub fn database(&self) -> &str {
        match &self.0.hosts[0].options {
            Options::MySql(options) => options.get_database().unwrap_or_default(),
            Options::Postgres(login) => login.options.get_database().unwrap_or_default(),
        }
    }
}

impl FromStr for DatabaseUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, after_scheme) = text.split_once("://").unwrap_or_default();
        let is_postgres = match scheme {
            "mysql" | "mariadb" => false,
            "postgres" | "postgresql" => true,
            _ => return Err(invalid("unsupported URL scheme")),
        };
        let (authority, rest) = after_scheme.split_at(after_scheme.find(['/', '?', '#']).unwrap_or(after_scheme.len()));
        // An unescaped delimiter ends the authority early. Parts of the password would then be taken for the host or
        // the database name, and appear in DNS queries and errors.
        if rest.contains('@') {
            return Err(malformed());
        }
        // The `url` crate takes neither a list of hosts nor an empty one, and reads `+` as a space, unlike libpq.
        let (credentials, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        let rest = rest.replace('+', "%2B");
        let mut url = Url::parse(&format!("{scheme}://{credentials}localhost{rest}")).map_err(|_| malformed())?;
        let mut parameters: Vec<(String, String)> = url.query_pairs().into_owned().collect();
        if url.path().len() <= 1 && !parameters.iter().any(|(name, _)| name == "dbname") {
            return Err(invalid("missing database name"));
        }
        if is_postgres {
            remove_inert(&mut parameters)?;
        }
        // The drivers ignore unknown parameters, so a typo would turn verification off.
        let own_parameters = if is_postgres { POSTGRES_PARAMETERS } else { MYSQL_PARAMETERS };
        let known = [&MODE_PARAMETERS[..], &CA_PARAMETERS, &COMMON_PARAMETERS, own_parameters].concat();
        if let Some((name, _)) = parameters.iter().find(|(name, _)| !known.contains(&name.as_str())) {
            return Err(format!("unknown URL parameter `{name}`: expected one of {}", known.join(", ")));
        }
        let mut take = |names: &[&str]| {
            parameters.extract_if(.., |(name, _)| names.contains(&name.as_str())).last().map(|(_, value)| value)
        };
        let mode = take(&MODE_PARAMETERS);
        let ca = take(&CA_PARAMETERS);
        let dialect = take(&["dialect"]);
        if dialect.as_ref().is_some_and(|dialect| dialect != "tidb") {
            return Err("invalid dialect: expected tidb".to_owned());
        }
        let tls = TlsMode::resolve(mode.as_deref(), ca.as_deref())?;
        let connect_timeout = match take(&["connect_timeout"]).map(|seconds| seconds.trim().parse::<i32>()) {
            // libpq waits forever in this case, which would never reach the next host.
            None | Some(Ok(..=0)) => None,
            Some(Ok(seconds)) => Some(Duration::from_secs(seconds.unsigned_abs().into())),
            Some(Err(_)) => return Err("invalid connect_timeout: expected a whole number of seconds".to_owned()),
        };
        let allowed_unsafe = take(&["allow_unsafe"]).map(|names| split(&names)).unwrap_or_default();
        let hosts = list_hosts(hosts, take(&["host"]), take(&["port"]), take(&["hostaddr"]))?;
        let connect_timeout =
            connect_timeout.unwrap_or(if hosts.len() > 1 { LISTED_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT });
        // As in libpq, `system` stands for the public authorities, which are always trusted.
        let ca = ca.filter(|ca| ca != "system").map(|ca| ("ssl-ca", ca));
        url.query_pairs_mut().clear().extend_pairs(parameters).extend_pairs(ca);
        let hosts = hosts.into_iter().map(|host| host.into_host(&url, tls)).collect::<Result<_, _>>();
        Ok(Self(Arc::new(Parsed {
            hosts: hosts.map_err(|_| malformed())?,
            tls,
            tidb_dialect: dialect.is_some(),
            connect_timeout,
            allowed_unsafe,
            preferred: Mutex::default(),
            round_trips: AtomicU64::new(0),
        })))
    }
}

/// Removes the parameters in [`LIBPQ_INERT`]. Fails if one of libpq's parameters asks for something else.
fn remove_inert(parameters: &mut Vec<(String, String)>) -> Result<(), String> {
    let allowed = |name: &str| LIBPQ_INERT.iter().find(|(known, _)| *known == name).map(|(_, values)| *values);
    for (name, value) in parameters.iter() {
        if let Some((_, advice)) = LIBPQ_UNSUPPORTED.iter().find(|(known, _)| known == name) {
            return Err(format!("the URL parameter `{name}` is not supported: {advice}"));
        }
        let values = allowed(name).unwrap_or_default();
        if !values.is_empty() && !values.iter().any(|allowed| allowed.eq_ignore_ascii_case(value)) {
            let reason = if name == "target_session_attrs" { ", because Forebay only uses the primary" } else { "" };
            return Err(format!("unsupported value of {name}: expected {}{reason}", values.join(" or ")));
        }
    }
    parameters.retain(|(name, _)| allowed(name).is_none());
    Ok(())
}

fn split(list: &str) -> Vec<String> {
    list.split(',').map(str::to_owned).collect()
}

/// A host as the URL gives it. The driver has defaults for an empty name and a missing port.
struct ListedHost {
    name: String,
    port: Option<u16>,
    ip: Option<IpAddr>,
}

/// Combines the hosts in a URL's `authority` with the parameters that override them, by the rules of libpq.
fn list_hosts(
    authority: &str,
    names: Option<String>,
    ports: Option<String>,
    ips: Option<String>,
) -> Result<Vec<ListedHost>, String> {
    let parse = |host: &str| {
        let (name, port) = match host.strip_prefix('[').and_then(|host| host.split_once(']')) {
            Some((name, port)) => (name, port.strip_prefix(':').unwrap_or(port)),
            None => host.split_once(':').unwrap_or((host, "")),
        };
        let name = form_urlencoded::parse(name.as_bytes()).next().unwrap_or_default().0;
        (name.into_owned(), port.to_owned())
    };
    let (listed_names, listed_ports): (Vec<_>, Vec<_>) = authority.split(',').map(parse).unzip();
    let mut names = names.map_or(listed_names, |names| split(&names));
    let ports = ports.map_or(listed_ports, |ports| split(&ports));
    let ips = ips.map(|ips| split(&ips)).unwrap_or_default();
    if names == [""] && !ips.is_empty() {
        names.clone_from(&ips);
    }
    let count = names.len();
    if ![1, count].contains(&ports.len()) || ![0, count].contains(&ips.len()) {
        return Err(format!("the URL lists {count} hosts: give one port or {count}, and no hostaddr or {count}"));
    }
    let host = |(index, name): (usize, String)| {
        let port = Some(&ports[index % ports.len()]).filter(|port| !port.is_empty()).map(|port| port.parse());
        let port = port.transpose().map_err(|_| invalid("invalid port, or an IPv6 address without brackets"))?;
        let ip = ips.get(index).filter(|ip| !ip.is_empty()).map(|ip| ip.parse()).transpose();
        let ip = ip.map_err(|_| "invalid hostaddr: expected an IP address".to_owned())?;
        Ok(ListedHost { name: name.trim_matches(['[', ']']).to_owned(), port, ip })
    };
    names.into_iter().enumerate().map(host).collect()
}

impl ListedHost {
    /// Builds the driver's options from `url`. MySQL's statements contain data, so they must not be logged.
    fn into_host(self, url: &Url, tls: Option<TlsMode>) -> Result<Host, SqlError> {
        let Self { mut name, port, ip } = self;
        let (mysql_mode, postgres_mode) = tls.map(TlsMode::for_drivers).unzip();
        let (port, options) = if url.scheme().starts_with("postgres") {
            if name.is_empty() {
                PgConnectOptions::new_without_pgpass().get_host().clone_into(&mut name);
            }
            // The driver needs both while it parses the URL, to find the password in `.pgpass`.
            let mut url = url.clone();
            url.query_pairs_mut().append_pair("host", &name).extend_pairs(port.map(|port| ("port", port.to_string())));
            let options = PgConnectOptions::from_url(&url)?;
            let mode = postgres_mode.unwrap_or(options.get_ssl_mode());
            let application = options.get_application_name().unwrap_or("forebay").to_owned();
            let options = options.ssl_mode(mode).application_name(&application);
            (options.get_port(), Options::Postgres(Box::new(Login::new(options))))
        } else {
            let options = MySqlConnectOptions::from_url(url)?.disable_statement_logging();
            if name.is_empty() {
                options.get_host().clone_into(&mut name);
            }
            let port = port.unwrap_or(options.get_port());
            let options = options.host(&name).port(port).ssl_mode(mysql_mode.unwrap_or_default());
            if let Some(socket) = options.get_socket() {
                name = std::path::absolute(socket)?.display().to_string();
            }
            (port, Options::MySql(Box::new(options.charset("utf8mb4").collation("utf8mb4_bin"))))
        };
        Ok(Host { ip: ip.or(name.parse().ok()), name, port, options })
    }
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
        let hosts: Vec<_> = self.0.hosts.iter().map(|Host { name, port, .. }| format!("{name}:{port}")).collect();
        write!(formatter, "DatabaseUrl({}/{})", hosts.join(","), self.database())
    }
}
