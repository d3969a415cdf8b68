//! Logs in to a SQL destination on the MySQL family: reads the server's greeting, starts TLS if the URL allows it, and
//! authenticates.
//!
//! The methods are those of sqlx, which the store uses: `mysql_native_password`, `caching_sha2_password` and
//! `sha256_password`.

use std::net::SocketAddr;

use bytes::{Buf as _, Bytes};
use forebay_platform::env::{Entropy as _, SystemEntropy};
use forebay_platform::net;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rsa::pkcs8::DecodePublicKey as _;
use rsa::{Oaep, PublicKey};
use sha1::Sha1;
use sha2::{Digest as _, Sha256};

use super::connection::Connection;
use super::packets::{EOF, Error, OK, Packets, put_string, take_bytes, take_terminated};
use crate::SqlError;
use crate::meter::Meter;
use crate::postgres::tls::{Tls, TlsMode};

/// The capability `CLIENT_SSL`.
const SSL: u32 = 1 << 11;
/// The capability `CLIENT_DEPRECATE_EOF`.
const DEPRECATE_EOF: u32 = 1 << 24;
/// The capability `CLIENT_SESSION_TRACK`.
const SESSION_TRACK: u32 = 1 << 23;
/// `FOUND_ROWS`, `CONNECT_WITH_DB`, `IGNORE_SPACE`, `PROTOCOL_41`, `TRANSACTIONS`, `SECURE_CONNECTION`,
/// `MULTI_STATEMENTS`, `MULTI_RESULTS`, `PS_MULTI_RESULTS`, `PLUGIN_AUTH` and `PLUGIN_AUTH_LENENC_CLIENT_DATA`.
/// Without `LOCAL_FILES` and `COMPRESS`, a server can neither ask for a file nor send something that expands.
const CAPABILITIES: u32 = 0x002f_a30a | DEPRECATE_EOF | SESSION_TRACK;
/// The largest packet that the protocol allows.
const PACKET_BYTES_MAX: u32 = 1 << 30;
/// The collation `utf8mb4_bin`.
const COLLATION: u8 = 46;

const NATIVE: &[u8] = b"mysql_native_password";
const CACHING_SHA2: &[u8] = b"caching_sha2_password";
const SHA256: &[u8] = b"sha256_password";

/// The first byte of a packet that continues an authentication.
const MORE_DATA: u8 = 0x01;
const NONCE_BYTES: usize = 20;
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

/// The server's first packet.
struct Greeting {
    capabilities: u32,
    challenge: Challenge,
}

/// A method of authentication, and its random input.
struct Challenge {
    method: Bytes,
    nonce: Vec<u8>,
}

impl Greeting {
    fn parse(mut payload: Bytes) -> Result<Self, Error> {
        let _protocol = payload.try_get_u8()?;
        let _version = take_terminated(&mut payload);
        let _session_id = payload.try_get_u32_le()?;
        // The nonce comes in two parts. The first has 8 bytes and a filler, and the rest follows the reserved bytes.
        let mut nonce = take_bytes(&mut payload, 9)?[..8].to_vec();
        let low = payload.try_get_u16_le()?;
        let _collation_and_status = take_bytes(&mut payload, 3)?;
        let capabilities = u32::from(low) | (u32::from(payload.try_get_u16_le()?) << 16);
        let nonce_bytes = usize::from(payload.try_get_u8()?).max(NONCE_BYTES + 1);
        let _reserved = take_bytes(&mut payload, 10)?;
        nonce.extend_from_slice(&take_bytes(&mut payload, nonce_bytes - 8)?[..NONCE_BYTES - 8]);
        // If the account has another method, the server asks for that next.
        let method = take_terminated(&mut payload);
        let method = if method == CACHING_SHA2 { method } else { Bytes::from_static(NATIVE) };
        Ok(Self { capabilities, challenge: Challenge { method, nonce } })
    }
}

