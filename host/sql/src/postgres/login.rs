//! Opens a connection: the socket, TLS and authentication.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use percent_encoding::percent_decode_str;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use sqlx::ConnectOptions as _;
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx_core::net::tls::{self, CertificateInput, TlsConfig, TlsConnector};
use sqlx_core::net::{Socket, SocketIntoBox};
use tokio::net::{TcpStream, UnixStream};

use super::stream::{Stream, server_error};
use super::unexpected_message;
use crate::error::{Class, SqlError};

/// Where and how to log in. sqlx resolves the options from the URL, the `PG*` variables and the password file.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) options: PgConnectOptions,
    /// The address to use instead of looking up the host.
    pub(crate) ip: Option<IpAddr>,
    password: Vec<u8>,
    root_certificate: Option<CertificateInput>,
    client_certificate: Option<CertificateInput>,
    client_key: Option<CertificateInput>,
    connector: Arc<OnceLock<TlsConnector>>,
}

impl Login {
    pub(crate) fn new(options: PgConnectOptions) -> Self {
        // Some options can only be read back from a URL, in which sqlx does not escape the user or the host.
        let url = options.clone().username("user").host("host").to_url_lossy();
        let parameter = |name: &str| url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value);
        let certificate = |name: &str| {
            parameter(name).map(|value| match value.strip_prefix("file: ") {
                Some(path) => CertificateInput::File(path.into()),
                None => CertificateInput::Inline(value.as_bytes().to_vec()),
            })
        };
        Self {
            options,
            ip: parameter("hostaddr").and_then(|ip| ip.parse().ok()),
            password: percent_decode_str(url.password().unwrap_or_default()).collect(),
            root_certificate: certificate("sslrootcert"),
            client_certificate: certificate("sslcert"),
            client_key: certificate("sslkey"),
            connector: Arc::default(),
        }
    }

    /// Returns a stream that is ready for requests.
    pub(super) async fn connect(&self) -> Result<Stream, SqlError> {
        let options = &self.options;
        let mut stream = Stream::new(self.open().await?);
        self.startup_message(&mut stream.output)?;
        loop {
            match receive(&mut stream).await? {
                Message::AuthenticationOk => {}
                Message::AuthenticationCleartextPassword => {
                    frontend::password_message(&self.password, &mut stream.output)?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(options.get_username().as_bytes(), &self.password, body.salt());
                    frontend::password_message(hash.as_bytes(), &mut stream.output)?;
                }
                Message::AuthenticationSasl(_) => self.scram(&mut stream).await?,
                Message::BackendKeyData(body) => stream.process_id = body.process_id(),
                Message::ReadyForQuery(_) => return Ok(stream),
                _ => {
                    let message = "unsupported authentication method: use scram-sha-256 or a client certificate";
                    return Err(SqlError::new(Class::Disconnected, message.to_owned()));
                }
            }
        }
    }

    fn startup_message(&self, output: &mut BytesMut) -> std::io::Result<()> {
        let options = &self.options;
        let parameters = [
            ("user", Some(options.get_username())),
            ("database", options.get_database()),
            ("client_encoding", Some("UTF8")),
            ("application_name", options.get_application_name()),
            ("options", options.get_options()),
        ];
        let parameters = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
        frontend::startup_message(parameters, output)
    }

    async fn open(&self) -> Result<Box<dyn Socket>, SqlError> {
        let host = self.options.get_host();
        let port = self.options.get_port();
        let directory = self.options.get_socket().cloned().or_else(|| host.starts_with('/').then(|| host.into()));
        if let Some(directory) = directory {
            return self.secure(UnixStream::connect(directory.join(format!(".s.PGSQL.{port}"))).await?).await;
        }
        let socket = match self.ip {
            Some(ip) => TcpStream::connect((ip, port)).await?,
            None => TcpStream::connect((host, port)).await?,
        };
        socket.set_nodelay(true)?;
        self.secure(socket).await
    }

    /// Starts TLS as far as `sslmode` asks for it.
    async fn secure(&self, mut socket: impl Socket) -> Result<Box<dyn Socket>, SqlError> {
        let mode = self.options.get_ssl_mode();
        if matches!(mode, PgSslMode::Disable | PgSslMode::Allow) {
            return Ok(Box::new(socket));
        }
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.write(&request).await?;
        // Exactly one byte is read, so that nothing sent before the handshake is mistaken for encrypted data.
        let mut answer = [0];
        if socket.read(&mut &mut answer[..]).await? == 0 {
            return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
        }
        match (&answer, mode) {
            (b"S", _) => {}
            (b"N", PgSslMode::Prefer) => return Ok(Box::new(socket)),
            (b"N", _) => return Err(SqlError::new(Class::Disconnected, "server does not support TLS")),
            _ => return Err(unexpected_message()),
        }
        let connector = self.connector(mode).await?;
        Ok(tls::handshake(socket, self.options.get_host().trim_matches(['[', ']']), connector, SocketIntoBox).await?)
    }

    async fn connector(&self, mode: PgSslMode) -> Result<&TlsConnector, SqlError> {
        if let Some(connector) = self.connector.get() {
            return Ok(connector);
        }
        // As in libpq, `require` verifies the certificate if there is an authority, even one from `PGSSLROOTCERT`.
        let has_authority = matches!(mode, PgSslMode::Require) && self.root_certificate.is_some();
        let config = TlsConfig {
            accept_invalid_certs: !has_authority && !matches!(mode, PgSslMode::VerifyCa | PgSslMode::VerifyFull),
            accept_invalid_hostnames: !matches!(mode, PgSslMode::VerifyFull),
            root_cert_path: self.root_certificate.as_ref(),
            client_cert_path: self.client_certificate.as_ref(),
            client_key_path: self.client_key.as_ref(),
        };
        let connector = tls::connector(config).await?;
        Ok(self.connector.get_or_init(|| connector))
    }

    /// Proves knowledge of the password, and has the server do the same.
    async fn scram(&self, stream: &mut Stream) -> Result<(), SqlError> {
        let mut scram = ScramSha256::new(&self.password, ChannelBinding::unsupported());
        frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), &mut stream.output)?;
        let Message::AuthenticationSaslContinue(challenge) = receive(stream).await? else {
            return Err(unexpected_message());
        };
        scram.update(challenge.data())?;
        frontend::sasl_response(scram.message(), &mut stream.output)?;
        let Message::AuthenticationSaslFinal(proof) = receive(stream).await? else { return Err(unexpected_message()) };
        Ok(scram.finish(proof.data())?)
    }
}

async fn receive(stream: &mut Stream) -> Result<Message, SqlError> {
    match stream.receive().await? {
        Message::ErrorResponse(body) => Err(server_error(&body)),
        message => Ok(message),
    }
}
