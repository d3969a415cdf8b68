//! The TLS configuration of outbound connections.
//!
//! Servers are verified against Mozilla's roots, the machine's own, and those in an optional CA file of the operator. A
//! request may also present a client certificate, its [`ClientIdentity`].

use std::ffi::OsStr;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::tls::{normalize_pem, read_pem};

/// Number of a server's intermediate certificates that are considered, which is the longest path that webpki accepts.
///
/// webpki tries every order of certificates that name each other as their issuer. Ten of them take it 200,000 tries.
const INTERMEDIATES_MAX: usize = 6;

/// Returns the usable certificates of the system's store, or of `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set.
///
/// They are read once.
fn system_certificates() -> &'static [CertificateDer<'static>] {
    static CERTIFICATES: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(|| {
        let mut found = rustls_native_certs::load_native_certs();
        if let Some(error) = found.errors.first() {
            tracing::warn!(%error, "some of the system's certificates cannot be read");
        }
        // The library skips a certificate that follows a byte order mark.
        let directories = std::env::var_os("SSL_CERT_DIR").unwrap_or_default();
        for certificate in read_certificates(std::env::var_os("SSL_CERT_FILE").map(PathBuf::from), &directories) {
            if !found.certs.contains(&certificate) {
                found.certs.push(certificate);
            }
        }
        found.certs.retain(|certificate| webpki::anchor_from_trusted_cert(certificate).is_ok());
        found.certs
    });
    &CERTIFICATES
}

/// Returns the readable certificates of `file`, and of the files in a list of `directories`.
fn read_certificates(file: Option<PathBuf>, directories: &OsStr) -> Vec<CertificateDer<'static>> {
    let entries = std::env::split_paths(directories).flat_map(std::fs::read_dir).flatten().flatten();
    let files = file.into_iter().chain(entries.map(|entry| entry.path()).filter(|path| path.is_file()));
    let texts = files.flat_map(|file| read_pem(&file));
    texts.flat_map(|text| Vec::from_iter(CertificateDer::pem_slice_iter(&text).flatten())).collect()
}

/// Returns the system's authorities, and Mozilla's, without which a minimal container would trust nobody.
pub fn default_authorities() -> impl Iterator<Item = &'static CertificateDer<'static>> {
    webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().chain(system_certificates())
}

/// Returns the [`default_authorities`] in the form that rustls takes.
pub fn default_roots() -> RootCertStore {
    static ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(default_authorities().cloned());
        roots
    });
    ROOTS.clone()
}

/// Why a file of certificate authorities is unusable. The message is phrased to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub enum CaFileError {
    /// The path names a directory or a device.
    #[error("is not a regular file")]
    NotAFile,
    /// The file is missing, unreadable or malformed.
    #[error("cannot be read as a PEM file: {0}")]
    Unreadable(pem::Error),
    /// A certificate in the file cannot be a trust root.
    #[error("contains an invalid CA certificate: {0}")]
    InvalidCertificate(Error),
    /// The file has no PEM section with a certificate.
    #[error("contains no certificates")]
    Empty,
}

/// Error returned by [`client_config`]: a [`CaFileError`], with the file and the setting that names it.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {} {reason}", .file.display())]
pub struct TlsConfigError {
    key: String,
    file: PathBuf,
    reason: CaFileError,
}

/// Builds a TLS client configuration that trusts the [`default_roots`] and the PEM certificates in `ca_file`.
///
/// `key` is the name of the setting, used in error messages.
///
/// # Errors
///
/// Fails if `ca_file` is unreadable or is not a valid CA file.
pub fn client_config(key: &str, ca_file: Option<&Path>) -> Result<ClientConfig, TlsConfigError> {
    let mut roots = default_roots();
    let mut listed = Vec::new();
    if let Some(file) = ca_file {
        listed = add_ca_file(&mut roots, file).map_err(|reason| TlsConfigError {
            key: key.to_owned(),
            file: file.to_owned(),
            reason,
        })?;
    }
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(crate::tls::provider()))
        .build()
        .expect("there are public roots");
    let verifier = Arc::new(BoundedVerifier { standard: verifier, listed });
    Ok(crate::tls::client().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// The standard verifier, which sees only the first [`INTERMEDIATES_MAX`] intermediates.
#[derive(Debug)]
struct BoundedVerifier {
    standard: Arc<WebPkiServerVerifier>,
    /// The certificates of the operator's file.
    listed: Vec<CertificateDer<'static>>,
}

impl BoundedVerifier {
    fn is_listed(&self, certificate: &CertificateDer<'_>) -> bool {
        self.listed.contains(certificate) || system_certificates().contains(certificate)
    }
}

impl ServerCertVerifier for BoundedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let intermediates = &intermediates[..intermediates.len().min(INTERMEDIATES_MAX)];
        match self.standard.verify_server_cert(end_entity, intermediates, name, ocsp_response, now) {
            // `openssl req -x509` marks its certificate as an authority, which OpenSSL accepts from a server and webpki
            // does not. webpki has checked the dates by then, and the handshake proves that the server has the key.
            Err(Error::InvalidCertificate(error)) if is_authority(&error) && self.is_listed(end_entity) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

/// Checks that `file` is a valid CA file for [`client_config`].
///
/// # Errors
///
/// Fails if `file` cannot be read as PEM certificates. The message is phrased to follow the file name.
pub fn check_ca_file(file: &Path) -> Result<(), CaFileError> {
    add_ca_file(&mut RootCertStore::empty(), file).map(drop)
}

fn add_ca_file(roots: &mut RootCertStore, file: &Path) -> Result<Vec<CertificateDer<'static>>, CaFileError> {
    if std::fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(CaFileError::NotAFile);
    }
    let text = read_pem(file).map_err(|error| CaFileError::Unreadable(pem::Error::Io(error)))?;
    let mut added = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(&text) {
        let certificate = certificate.map_err(CaFileError::Unreadable)?;
        added.push(certificate.clone());
        roots.add(certificate).map_err(CaFileError::InvalidCertificate)?;
    }
    if added.is_empty() { Err(CaFileError::Empty) } else { Ok(added) }
}