impl Login {
    pub(super) async fn connect(&self, meter: Meter) -> Result<Connection, Error> {
        let mut plain = Packets::new(net::connect(self.address).await?, meter);
        let Greeting { capabilities, challenge } = Greeting::parse(plain.receive().await?)?;
        let is_encrypted = self.tls.mode != TlsMode::Disable && capabilities & SSL != 0;
        if !is_encrypted && self.tls.mode >= TlsMode::Require {
            return Err(Error::connection("the server does not support TLS"));
        }
        let capabilities = (capabilities & CAPABILITIES) | if is_encrypted { SSL } else { 0 };
        let mut response = [capabilities.to_le_bytes(), PACKET_BYTES_MAX.to_le_bytes()].concat();
        response.push(COLLATION);
        response.extend_from_slice(&[0; 23]);
        // To ask for TLS, the client sends this start of its response in the clear, and later repeats it encrypted.
        // Without TLS, `upgrade` only boxes the socket.
        let mut packets = if is_encrypted {
            plain.send(&response).await?;
            plain.upgrade(|socket| self.tls.handshake(&self.host, socket)).await?
        } else {
            plain.upgrade(|socket| std::future::ready(Ok(socket))).await?
        };
        response.extend_from_slice(&terminated(self.user.as_bytes()));
        put_string(&mut response, &self.answer(&challenge, is_encrypted)?);
        response.extend_from_slice(&terminated(self.database.as_bytes()));
        response.extend_from_slice(&terminated(&challenge.method));
        packets.send(&response).await?;
        self.authenticate(&mut packets, challenge, is_encrypted).await?;
        Ok(Connection::new(packets, capabilities & DEPRECATE_EOF == 0))
    }

    /// Answers the server until it accepts the login.
    async fn authenticate(
        &self,
        packets: &mut Packets,
        mut challenge: Challenge,
        is_encrypted: bool,
    ) -> Result<(), Error> {
        for _ in 0..ROUNDS_MAX {
            let mut payload = packets.receive().await?;
            let response = match (payload.get_u8(), &payload[..]) {
                (OK, _) => return Ok(()),
                // The server asks to switch to another method.
                (EOF, _) => {
                    let method = take_terminated(&mut payload);
                    challenge = Challenge { method, nonce: payload[..payload.len().min(NONCE_BYTES)].to_vec() };
                    self.answer(&challenge, is_encrypted)?
                }
                (MORE_DATA, _) if challenge.method == NATIVE => break,
                // The server has found the password in its cache.
                (MORE_DATA, [3]) => continue,
                // It has not, and needs the password itself. Without TLS, this asks for its public key.
                (MORE_DATA, [4]) if is_encrypted => terminated(self.password.as_bytes()),
                (MORE_DATA, [4]) => vec![2],
                (MORE_DATA, key) => self.encrypt_password(key, &challenge.nonce).ok_or_else(Error::malformed)?,
                _ => break,
            };
            packets.send(&response).await?;
        }
        Err(Error::malformed())
    }

    /// Returns the first response of a method.
    fn answer(&self, Challenge { method, nonce }: &Challenge, is_encrypted: bool) -> Result<Vec<u8>, Error> {
        let password = self.password.as_bytes();
        match &method[..] {
            NATIVE | CACHING_SHA2 if password.is_empty() => Ok(Vec::new()),
            NATIVE => {
                let hash = Sha1::digest(password);
                Ok(xor(&hash, &Sha1::new().chain_update(nonce).chain_update(Sha1::digest(hash)).finalize()))
            }
            CACHING_SHA2 => {
                let hash = Sha256::digest(password);
                Ok(xor(&hash, &Sha256::new().chain_update(Sha256::digest(hash)).chain_update(nonce).finalize()))
            }
            SHA256 if is_encrypted || password.is_empty() => Ok(terminated(password)),
            // This asks for the server's public key.
            SHA256 => Ok(vec![1]),
            _ => Err(Error::Connection(SqlError::unusable(
                "unsupported authentication method: use caching_sha2_password or mysql_native_password",
            ))),
        }
    }

    fn encrypt_password(&self, key_pem: &[u8], nonce: &[u8]) -> Option<Vec<u8>> {
        let key = PublicKey::from_public_key_pem(str::from_utf8(key_pem).ok()?).ok()?;
        let mut seed = [0; 32];
        SystemEntropy.fill(&mut seed);
        let password = xor(&terminated(self.password.as_bytes()), nonce);
        key.encrypt(&mut StdRng::from_seed(seed), Oaep::<Sha1>::new(), &password).ok()
    }
}

fn terminated(text: &[u8]) -> Vec<u8> {
    [text, &[0]].concat()
}

/// Combines `bytes` with as many repetitions of `mask` as that takes.
fn xor(bytes: &[u8], mask: &[u8]) -> Vec<u8> {
    bytes.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect()
}
