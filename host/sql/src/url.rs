//! Parses the URL of a database server, for the store and for SQL destinations.
//!
//! A URL may list several hosts, of which one is the primary at any time. A [`DatabaseUrl`] has the driver's options
//! for each of them, resolves their names, and remembers where the primary was last found, so that the next connection
//! tries that address first. PostgreSQL URLs follow the rules of libpq, including its environment variables.
//! Unlike libpq, a URL that says nothing about TLS verifies each server that is on another machine.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::counter;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use sqlx::ConnectOptions as _;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use url::{Url, form_urlencoded};

use crate::dialect::Engine;
use crate::postgres::Login;
use crate::postgres::parameters::{self, Environment, Parameters};
use crate::postgres::tls::{Tls, TlsMode};
use crate::url_error::DatabaseUrlError;

/// The names that MySQL's client has for parameters of libpq.
const ALIASES: [(&str, &str); 4] =
    [("ssl-mode", "sslmode"), ("ssl-ca", "sslrootcert"), ("ssl-cert", "sslcert"), ("ssl-key", "sslkey")];

const MYSQL_PARAMETERS: [&str; 8] =
    ["sslmode", "sslrootcert", "sslcert", "sslkey", "connect_timeout", "allow_unsafe", "socket", "dialect"];

/// Where builds of libpq look for the server's socket if no host is given.
const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// Time allowed for each address, unless the URL sets `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default if the URL lists several hosts. It is shorter than the timeout of one attempt at a transaction, so that
/// the attempt can get past a dead host.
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
    /// For the MySQL family. A destination uses it instead of the driver's TLS, and the store only to read its files.
    mysql_tls: Tls,
}

/// Returns the mode for a host if the URL says nothing about TLS. A server on another machine must prove its identity.
fn default_tls_mode(name: &str, ip: Option<IpAddr>) -> TlsMode {
    let is_local = match ip {
        Some(ip) => ip.to_canonical().is_loopback(),
        None => name.eq_ignore_ascii_case("localhost") || name.starts_with('/'),
    };
    if is_local { TlsMode::Prefer } else { TlsMode::VerifyFull }
}

/// One of the hosts of a URL and, once it is resolved, one of its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