/// Returns `true` if a server has presented the certificate of an authority as its own.
pub(super) fn is_authority(error: &CertificateError) -> bool {
    matches!(error, CertificateError::Other(other) if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity))
}

/// A client certificate with its key. A request that has one as an extension shares no connection with other requests.
#[derive(Clone)]
pub struct ClientIdentity(Arc<CertifiedKey>);

/// Why PEM text is not a [`ClientIdentity`]. The message follows the name of the setting.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// There is no readable certificate.
    #[error("must have a certificate in PEM, followed by any intermediate ones")]
    Certificate,
    /// There is no readable key.
    #[error("must have the certificate's private key in PEM, without a passphrase: see `openssl pkey`")]
    Key,
    /// The two cannot be used together.
    #[error("must have an X.509 v3 certificate and the RSA (2,048 to 4,096 bits), P-256, P-384 or Ed25519 key for it")]
    Mismatch,
}

impl ClientIdentity {
    /// Reads a chain of certificates and its private key.
    ///
    /// # Errors
    ///
    /// Fails if either is missing, or if they do not belong together.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        let text = normalize_pem(pem);
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
        let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or(IdentityError::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&text).map_err(|_| IdentityError::Key)?;
        // A certificate is public. Without this check, anyone who has a copy could use its owner's connections.
        let certified = CertifiedKey::from_der(chain, key, &crate::tls::provider());
        let certified = certified.map_err(|_| IdentityError::Mismatch)?;
        Ok(Self(Arc::new(certified)))
    }

    /// Makes `config` present this certificate.
    pub(super) fn apply(&self, config: &mut ClientConfig) {
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&self.0)));
        // Clones of a configuration share their sessions, and a resumed session keeps its first identity.
        config.resumption = Resumption::default();
    }
}

impl PartialEq for ClientIdentity {
    fn eq(&self, other: &Self) -> bool {
        self.0.cert == other.0.cert
    }
}

impl Eq for ClientIdentity {}

impl Hash for ClientIdentity {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.cert.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_for(text: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        client_config("publish.ca_file", Some(file.path()))
            .unwrap_err()
            .to_string()
            .replace(&file.path().display().to_string(), "FILE")
    }

    #[test]
    fn certificates_in_directories_may_have_a_byte_order_mark() {
        let text = format!("\u{feff}{}", include_str!("../../../../tests/data/certificates/localhost.pem"));
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::fs::write(first.path().join("utf-8.pem"), &text).unwrap();
        std::fs::write(first.path().join("binary.der"), [0x30, 0]).unwrap();
        std::fs::create_dir(first.path().join("nested")).unwrap();
        std::fs::write(
            second.path().join("utf-16.pem"),
            Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)),
        )
        .unwrap();
        let directories = std::env::join_paths([first.path(), &first.path().join("missing"), second.path()]).unwrap();
        assert_eq!(read_certificates(None, &directories).len(), 2);
        assert_eq!(read_certificates(Some(first.path().join("utf-8.pem")), OsStr::new("")).len(), 1);
    }

    #[test]
    fn invalid_ca_file_is_rejected() {
        assert_eq!(error_for(""), "publish.ca_file: FILE contains no certificates");
        assert_eq!(error_for("not PEM"), "publish.ca_file: FILE contains no certificates");
        let garbage = error_for("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
        assert!(garbage.starts_with("publish.ca_file: FILE contains an invalid CA certificate"), "{garbage}");
        let truncated = error_for("-----BEGIN CERTIFICATE-----\nAAAA\n");
        assert!(truncated.starts_with("publish.ca_file: FILE cannot be read as a PEM file"), "{truncated}");
        let missing = client_config("publish.ca_file", Some(Path::new("/nowhere/ca.pem"))).unwrap_err().to_string();
        assert!(missing.starts_with("publish.ca_file: /nowhere/ca.pem cannot be read"), "{missing}");
    }
}
