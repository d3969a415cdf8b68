//! Connects and logs in to PostgreSQL, for both the host's own database and SQL destinations.
//!
//! This module opens the socket and negotiates TLS itself, following libpq's `sslmode`. It then has tokio-postgres log
//! in on that socket, wrapped in a [`StartupSocket`] that inspects the server's messages.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use forebay_platform::net;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::{CancelToken, Config};

use super::parameters::{Parameters, stored_password};
use super::startup::{AllowedMethods, Negotiated, Socket, StartupSocket, login_error};
use super::tls::{self, Tls, TlsMode};
use crate::error::{Class, SqlError};
use crate::meter::Meter;
use crate::url_error::DatabaseUrlError;

/// Time without traffic before each TCP keepalive. They keep a firewall from forgetting an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The message that asks a server for TLS.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// Size of the longest request to cancel that the protocol allows.
const CANCEL_REQUEST_BYTES_MAX: usize = 268;

/// SQLSTATE of a login that `pg_hba.conf` rejects, which may depend on TLS.
const REJECTED: &str = "28000";

/// The half of a client that does its I/O, and has to be polled.
pub type Connection = tokio_postgres::Connection<StartupSocket, StartupSocket>;

/// Where and how to log in.
#[derive(Clone)]
pub(crate) struct Login {
    /// A hostname, an IP address or the directory of a Unix socket.
    host: String,
    port: u16,
    /// The address that the host was resolved to. `None` for a Unix socket.
    pub(crate) ip: Option<IpAddr>,
    /// Limits how much a destination's server may send. `None` for the host's own database.
    pub(crate) meter: Option<Meter>,
    config: Config,
    pub(crate) tls: Tls,
    methods: AllowedMethods,
}

/// The result of a login.
pub(crate) struct LoggedIn {
    pub(crate) client: tokio_postgres::Client,
    pub(crate) connection: Connection,
    /// The process ID that the server, or a pooler, has reported. A pooler invents it, which is how one is detected.
    pub(crate) process_id: i32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Plain,
    Tls,
}

impl Login {
    /// Creates a login from parameters that have been through [`complete`](super::parameters::complete).
    pub(crate) fn new(parameters: &Parameters, host: &str, port: u16, mode: TlsMode) -> Result<Self, DatabaseUrlError> {
        let get = |name: &str| parameters.get(name).filter(|value| !value.is_empty()).cloned();
        let user = get("user").or_else(|| whoami::username().ok()).ok_or(DatabaseUrlError::MissingUser)?;
        let database = get("dbname").unwrap_or_default();
        let key = [if host.starts_with('/') { "localhost" } else { host }, &port.to_string(), &database, &user];
        let password = get("password").or_else(|| stored_password(parameters, key)).unwrap_or_default();

        let mut config = Config::new();
        config.user(user).password(password).dbname(database);
        config.application_name(get("application_name").unwrap_or_else(|| "forebay".to_owned()));
        if let Some(options) = get("options") {
            config.options(options);
        }
        config.channel_binding(match get("channel_binding").as_deref() {
            Some("disable") => ChannelBinding::Disable,
            Some("require") => ChannelBinding::Require,
            _ => ChannelBinding::Prefer,
        });
        // TLS has been negotiated before tokio-postgres gets the socket. With these two settings, it sends no request
        // for TLS of its own, and goes straight to `Negotiated`, a connector that does nothing.
        config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);

