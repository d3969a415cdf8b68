//! Logs in to a SQL destination on the MySQL family: reads the server's greeting, starts TLS if the URL allows it, and
//! authenticates.
//!
//! The methods are those of sqlx, which the store uses: `mysql_native_password`, `caching_sha2_password` and
//! `sha256_password`. The RSA of `mysql_common`, and so its `AuthProc`, is not used: it panics on a malformed key, and
//! computes with a key of any size, both of which the server chooses.

use std::net::SocketAddr;

use forebay_platform::env::{Entropy as _, SystemEntropy};
use forebay_platform::net;
use mysql_common::auth::plugins::caching_sha2_password::scramble_sha256;
use mysql_common::auth::plugins::mysql_native_password::scramble_native;
use mysql_common::constants::CapabilityFlags as Flags;
use mysql_common::packets::{AuthPlugin, AuthSwitchRequest, HandshakePacket, HandshakeResponse, SslRequest};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rsa::pkcs8::DecodePublicKey as _;
use rsa::{Oaep, PublicKey};
use sha1::Sha1;

use super::connection::Connection;
use super::packets::{EOF, Error, OK, Packets, parse, serialize};
use crate::SqlError;
use crate::meter::Meter;
use crate::postgres::tls::{Tls, TlsMode};

/// `FOUND_ROWS`, `CONNECT_WITH_DB`, `IGNORE_SPACE`, `PROTOCOL_41`, `TRANSACTIONS`, `SECURE_CONNECTION`,
/// `MULTI_STATEMENTS`, `MULTI_RESULTS`, `PS_MULTI_RESULTS`, `PLUGIN_AUTH`, `PLUGIN_AUTH_LENENC_CLIENT_DATA`,
/// `SESSION_TRACK` and `DEPRECATE_EOF`.
/// Without `LOCAL_FILES` and `COMPRESS`, a server can neither ask for a file nor send something that expands.
const CAPABILITIES: Flags = Flags::from_bits_retain(0x01af_a30a);
/// The largest packet that the protocol allows.
const PACKET_BYTES_MAX: u32 = 1 << 30;
/// The first version with `utf8mb4`. The library chooses the character set by the version, which a proxy may disguise.
const UTF8MB4_VERSION: (u16, u16, u16) = (5, 5, 3);

/// The first byte of a packet that continues an authentication.
const MORE_DATA: u8 = 0x01;
/// The longest exchange has a change of method, a miss in the server's cache, its key and its verdict.
const ROUNDS_MAX: usize = 4;

/// Where and how to log in.
#[derive(Clone)]
pub(in crate::destination) struct Login {
    pub(in crate::destination) address: SocketAddr,
    /// The name that the certificate must have.
    pub(in crate::destination) host: String,
    pub(in crate::destination) tls: Tls,
    pub(in crate::destination) user: String,
    pub(in crate::destination) password: String,
    pub(in crate::destination) database: String,
}

/// A method of authentication, and its random input.
struct Challenge {
    method: AuthPlugin<'static>,
    /// Missing if it is too short for the supported methods.
    nonce: Option<[u8; 20]>,
}

