//! TLS with rustls, under libpq's rules for certificates.
//!
//! Those are wider than the rules of the web, and the recipes in PostgreSQL's manual rely on the difference: a certificate
//! may be of version 1, may be its own authority, and may have its host's name only as its common name.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use tokio_rustls::TlsConnector;
use x509_cert::der::oid::db::{rfc4519, rfc5280, rfc5912};
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::{Certificate, Version};

use super::parameters::{Parameters, file};

/// How to protect a connection, under the names that either kind of server's own client uses.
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
pub(super) struct Tls {
    pub(super) mode: TlsMode,
    /// The only authorities to trust. Without them, `verify-full` trusts the public ones.
    authorities: Option<PathBuf>,
    /// The client's certificate and key.
    identity: Option<(PathBuf, PathBuf)>,
    needs_tls13: bool,
    sends_name: bool,
}

impl Tls {
    pub(super) fn new(parameters: &Parameters, mode: TlsMode) -> Result<Self, String> {
        let is = |name: &str, value: &str| parameters.get(name).is_some_and(|found| found == value);
        let authorities = file(parameters, "sslrootcert", ".postgresql/root.crt");
        let authorities = authorities.filter(|_| mode >= TlsMode::Require && !is("sslrootcert", "system"));
        if mode == TlsMode::VerifyCa && authorities.is_none() {
            return Err("sslmode=verify-ca needs an authority: set sslrootcert, or use sslmode=verify-full".to_owned());
        }
        if let Some(list) = file(parameters, "sslcrl", ".postgresql/root.crl").filter(|_| authorities.is_some()) {
            return Err(format!("{} is not supported: revocation lists are not checked", list.display()));
        }
        let key = file(parameters, "sslkey", ".postgresql/postgresql.key");
        let identity = match file(parameters, "sslcert", ".postgresql/postgresql.crt") {
            Some(certificate) => Some((certificate, key.ok_or("a client certificate needs its key: set sslkey")?)),
            None => None,
        };
        let needs_tls13 = is("ssl_min_protocol_version", "TLSv1.3");
        Ok(Self { mode, authorities, identity, needs_tls13, sends_name: !is("sslsni", "0") })
    }

    pub(super) fn connector(&self) -> io::Result<TlsConnector> {
        let provider = Arc::new(ring::default_provider());
        let own_authorities = self.authorities.as_deref().map(read_certificates).transpose()?.unwrap_or_default();
        let checks_name = self.mode == TlsMode::VerifyFull;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(own_authorities.iter().cloned());
        if checks_name && self.authorities.is_none() {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        let verifier = Verifier {
            roots: (checks_name || self.authorities.is_some()).then_some(roots),
            own_authorities,
            checks_name,
            algorithms: provider.signature_verification_algorithms,
        };
        let versions = if self.needs_tls13 { &[&TLS13][..] } else { &[&TLS13, &TLS12] };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
        let builder =
            builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.identity {
            Some((certificate, path)) => {
                let key = PrivateKeyDer::from_pem_file(path).map_err(|error| unreadable(path, error))?;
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

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates = certificates.map_err(|error| unreadable(path, error))?;
    if certificates.is_empty() { Err(unreadable(path, "it contains no certificate in PEM")) } else { Ok(certificates) }
}

fn unreadable(path: &Path, reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("cannot read {}: {reason}", path.display()))
}

/// Returns what SCRAM binds to: the hash of the server's certificate, by the function in its signature (RFC 5929).
pub(super) fn end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    match Certificate::from_der(certificate).ok()?.signature_algorithm().oid {
        rfc5912::SHA_1_WITH_RSA_ENCRYPTION | rfc5912::SHA_256_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_256 => {
            Some(Sha256::digest(certificate).to_vec())
        }
        rfc5912::SHA_384_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_384 => {
            Some(Sha384::digest(certificate).to_vec())
        }
        rfc5912::SHA_512_WITH_RSA_ENCRYPTION | rfc5912::ECDSA_WITH_SHA_512 => {
            Some(Sha512::digest(certificate).to_vec())
        }
        _ => None,
    }
}

/// Verifies what the mode asks for. In every mode the server must hold its certificate's key, which channel binding
/// relies on.
#[derive(Debug)]
struct Verifier {
    /// `None` if any issuer will do.
    roots: Option<RootCertStore>,
    /// The roots that come from the operator's file.
    own_authorities: Vec<CertificateDer<'static>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Returns `true` if the operator's file holds `certificate` or, for version 1, its issuer.
    fn is_vouched_for(&self, der: &CertificateDer<'_>, certificate: &Certificate, now: UnixTime) -> bool {
        let body = certificate.tbs_certificate();
        let signed = body.to_der().unwrap_or_default();
        let signature = certificate.signature().raw_bytes();
        let vouches = |authority: &CertificateDer<'_>| {
            authority == der
                || body.version() == Version::V1
                    && is_current(authority, now)
                    && is_signed_by(authority, self.algorithms.all, &signed, signature)
        };
        is_current(der, now) && self.own_authorities.iter().any(vouches)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let by_web_rules = ParsedCertificate::try_from(der).map_err(|_| CertificateError::UnknownIssuer);
        let by_web_rules = || by_web_rules.as_ref().map_err(|error| rustls::Error::from(error.clone()));
        let certificate = Certificate::from_der(der).ok().filter(|_| !self.own_authorities.is_empty());
        if !certificate.as_ref().is_some_and(|certificate| self.is_vouched_for(der, certificate, now)) {
            verify_server_cert_signed_by_trust_anchor(by_web_rules()?, roots, intermediates, now, self.algorithms.all)?;
        }
        if self.checks_name && !certificate.is_some_and(|certificate| has_common_name(&certificate, &name.to_str())) {
            verify_server_name(by_web_rules().map_err(|_| CertificateError::NotValidForName)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let mut schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let is_valid =
            schemes.any(|(_, algorithms)| is_signed_by(certificate, algorithms, message, signed.signature()));
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Reads `certificate` as a trust anchor, which is the only role in which webpki accepts version 1.
fn public_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    Some(webpki::spki_for_anchor(&webpki::anchor_from_trusted_cert(certificate).ok()?))
}

fn is_signed_by(
    certificate: &CertificateDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Some(key) = public_key(certificate) else { return false };
    let Ok(key) = webpki::RawPublicKeyEntity::try_from(&key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

fn is_current(certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    Certificate::from_der(certificate).is_ok_and(|certificate| {
        let validity = certificate.tbs_certificate().validity();
        let [from, until] = [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs());
        (from..=until).contains(&now.as_secs())
    })
}

/// The common name counts only if there are no alternative names.
fn has_common_name(certificate: &Certificate, host: &str) -> bool {
    let body = certificate.tbs_certificate();
    let mut extensions = body.extensions().into_iter().flatten();
    let name = body.subject().iter().find(|attribute| attribute.oid == rfc4519::CN);
    !extensions.any(|extension| extension.extn_id == rfc5280::ID_CE_SUBJECT_ALT_NAME)
        && name.is_some_and(|name| name.value.value().eq_ignore_ascii_case(host.as_bytes()))
}