/// Returns the TLS mode that the parameters ask for, or `None` if they say nothing about TLS.
///
/// Naming a certificate authority in `sslrootcert` turns verification on, because a weaker mode would ignore the
/// authority or fall back to clear text.
fn tls_mode(parameters: &Parameters) -> Result<Option<TlsMode>, DatabaseUrlError> {
    let mode = parameters.get("sslmode").map(|mode| mode.parse::<TlsMode>());
    let mode = mode.transpose().map_err(|_| DatabaseUrlError::InvalidTlsMode)?;
    let authority = parameters.get("sslrootcert").map(String::as_str).filter(|path| !path.is_empty());
    Ok(match (mode, authority) {
        (None | Some(TlsMode::Allow | TlsMode::Prefer), Some(_)) => Some(TlsMode::VerifyFull),
        // Anybody can get a certificate from a public authority, so only its name proves anything. libpq agrees.
        (Some(TlsMode::Disable | TlsMode::Require | TlsMode::VerifyCa), Some("system")) => {
            return Err(DatabaseUrlError::SystemRootsNeedFullVerification);
        }
        (Some(TlsMode::Require), Some(_)) => Some(TlsMode::VerifyCa),
        (mode, _) => mode,
    })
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

    /// Returns the [`options`](Self::options) for a connection of the store, with a MySQL URL's PEM files loaded.
    pub(crate) fn load_options(&self, address: Address) -> std::io::Result<Options> {
        match self.options(address) {
            Options::MySql(options) => {
                let loaded = self.0.hosts[address.host].mysql_tls.load_into(*options)?;
                Ok(Options::MySql(Box::new(loaded)))
            }
            Options::Postgres(login) => Ok(Options::Postgres(login)),
        }
    }

    /// Returns the IP address and port of a resolved host, or `None` for a Unix socket.
    pub(crate) fn socket_address(&self, address: Address) -> Option<SocketAddr> {
        Some(SocketAddr::new(address.ip?, self.0.hosts[address.host].port))
    }

    /// Returns the TLS parameters of a MySQL URL, and the name that the certificate at `address` must have.
    pub(crate) fn mysql_tls(&self, address: Address) -> (Tls, String) {
        let Host { name, mysql_tls, .. } = &self.0.hosts[address.host];
        (mysql_tls.clone(), name.clone())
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

    /// Returns the hosts and the name of the database, which stay the same if a login or a parameter changes.
    pub fn place(&self) -> String {
        let mut hosts = Vec::from_iter(self.0.hosts.iter().map(|Host { name, port, .. }| format!("{name}:{port}")));
        hosts.sort_unstable();
        format!("{}/{}", hosts.join(","), self.database())
    }

    /// Returns the database name.
    pub fn database(&self) -> &str {
        match &self.0.hosts[0].options {
            Options::MySql(options) => options.get_database().unwrap_or_default(),
            Options::Postgres(login) => login.database(),
        }
    }
}

impl FromStr for DatabaseUrl {
    type Err = DatabaseUrlError;

    fn from_str(text: &str) -> Result<Self, DatabaseUrlError> {
        Self::parse(text, parameters::environment)
    }
}

impl DatabaseUrl {
    /// Parses `text`. `environment` looks up the `PG*` variables that supply defaults.
    pub(crate) fn parse(text: &str, environment: Environment) -> Result<Self, DatabaseUrlError> {
        let (scheme, after_scheme) = text.split_once("://").unwrap_or_default();
        let is_postgres = match scheme {
            "mysql" | "mariadb" => false,
            "postgres" | "postgresql" => true,
            _ => return Err(DatabaseUrlError::UnsupportedScheme),
        };
        let (authority, rest) = after_scheme.split_at(after_scheme.find(['/', '?', '#']).unwrap_or(after_scheme.len()));
        // An unescaped delimiter ends the authority early. Parts of the password would then be taken for the host or
        // the database name, and appear in DNS queries and errors.
        if rest.contains('@') {
            return Err(DatabaseUrlError::Malformed);
        }
        // The `url` crate takes neither a list of hosts nor an empty one, and reads `+` as a space, unlike libpq.
        let (credentials, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        let rest = rest.replace('+', "%2B");
        let url =
            Url::parse(&format!("{scheme}://{credentials}localhost{rest}")).map_err(|_| DatabaseUrlError::Malformed)?;
        let parameters =
            if is_postgres { postgres_parameters(&url, hosts, environment)? } else { mysql_parameters(&url)? };
        let get = |name: &str| parameters.get(name).map(String::as_str);
        if url.path().len() <= 1 && get("dbname").is_none() {
            return Err(DatabaseUrlError::MissingDatabase);
        }
        let mode = tls_mode(&parameters)?;
        let connect_timeout = match get("connect_timeout").map(|seconds| seconds.trim().parse::<i32>()) {
            // libpq waits forever in this case, which would never reach the next host.
            None | Some(Ok(..=0)) => None,
            Some(Ok(seconds)) => Some(Duration::from_secs(seconds.unsigned_abs().into())),
            Some(Err(_)) => return Err(DatabaseUrlError::InvalidConnectTimeout),
        };
        let hosts = list_hosts(hosts, get("host"), get("port"), get("hostaddr"))?;
        let connect_timeout =
            connect_timeout.unwrap_or(if hosts.len() > 1 { LISTED_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT });
        let mut completed = Vec::with_capacity(hosts.len());
        for host in hosts {
            completed.push(if is_postgres {
                host.for_postgres(&parameters, mode, environment)?
            } else {
                host.for_mysql(&url, &parameters, mode)?
            });
        }
        Ok(Self(Arc::new(Parsed {
            hosts: completed,
            tidb_dialect: get("dialect").is_some(),
            connect_timeout,
            allowed_unsafe: get("allow_unsafe").map(split).unwrap_or_default(),
            preferred: Mutex::default(),
            round_trips: AtomicU64::new(0),
        })))
    }
}

/// Returns the parameters in the query of `url`, under libpq's names.
fn query_parameters(url: &Url) -> Parameters {
    let rename =
        |name: &str| ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, name)| name).to_owned();
    url.query_pairs().map(|(name, value)| (rename(&name), value.into_owned())).collect()
}

/// Returns the parameters from the query of `url`, else from its other parts, and else from the environment.
fn postgres_parameters(url: &Url, hosts: &str, environment: Environment) -> Result<Parameters, DatabaseUrlError> {
    let mut parameters = query_parameters(url);
    let database = url.path().trim_start_matches('/');
    for (name, value) in [("user", url.username()), ("password", url.password().unwrap_or("")), ("dbname", database)] {
        if !value.is_empty() {
            let value = percent_decode_str(value).decode_utf8().map_err(|_| DatabaseUrlError::Malformed)?;
            parameters.entry(name.to_owned()).or_insert(value.into_owned());
        }
    }
    let lacks_host = hosts.is_empty() || hosts.starts_with(':');
    if lacks_host && let Some(host) = environment("PGHOST") {
        parameters.entry("host".to_owned()).or_insert(host);
    }
    parameters::complete(&mut parameters, environment)?;
    Ok(parameters)
}

