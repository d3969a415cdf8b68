//! TLS for PostgreSQL, and for the MySQL servers that flows call as SQL destinations, with libpq's parameters and
//! rustls's verification.
//!
//! rustls follows the rules of the web, which are narrower than libpq's. It does not verify a certificate that is of
//! version 1, that is itself an authority, or that has its host's name only as its common name.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_platform::net::Socket;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use sqlx::mysql::MySqlConnectOptions;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::parameters::{Parameters, file};
use crate::url_error::DatabaseUrlError;

/// How to protect a connection, under the names that either kind of server's own client uses. The variants are ordered
/// from the weakest to the strictest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub(crate) enum TlsMode {
    #[strum(serialize = "disable", serialize = "disabled")]
    Disable,
    Allow,
    #[strum(serialize = "prefer", serialize = "preferred")]
    Prefer,
    #[strum(serialize = "require", serialize = "required")]
    Require,
    #[strum(serialize = "verify-ca", serialize = "verify_ca")]
    VerifyCa,
    #[strum(serialize = "verify-full", serialize = "verify_identity")]
    VerifyFull,
}

/// The TLS parameters of a URL. Their files are read for each connection, so they can be renewed.
#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) mode: TlsMode,
    /// The only authorities to trust. Without them, `verify-full` trusts the public ones and the system's.
    authorities: Option<PathBuf>,
    /// The client's certificate and key.
    identity: Option<(PathBuf, PathBuf)>,
    needs_tls13: bool,
    sends_name: bool,
}

impl Tls {
    pub(super) fn new(parameters: &Parameters, mode: TlsMode) -> Result<Self, DatabaseUrlError> {
        let is = |name: &str, value: &str| parameters.get(name).is_some_and(|found| found == value);
        // As in libpq, even `require` verifies the certificate's issuer if there is a file of authorities.
        let authorities = if mode >= TlsMode::Require && !is("sslrootcert", "system") {
            file(parameters, "sslrootcert", ".postgresql/root.crt")
        } else {
            None
        };
        if mode == TlsMode::VerifyCa && authorities.is_none() {
            return Err(DatabaseUrlError::MissingAuthority);
        }
        // libpq would check this revocation list, even at its default path. Ignoring it would silently be less secure.
        if let Some(list) = file(parameters, "sslcrl", ".postgresql/root.crl")
            && authorities.is_some()
        {
            let origin = list.display().to_string();
            return Err(DatabaseUrlError::UnsupportedParameter { origin, advice: "revocation lists are not checked" });
        }
        let key = file(parameters, "sslkey", ".postgresql/postgresql.key");
        let identity = match file(parameters, "sslcert", ".postgresql/postgresql.crt") {
            Some(certificate) => Some((certificate, key.ok_or(DatabaseUrlError::MissingClientKey)?)),
            None => None,
        };
        let needs_tls13 = is("ssl_min_protocol_version", "TLSv1.3");
        Ok(Self { mode, authorities, identity, needs_tls13, sends_name: !is("sslsni", "0") })
    }

    /// Takes the parameters of a MySQL URL, to which libpq's default files do not apply.
    pub(crate) fn for_mysql(parameters: &Parameters, mode: TlsMode) -> Self {
        let path = |name: &str| parameters.get(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        let authorities = path("sslrootcert").filter(|path| path != Path::new("system"));
        Self { mode, authorities, identity: path("sslcert").zip(path("sslkey")), needs_tls13: false, sends_name: true }
    }

    /// Gives the store's MySQL driver the contents of the files that it needs, because it misreads a byte order mark.
    pub(crate) fn load_into(&self, mut options: MySqlConnectOptions) -> io::Result<MySqlConnectOptions> {
        if self.mode >= TlsMode::VerifyCa
            && let Some(path) = &self.authorities
        {
            // The driver's own error would quote the whole file, which may also contain a key.
            read_certificates(path)?;
            options = options.ssl_ca_from_pem(read_pem(path)?);
        }
        if self.mode != TlsMode::Disable
            && let Some((certificate, key)) = &self.identity
        {
            options = options.ssl_client_cert_from_pem(read_pem(certificate)?).ssl_client_key_from_pem(read_pem(key)?);
        }
        Ok(options)
    }

    /// Encrypts `socket`, and verifies as much about `host` as the mode asks for.
    pub(crate) async fn handshake(&self, host: &str, socket: Socket) -> io::Result<TlsStream<Socket>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        self.connector()?.connect(name, socket).await.map_err(add_remedy)
    }

