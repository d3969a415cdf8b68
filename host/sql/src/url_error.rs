//! The reasons for rejecting a database URL, which an operator sees at startup or when adding a SQL destination.

const EXPECTED_FORM: &str = "expected mysql://user:password@host:port/database or the same with postgres://";

/// Why text is not a [`DatabaseUrl`](crate::DatabaseUrl). No message quotes the URL, which may contain a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DatabaseUrlError {
    /// The scheme names neither PostgreSQL nor the MySQL family.
    #[error("unsupported URL scheme: {EXPECTED_FORM}")]
    UnsupportedScheme,
    /// The text is not a URL, usually because of a special character in the password.
    #[error(
        "invalid database URL: {EXPECTED_FORM}; percent-encode special characters in the password (@ as %40, # as %23, \
         / as %2F, ? as %3F, % as %25)"
    )]
    Malformed,
    /// Neither the path nor `dbname` names a database.
    #[error("missing database name: {EXPECTED_FORM}")]
    MissingDatabase,
    /// No user is given, and the name of the process's user is unknown.
    #[error("the URL names no user")]
    MissingUser,
    /// A port is not a number.
    #[error("invalid port, or an IPv6 address without brackets: {EXPECTED_FORM}")]
    InvalidPort,
    /// The environment variable `PGPORT` is not a number.
    #[error("invalid PGPORT: expected one port")]
    InvalidPortVariable,
    /// An entry of `hostaddr` is not an IP address.
    #[error("invalid hostaddr: expected an IP address")]
    InvalidHostAddress,
    /// The list of ports or of addresses does not match the list of hosts.
    #[error("the URL lists {count} hosts: give one port or {count}, and no hostaddr or {count}")]
    UnequalLists {
        /// The number of hosts.
        count: usize,
    },
    /// `connect_timeout` is not an integer.
    #[error("invalid connect_timeout: expected a whole number of seconds")]
    InvalidConnectTimeout,
    /// `dialect` has an unknown value.
    #[error("invalid dialect: expected tidb")]
    InvalidDialect,
    /// A MySQL URL has an unknown parameter.
    #[error("unknown URL parameter `{name}`: expected one of {}", .supported.join(", "))]
    UnknownMySqlParameter {
        /// The parameter.
        name: String,
        /// The parameters that are accepted.
        supported: &'static [&'static str],
    },
    /// A PostgreSQL URL has this unknown parameter.
    #[error("unknown URL parameter `{0}`: expected one of libpq's, or allow_unsafe")]
    UnknownPostgresParameter(String),
    /// A parameter of libpq is set that Forebay cannot honour.
    #[error("{origin} is not supported: {advice}")]
    UnsupportedParameter {
        /// The URL parameter, environment variable or file that sets it.
        origin: String,
        /// What to do instead.
        advice: &'static str,
    },
    /// A parameter of libpq has a value that Forebay cannot honour.
    #[error("unsupported value of {origin}: expected {}", .supported.join(" or "))]
    UnsupportedValue {
        /// The URL parameter or environment variable that sets it.
        origin: String,
        /// The values that are accepted.
        supported: &'static [&'static str],
    },
    /// `require_auth` names an unknown method, or mixes allowed and forbidden ones.
    #[error("invalid require_auth: list some of {}, all or none with `!`", .methods.join(", "))]
    InvalidAuthMethods {
        /// The methods that can be listed.
        methods: &'static [&'static str],
    },
    /// `sslmode` has an unknown value.
    #[error("invalid sslmode or PGSSLMODE: expected disable, allow, prefer, require, verify-ca or verify-full")]
    InvalidTlsMode,
    /// The public authorities are to be trusted without checking the server's name.
    #[error("sslrootcert=system needs sslmode=verify-full")]
    SystemRootsNeedFullVerification,
    /// The certificate is to be checked against an authority, but none is given.
    #[error("sslmode=verify-ca needs an authority: set sslrootcert, or use sslmode=verify-full")]
    MissingAuthority,
    /// There is a client certificate, but no private key.
    #[error("a client certificate needs its key: set sslkey")]
    MissingClientKey,
}