fn mysql_parameters(url: &Url) -> Result<Parameters, DatabaseUrlError> {
    let parameters = query_parameters(url);
    // The driver ignores unknown parameters, so a typo would turn verification off.
    if let Some(name) = parameters.keys().find(|name| !MYSQL_PARAMETERS.contains(&name.as_str())) {
        return Err(DatabaseUrlError::UnknownMySqlParameter { name: name.clone(), supported: &MYSQL_PARAMETERS });
    }
    if parameters.get("dialect").is_some_and(|dialect| dialect != "tidb") {
        return Err(DatabaseUrlError::InvalidDialect);
    }
    Ok(parameters)
}

fn split(list: &str) -> Vec<String> {
    list.split(',').map(str::to_owned).collect()
}

/// A host as the URL gives it. There are defaults for an empty name and a missing port.
struct ListedHost {
    name: String,
    port: Option<u16>,
    ip: Option<IpAddr>,
}

/// Combines the hosts in a URL's `authority` with the parameters that override them, by the rules of libpq.
fn list_hosts(
    authority: &str,
    names: Option<&str>,
    ports: Option<&str>,
    ips: Option<&str>,
) -> Result<Vec<ListedHost>, DatabaseUrlError> {
    let (listed_names, listed_ports): (Vec<_>, Vec<_>) = authority.split(',').map(split_host_and_port).unzip();
    let mut names = names.map_or(listed_names, split);
    let ports = ports.map_or(listed_ports, split);
    let ips = ips.map(split).unwrap_or_default();
    if names == [""] && !ips.is_empty() {
        names.clone_from(&ips);
    }
    let count = names.len();
    if ![1, count].contains(&ports.len()) || ![0, count].contains(&ips.len()) {
        return Err(DatabaseUrlError::UnequalLists { count });
    }
    let mut hosts = Vec::with_capacity(count);
    for (index, name) in names.into_iter().enumerate() {
        // A single port applies to every host.
        let port = match ports[index % ports.len()].as_str() {
            "" => None,
            port => Some(port.parse::<u16>().map_err(|_| DatabaseUrlError::InvalidPort)?),
        };
        let ip = match ips.get(index).map(String::as_str) {
            None | Some("") => None,
            Some(ip) => Some(ip.parse::<IpAddr>().map_err(|_| DatabaseUrlError::InvalidHostAddress)?),
        };
        hosts.push(ListedHost { name: name.trim_matches(['[', ']']).to_owned(), port, ip });
    }
    Ok(hosts)
}

/// Splits `name:port` or `[IPv6 address]:port`, and percent-decodes the name. Either part may be empty.
fn split_host_and_port(host: &str) -> (String, String) {
    let (name, port) = match host.strip_prefix('[').and_then(|host| host.split_once(']')) {
        Some((name, port)) => (name, port.strip_prefix(':').unwrap_or(port)),
        None => host.split_once(':').unwrap_or((host, "")),
    };
    let name = form_urlencoded::parse(name.as_bytes()).next().unwrap_or_default().0;
    (name.into_owned(), port.to_owned())
}

fn default_authorities_pem() -> Vec<u8> {
    let mut pem = String::new();
    for certificate in forebay_platform::outbound::default_authorities() {
        let text = data_encoding::BASE64.encode(certificate);
        pem.extend(["-----BEGIN CERTIFICATE-----\n", &text, "\n-----END CERTIFICATE-----\n"]);
    }
    pem.into_bytes()
}

impl ListedHost {
    fn for_postgres(
        self,
        parameters: &Parameters,
        mode: Option<TlsMode>,
        environment: Environment,
    ) -> Result<Host, DatabaseUrlError> {
        let Self { mut name, port, ip } = self;
        let port = match (port, environment("PGPORT")) {
            (None, Some(port)) => port.parse().map_err(|_| DatabaseUrlError::InvalidPortVariable)?,
            (port, _) => port.unwrap_or(5432),
        };
        if name.is_empty() {
            let has_socket = |directory: &&str| Path::new(directory).join(format!(".s.PGSQL.{port}")).exists();
            SOCKET_DIRECTORIES.into_iter().find(has_socket).unwrap_or("localhost").clone_into(&mut name);
        }
        let ip = ip.or(name.parse().ok());
        let mode = mode.unwrap_or_else(|| default_tls_mode(&name, ip));
        let options = Options::Postgres(Box::new(Login::new(parameters, &name, port, mode)?));
        Ok(Host { name, port, ip, options, mysql_tls: Tls::for_mysql(parameters, mode) })
    }