    fn roots(&self) -> io::Result<RootCertStore> {
        let Some(path) = &self.authorities else { return Ok(forebay_platform::outbound::default_roots()) };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_certificates(path)?);
        Ok(roots)
    }

    fn connector(&self) -> io::Result<TlsConnector> {
        let provider = Arc::new(forebay_platform::tls::provider());
        let versions = if self.needs_tls13 { &[&TLS13][..] } else { &[&TLS13, &TLS12] };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
        let builder = builder.map_err(io::Error::other)?;
        let builder = if self.mode == TlsMode::VerifyFull {
            builder.with_root_certificates(self.roots()?)
        } else {
            let roots = if self.authorities.is_some() { Some(self.roots()?) } else { None };
            let verifier = AnyName { roots, algorithms: provider.signature_verification_algorithms };
            builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        };
        let mut config = match &self.identity {
            Some((certificate, path)) => {
                let key = PrivateKeyDer::from_pem_slice(&read_pem(path)?).map_err(|error| unreadable(path, error))?;
                let key = provider.key_provider.load_private_key(key).map_err(|error| unreadable(path, error))?;
                let identity = CertifiedKey::new(read_certificates(certificate)?, key);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = self.sends_name;
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    forebay_platform::tls::read_pem(path).map_err(|error| unreadable(path, error))
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let pem = read_pem(path)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let certificates = certificates.map_err(|error| unreadable(path, error))?;
    if certificates.is_empty() { Err(unreadable(path, "it contains no certificate in PEM")) } else { Ok(certificates) }
}

fn unreadable(path: &Path, reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("cannot read {}: {reason}", path.display()))
}

/// Returns what to append to the `message` of a login that has failed, if that is about TLS.
///
/// The drivers report such failures only as text.
pub(crate) fn advice(message: &str) -> &'static str {
    if message.contains("does not support TLS") {
        "; enable TLS on the server, or on a network that you trust add sslmode=disable to the URL"
    } else if message.contains("certificate") {
        "; add sslrootcert=FILE to the URL with the server's CA, and use a hostname that its certificate lists, or on \
         a network that you trust add sslmode=require"
    } else {
        ""
    }
}

/// Says what to do about a certificate that `psql` may accept, but rustls does not.
fn add_remedy(error: io::Error) -> io::Error {
    let Some(rustls::Error::InvalidCertificate(cause)) =
        error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>())
    else {
        return error;
    };
    let defect = match cause {
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => "has no subjectAltName",
        CertificateError::Other(other) => match other.0.downcast_ref::<webpki::Error>() {
            Some(webpki::Error::UnsupportedCertVersion) => "is of X.509 version 1",
            Some(webpki::Error::CaUsedAsEndEntity) => "is that of an authority",
            _ => return error,
        },
        _ => return error,
    };
    io::Error::other(format!(
        "the server's certificate cannot be verified, because it {defect}: reissue it with the extensions \
         `subjectAltName = DNS:<hostname>` and `basicConstraints = CA:FALSE`"
    ))
}

/// Returns what SCRAM binds to: the hash of the server's certificate, by the function in its signature (RFC 5929).
pub(super) fn end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    /// 1.2.840.113549.1.1 and 1.2.840.10045.4.3, under which the last number selects the hash function.
    const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01];
    const ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03];

    // A certificate is a sequence of the signed part, the algorithm and the signature. webpki exposes none of them.
    let (fields, _) = split_der(certificate)?;
    let (_signed, fields) = split_der(fields)?;
    let (algorithm, _) = split_der(fields)?;
    let (oid, _) = split_der(algorithm)?;
    match oid.split_last()? {
        // SHA-256 also stands in for SHA-1.
        (5 | 11, RSA) | (2, ECDSA) => Some(Sha256::digest(certificate).to_vec()),
        (12, RSA) | (3, ECDSA) => Some(Sha384::digest(certificate).to_vec()),
        (13, RSA) | (4, ECDSA) => Some(Sha512::digest(certificate).to_vec()),
        _ => None,
    }
}

/// Returns the contents of the first DER value in `der`, and what follows it. Like webpki, it stops at 64 KiB.
fn split_der(der: &[u8]) -> Option<(&[u8], &[u8])> {
    match der {
        [_tag, length @ 0..=0x7f, rest @ ..] | [_tag, 0x81, length, rest @ ..] => {
            rest.split_at_checked((*length).into())
        }
        [_tag, 0x82, high, low, rest @ ..] => rest.split_at_checked(u16::from_be_bytes([*high, *low]).into()),
        _ => None,
    }
}

/// The verifier of the modes below `verify-full`, which rustls does not have. In all of them the server must hold its
/// certificate's key, which channel binding relies on.
#[derive(Debug)]
struct AnyName {
    /// `None` if any certificate will do.
    roots: Option<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.roots {
            let certificate = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, self.algorithms.all)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2, a scheme does not name the curve, and so can stand for several algorithms.
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        for algorithm in schemes.flat_map(|(_, algorithms)| *algorithms) {
            if key.verify_signature(*algorithm, message, signed.signature()).is_ok() {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Reads `certificate` as a trust anchor, which is the only role in which webpki parses version 1. PostgreSQL's manual
/// makes such certificates, and a mode that verifies nothing must not refuse them.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(webpki::spki_for_anchor(&anchor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_may_have_byte_order_marks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}-----BEGIN CERTIFICATE-----\r\nAAAA\r\n-----END CERTIFICATE-----\r\n".repeat(2);
        for bytes in [text.as_bytes().to_vec(), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            std::fs::write(file.path(), bytes).unwrap();
            assert_eq!(read_certificates(file.path()).unwrap().len(), 2);
        }
    }
}
