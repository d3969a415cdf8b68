//! Opens a connection: the socket, TLS and authentication.
//!
//! The server chooses the method of authentication, so an impostor would ask for the password in clear text. Nothing that
//! depends on the password is sent before the method has been checked against `require_auth` and `channel_binding`.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

use super::parameters::{Parameters, stored_password};
use super::stream::{Stream, server_error, unexpected_message};
use super::tls::{self, Tls, TlsMode};
use crate::error::{Class, SqlError};

/// Time without traffic before each TCP keepalive. They keep a firewall from forgetting an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The methods that `require_auth` can name. Only the first four are implemented.
const METHODS: [&str; 7] = ["none", "password", "md5", "scram-sha-256", "gss", "sspi", "oauth"];

/// SQLSTATE of a login that `pg_hba.conf` rejects, which may depend on TLS.
const REJECTED: &str = "28000";

/// Where and how to log in.
#[derive(Clone)]
pub(crate) struct Login {
    /// A hostname, an IP address or the directory of a Unix socket.
    host: String,
    port: u16,
    /// The address to use instead of looking up the host.
    pub(crate) ip: Option<IpAddr>,
    user: String,
    password: String,
    pub(crate) database: String,
    application_name: String,
    options: Option<String>,
    tls: Tls,
    /// The [`METHODS`] that the server may choose.
    methods: Vec<&'static str>,
    binding: Binding,
}

/// Whether SCRAM also proves that the server is the other end of the TLS connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Binding {
    Disable,
    Prefer,
    Require,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Plain,
    Tls,
}

impl Login {
    /// Takes [complete](super::parameters::complete) parameters.
    pub(crate) fn new(parameters: &Parameters, host: &str, port: u16, mode: TlsMode) -> Result<Self, String> {
        let get = |name: &str| parameters.get(name).filter(|value| !value.is_empty()).cloned();
        let user = get("user").or_else(|| whoami::username().ok()).ok_or("the URL names no user")?;
        let database = get("dbname").unwrap_or_default();
        let key = [if host.starts_with('/') { "localhost" } else { host }, &port.to_string(), &database, &user];
        Ok(Self {
            host: host.to_owned(),
            port,
            ip: None,
            password: get("password").or_else(|| stored_password(parameters, key)).unwrap_or_default(),
            user,
            database,
            application_name: get("application_name").unwrap_or_else(|| "forebay".to_owned()),
            options: get("options"),
            tls: Tls::new(parameters, mode)?,
            methods: get("require_auth").map_or(Ok(METHODS.into()), |list| allowed_methods(&list))?,
            binding: match get("channel_binding").as_deref() {
                Some("disable") => Binding::Disable,
                Some("require") => Binding::Require,
                _ => Binding::Prefer,
            },
        })
    }

    /// Returns a stream that is ready for requests.
    pub(super) async fn connect(&self) -> Result<Stream, SqlError> {
        // As in libpq, a Unix socket is never encrypted.
        if self.ip.is_none() && self.host.starts_with('/') {
            let socket = UnixStream::connect(format!("{}/.s.PGSQL.{}", self.host, self.port)).await?;
            return self.start(Stream::new(socket), None).await;
        }
        let (first, second) = match self.tls.mode {
            TlsMode::Disable => return self.attempt(Transport::Plain).await,
            TlsMode::Allow => (Transport::Plain, Transport::Tls),
            TlsMode::Prefer => (Transport::Tls, Transport::Plain),
            _ => return self.attempt(Transport::Tls).await,
        };
        match self.attempt(first).await {
            Err(error) if error.code() == Some(REJECTED) => self.attempt(second).await.map_err(|_| error),
            result => result,
        }
    }

    async fn attempt(&self, transport: Transport) -> Result<Stream, SqlError> {
        let mut socket = match self.ip {
            Some(ip) => TcpStream::connect((ip, self.port)).await?,
            None => TcpStream::connect((self.host.as_str(), self.port)).await?,
        };
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
        if transport == Transport::Tls {
            let mut request = BytesMut::new();
            frontend::ssl_request(&mut request);
            socket.write_all(&request).await?;
            // Exactly one byte is read, so that nothing sent before the handshake is mistaken for encrypted data.
            match socket.read_u8().await? {
                b'S' => {
                    let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
                    let socket = self.tls.connector()?.connect(name, socket).await?;
                    let end_point =
                        socket.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(tls::end_point);
                    return self.start(Stream::new(socket), end_point).await;
                }
                b'N' if self.tls.mode < TlsMode::Require => {}
                b'N' => return Err(refusal("the server does not support TLS, which sslmode requires")),
                _ => return Err(unexpected_message()),
            }
        }
        self.start(Stream::new(socket), None).await
    }