impl Login {
    pub(super) async fn connect(&self, meter: Meter) -> Result<Connection, Error> {
        let mut plain = Packets::new(net::connect(self.address).await?, meter);
        let payload = plain.receive().await?;
        let greeting: HandshakePacket<'_> = parse(&payload, ())?;
        let is_encrypted = self.tls.mode != TlsMode::Disable && greeting.capabilities().contains(Flags::CLIENT_SSL);
        if !is_encrypted && self.tls.mode >= TlsMode::Require {
            return Err(Error::connection("the server does not support TLS"));
        }
        let mut capabilities = greeting.capabilities() & CAPABILITIES;
        capabilities.set(Flags::CLIENT_SSL, is_encrypted);
        // If the account has another method, the server asks for that next.
        let method = match greeting.auth_plugin() {
            Some(AuthPlugin::CachingSha2Password) => AuthPlugin::CachingSha2Password,
            _ => AuthPlugin::MysqlNativePassword,
        };
        let challenge = Challenge { method, nonce: greeting.nonce().first_chunk().copied() };
        let response = HandshakeResponse::new(
            Some(self.answer(&challenge, is_encrypted)?),
            UTF8MB4_VERSION,
            Some(self.user.as_bytes()),
            Some(self.database.as_bytes()),
            Some(challenge.method.clone()),
            capabilities,
            None,
            PACKET_BYTES_MAX,
        );
        // Without TLS, `upgrade` only boxes the socket.
        let mut packets = if is_encrypted {
            let request = SslRequest::new(response.capabilities(), PACKET_BYTES_MAX, response.collation());
            plain.send(&serialize(&request)).await?;
            plain.upgrade(|socket| self.tls.handshake(&self.host, socket)).await?
        } else {
            plain.upgrade(|socket| std::future::ready(Ok(socket))).await?
        };
        packets.send(&serialize(&response)).await?;
        self.authenticate(&mut packets, challenge, is_encrypted).await?;
        Ok(Connection::new(packets, !capabilities.contains(Flags::CLIENT_DEPRECATE_EOF)))
    }

    /// Answers the server until it accepts the login.
    async fn authenticate(
        &self,
        packets: &mut Packets,
        mut challenge: Challenge,
        is_encrypted: bool,
    ) -> Result<(), Error> {
        for _ in 0..ROUNDS_MAX {
            let payload = packets.receive().await?;
            let response = match &payload[..] {
                [OK, ..] => return Ok(()),
                [EOF, ..] => {
                    let switch: AuthSwitchRequest<'_> = parse(&payload, ()).map_err(|_| unsupported_method())?;
                    let method = switch.auth_plugin().into_owned();
                    challenge = Challenge { method, nonce: switch.plugin_data().first_chunk().copied() };
                    self.answer(&challenge, is_encrypted)?
                }
                [MORE_DATA, ..] if challenge.method == AuthPlugin::MysqlNativePassword => break,
                // The server has found the password in its cache.
                [MORE_DATA, 3] => continue,
                // It has not, and needs the password itself. Without TLS, this asks for its public key.
                [MORE_DATA, 4] if is_encrypted => self.terminated_password(),
                [MORE_DATA, 4] => vec![2],
                [MORE_DATA, key @ ..] => self.encrypt_password(key, &challenge).ok_or_else(Error::malformed)?,
                _ => break,
            };
            packets.send(&response).await?;
        }
        Err(Error::malformed())
    }

    /// Returns the first response of a method.
    fn answer(&self, challenge: &Challenge, is_encrypted: bool) -> Result<Vec<u8>, Error> {
        let password = self.password.as_bytes();
        let nonce = || challenge.nonce.as_ref().ok_or_else(Error::malformed);
        Ok(match challenge.method {
            AuthPlugin::MysqlNativePassword => scramble_native(nonce()?, password).map_or_else(Vec::new, Vec::from),
            AuthPlugin::CachingSha2Password => scramble_sha256(nonce()?, password).map_or_else(Vec::new, Vec::from),
            AuthPlugin::Sha256Password if is_encrypted || password.is_empty() => self.terminated_password(),
            // This asks for the server's public key.
            AuthPlugin::Sha256Password => vec![1],
            _ => return Err(unsupported_method()),
        })
    }

    fn encrypt_password(&self, key_pem: &[u8], challenge: &Challenge) -> Option<Vec<u8>> {
        let key = PublicKey::from_public_key_pem(str::from_utf8(key_pem).ok()?).ok()?;
        let mut seed = [0; 32];
        SystemEntropy.fill(&mut seed);
        let mask = challenge.nonce?.into_iter().cycle();
        let password = Vec::from_iter(self.terminated_password().iter().zip(mask).map(|(byte, mask)| byte ^ mask));
        key.encrypt(&mut StdRng::from_seed(seed), Oaep::<Sha1>::new(), &password).ok()
    }

    fn terminated_password(&self) -> Vec<u8> {
        [self.password.as_bytes(), &[0]].concat()
    }
}

fn unsupported_method() -> Error {
    Error::Connection(SqlError::unusable(
        "unsupported authentication method: use caching_sha2_password or mysql_native_password",
    ))
}