    fn for_mysql(self, url: &Url, parameters: &Parameters, mode: Option<TlsMode>) -> Result<Host, DatabaseUrlError> {
        // The driver gets a URL with only the parameters that it should act on. The others are applied below, or are
        // Forebay's own.
        let mut url = url.clone();
        let mut query = url.query_pairs_mut();
        query.clear();
        let authorities = parameters.get("sslrootcert").filter(|path| !path.is_empty() && *path != "system");
        if authorities.is_none() && mode == Some(TlsMode::VerifyCa) {
            return Err(DatabaseUrlError::MissingAuthority);
        }
        query.extend_pairs(authorities.map(|path| ("ssl-ca", path)));
        query.extend_pairs(["sslcert", "sslkey", "socket"].iter().filter_map(|name| parameters.get_key_value(*name)));
        drop(query);
        // The statements contain data, so they must not be logged.
        let options =
            MySqlConnectOptions::from_url(&url).map_err(|_| DatabaseUrlError::Malformed)?.disable_statement_logging();
        let mut name = if self.name.is_empty() { options.get_host().to_owned() } else { self.name };
        let port = self.port.unwrap_or(options.get_port());
        let mut options = options.host(&name).port(port);
        if let Some(socket) = options.get_socket() {
            name = std::path::absolute(socket).map_err(|_| DatabaseUrlError::Malformed)?.display().to_string();
        }
        let ip = name.parse().ok();
        let mode = mode.unwrap_or_else(|| default_tls_mode(&name, ip));
        // This build replaces the driver's built-in list of authorities with an empty one (see host/shims/no-roots), so
        // it has to be given the host's.
        if authorities.is_none() && mode == TlsMode::VerifyFull {
            options = options.ssl_ca_from_pem(default_authorities_pem());
        }
        let options = options.ssl_mode(match mode {
            TlsMode::Disable => MySqlSslMode::Disabled,
            TlsMode::Allow | TlsMode::Prefer => MySqlSslMode::Preferred,
            TlsMode::Require => MySqlSslMode::Required,
            TlsMode::VerifyCa => MySqlSslMode::VerifyCa,
            TlsMode::VerifyFull => MySqlSslMode::VerifyIdentity,
        });
        // With a binary collation, keys that differ only in case or accents are distinct, as on the other engines.
        let options = Options::MySql(Box::new(options.charset("utf8mb4").collation("utf8mb4_bin")));
        Ok(Host { name, port, ip, options, mysql_tls: Tls::for_mysql(parameters, mode) })
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<_> = self.0.hosts.iter().map(|Host { name, port, .. }| format!("{name}:{port}")).collect();
        write!(formatter, "DatabaseUrl({}/{})", hosts.join(","), self.database())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether each host of `url` must prove its identity.
    fn verified(url: &str) -> Vec<bool> {
        let url = DatabaseUrl::parse(url, |_| None).unwrap();
        let is_verified = |address| match url.options(address) {
            Options::Postgres(login) => login.tls.mode == TlsMode::VerifyFull,
            Options::MySql(options) => {
                let by_store = matches!(options.get_ssl_mode(), MySqlSslMode::VerifyIdentity);
                assert_eq!(url.mysql_tls(address).0.mode == TlsMode::VerifyFull, by_store, "a destination differs");
                by_store
            }
        };
        url.hosts().into_iter().map(is_verified).collect()
    }

    /// If the database URL asks for verification, or says nothing about TLS and names another machine, the host
    /// connects only over TLS, to a server with a valid certificate.
    #[test]
    fn server_on_another_machine_is_verified_unless_the_url_says_otherwise() {
        for scheme in ["postgres", "mysql"] {
            let verified = |rest: &str| verified(&format!("{scheme}://user@{rest}"));
            assert_eq!(verified("db.example,192.0.2.1,[2001:db8::1],localhost.example/app"), [true; 4], "{scheme}");
            assert_eq!(verified("localhost,LOCALHOST,127.0.0.2,[::1]/app"), [false; 4], "{scheme}");
            assert_eq!(verified("localhost,db.example/app"), [false, true], "{scheme}");
            for mode in ["disable", "prefer", "require"] {
                assert_eq!(verified(&format!("db.example/app?sslmode={mode}")), [false], "{scheme}");
            }
        }
        assert_eq!(verified("postgres://user@localhost/app?hostaddr=192.0.2.1"), [true]);
        assert_eq!(verified("postgres://user@db.example/app?host=/run/postgresql"), [false]);
        assert_eq!(verified("postgres://user@/app"), [false]);
        assert_eq!(verified("mysql://user@db.example/app?socket=/run/mysqld.sock"), [false]);
    }
}