    /// Logs in. `end_point` identifies the server's certificate.
    async fn start(&self, mut stream: Stream, end_point: Option<Vec<u8>>) -> Result<Stream, SqlError> {
        let parameters = [
            ("user", self.user.as_str()),
            ("database", &self.database),
            ("client_encoding", "UTF8"),
            ("application_name", &self.application_name),
        ];
        let options = self.options.as_deref().map(|options| ("options", options));
        frontend::startup_message(parameters.into_iter().chain(options), &mut stream.output)?;
        self.authenticate(&mut stream, end_point.filter(|_| self.binding != Binding::Disable)).await?;
        loop {
            match receive(&mut stream).await? {
                Message::BackendKeyData(body) => stream.process_id = body.process_id(),
                Message::ReadyForQuery(_) => return Ok(stream),
                _ => return Err(unexpected_message()),
            }
        }
    }

    /// Answers one request for authentication, and waits until the server has accepted the answer.
    async fn authenticate(&self, stream: &mut Stream, end_point: Option<Vec<u8>>) -> Result<(), SqlError> {
        let password = self.password.as_bytes();
        match receive(stream).await? {
            Message::AuthenticationOk => return self.permit("none", None),
            Message::AuthenticationCleartextPassword => {
                self.permit("password", None)?;
                frontend::password_message(password, &mut stream.output)?;
            }
            Message::AuthenticationMd5Password(body) => {
                self.permit("md5", None)?;
                let hash = md5_hash(self.user.as_bytes(), password, body.salt());
                frontend::password_message(hash.as_bytes(), &mut stream.output)?;
            }
            Message::AuthenticationSasl(body) => {
                let is_offered = body.mechanisms().any(|mechanism| Ok(mechanism == SCRAM_SHA_256_PLUS))?;
                self.permit("scram-sha-256", end_point.as_deref().filter(|_| is_offered))?;
                let (mechanism, binding) = match end_point {
                    Some(hash) if is_offered => (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash)),
                    // Tells a server that did make the offer that somebody has removed it.
                    Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
                    None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
                };
                scram(stream, mechanism, ScramSha256::new(password, binding)).await?;
            }
            _ => return Err(refusal("unsupported authentication method: use scram-sha-256 or a client certificate")),
        }
        let Message::AuthenticationOk = receive(stream).await? else { return Err(unexpected_message()) };
        Ok(())
    }

    fn permit(&self, method: &str, bound_to: Option<&[u8]>) -> Result<(), SqlError> {
        if !self.methods.contains(&method) {
            return Err(refusal(format!("the server has chosen the method `{method}`, which require_auth forbids")));
        }
        if self.binding == Binding::Require && bound_to.is_none() {
            return Err(refusal(format!(
                "the server has chosen the method `{method}` without channel binding, but channel_binding=require \
                 needs scram-sha-256 over TLS"
            )));
        }
        Ok(())
    }
}

/// Parses `require_auth`: a list of methods that are allowed, or of those that are not, each after a `!`.
fn allowed_methods(list: &str) -> Result<Vec<&'static str>, String> {
    let excludes = list.starts_with('!');
    let name = |entry| {
        let name = str::strip_prefix(entry, if excludes { "!" } else { "" }).filter(|name| METHODS.contains(name));
        name.ok_or_else(|| format!("invalid require_auth: list some of {}, all or none with `!`", METHODS.join(", ")))
    };
    let listed = list.split(',').map(name).collect::<Result<Vec<_>, _>>()?;
    Ok(METHODS.into_iter().filter(|method| listed.contains(method) != excludes).collect())
}

/// Proves knowledge of the password, and has the server do the same.
async fn scram(stream: &mut Stream, mechanism: &str, mut scram: ScramSha256) -> Result<(), SqlError> {
    frontend::sasl_initial_response(mechanism, scram.message(), &mut stream.output)?;
    let Message::AuthenticationSaslContinue(challenge) = receive(stream).await? else {
        return Err(unexpected_message());
    };
    scram.update(challenge.data())?;
    frontend::sasl_response(scram.message(), &mut stream.output)?;
    let Message::AuthenticationSaslFinal(proof) = receive(stream).await? else { return Err(unexpected_message()) };
    Ok(scram.finish(proof.data())?)
}

async fn receive(stream: &mut Stream) -> Result<Message, SqlError> {
    match stream.receive().await? {
        Message::ErrorResponse(body) => Err(server_error(&body)),
        message => Ok(message),
    }
}

fn refusal(reason: impl Into<String>) -> SqlError {
    SqlError::new(Class::Disconnected, reason)
}