        let tls = Tls::new(parameters, mode)?;
        let methods = AllowedMethods::parse(get("require_auth").as_deref())?;
        Ok(Self { host: host.to_owned(), port, ip: None, meter: None, config, tls, methods })
    }

    pub(crate) fn database(&self) -> &str {
        self.config.get_dbname().unwrap_or_default()
    }

    pub(crate) async fn connect(&self) -> Result<LoggedIn, SqlError> {
        let Some(ip) = self.ip else {
            // As in libpq, a Unix socket is never encrypted.
            let socket = UnixStream::connect(format!("{}/.s.PGSQL.{}", self.host, self.port)).await?;
            return self.log_in(Box::new(socket), None).await;
        };
        let address = SocketAddr::new(ip, self.port);
        let (first, second) = match self.tls.mode {
            TlsMode::Disable => return self.attempt(address, Transport::Plain).await,
            TlsMode::Allow => (Transport::Plain, Transport::Tls),
            TlsMode::Prefer => (Transport::Tls, Transport::Plain),
            _ => return self.attempt(address, Transport::Tls).await,
        };
        // As in libpq, these two modes try the other transport if the server's rules reject the first.
        match self.attempt(address, first).await {
            Err(error) if error.code() == Some(REJECTED) => self.attempt(address, second).await.map_err(|_| error),
            result => result,
        }
    }

    /// Asks the server to cancel the statement of the session that `token` belongs to. A cancel request needs no login,
    /// so it works even if the server's connection limit is reached.
    pub(crate) async fn cancel(&self, token: &CancelToken) -> Result<(), SqlError> {
        let ip = self.ip.ok_or_else(|| refusal("cannot cancel a statement over a Unix socket"))?;
        let transport = if self.tls.mode < TlsMode::Prefer { Transport::Plain } else { Transport::Tls };
        // tokio-postgres closes its socket right after the request, which crashes PgBouncer 1.18. So it only encodes the
        // request here, and we wait for the server to close, as libpq does.
        let (writer, mut reader) = tokio::io::duplex(CANCEL_REQUEST_BYTES_MAX);
        let writer = StartupSocket::new(Box::new(writer), None, self.methods.clone(), Arc::default());
        token.cancel_query_raw(writer, Negotiated).await?;
        let (mut socket, _) = self.open(SocketAddr::new(ip, self.port), transport).await?;
        tokio::io::copy(&mut reader, &mut socket).await?;
        _ = socket.read_u8().await;
        Ok(())
    }

    async fn attempt(&self, address: SocketAddr, transport: Transport) -> Result<LoggedIn, SqlError> {
        let (socket, end_point) = self.open(address, transport).await?;
        self.log_in(socket, end_point).await
    }

    /// Returns a socket and, if it is encrypted, the hash of the server's certificate, for SCRAM's channel binding.
    async fn open(
        &self,
        address: SocketAddr,
        transport: Transport,
    ) -> Result<(Box<dyn Socket>, Option<Vec<u8>>), SqlError> {
        let mut socket = net::connect(address).await?;
        if let Some(stream) = net::tcp(&socket) {
            let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
            SockRef::from(stream).set_tcp_keepalive(&keepalive)?;
        }
        if transport == Transport::Tls {
            socket.write_all(&SSL_REQUEST).await?;
            // Exactly one byte is read, so that nothing sent before the handshake is mistaken for encrypted data.
            match socket.read_u8().await? {
                b'S' => {
                    let socket = self.tls.handshake(&self.host, socket).await?;
                    let certificate = socket.get_ref().1.peer_certificates().and_then(<[_]>::first);
                    let end_point = certificate.and_then(tls::end_point);
                    return Ok((Box::new(socket), end_point));
                }
                b'N' if self.tls.mode < TlsMode::Require => {}
                b'N' => return Err(refusal("the server does not support TLS")),
                _ => return Err(refusal("the server sent an unexpected message")),
            }
        }
        Ok((Box::new(socket), None))
    }

    /// Logs in on `socket`. `end_point` is the certificate hash that [`Self::open`] has returned.
    async fn log_in(&self, socket: Box<dyn Socket>, end_point: Option<Vec<u8>>) -> Result<LoggedIn, SqlError> {
        let process_id = Arc::new(OnceLock::new());
        let socket = StartupSocket::new(socket, end_point, self.methods.clone(), Arc::clone(&process_id));
        let socket = socket.with_meter(self.meter.clone());
        let (client, connection) = self.config.connect_raw(socket, Negotiated).await.map_err(login_error)?;
        Ok(LoggedIn { client, connection, process_id: process_id.get().copied().unwrap_or_default() })
    }
}

fn refusal(reason: &str) -> SqlError {
    SqlError::new(Class::Disconnected, reason)
}
