//! TLS trust roots: the public webpki roots plus the operator's own CAs.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Number of a server's intermediate certificates that are considered, which is the longest path that webpki accepts.
///
/// webpki tries every order of certificates that name each other as their issuer. Ten of them take it 200,000 steps.
const INTERMEDIATES_MAX: usize = 6;

/// Builds a TLS client configuration that trusts the public roots and the PEM certificates in `ca_file`.
///
/// `key` is the name of the setting, used in error messages.
pub fn client_config(key: &str, ca_file: Option<&Path>) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
    if let Some(file) = ca_file {
        add_ca_file(&mut roots, file).map_err(|reason| format!("{key}: {} {reason}", file.display()))?;
    }
    let verifier = WebPkiServerVerifier::builder(Arc::new(roots)).build().expect("there are public roots");
    let verifier = Arc::new(BoundedVerifier(verifier));
    Ok(ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// The standard verifier, which sees only the first [`INTERMEDIATES_MAX`] intermediates.
#[derive(Debug)]
struct BoundedVerifier(Arc<WebPkiServerVerifier>);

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
        self.0.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Checks that `file` is a valid CA file for [`client_config`]. Errors are phrased to follow the file name.
pub fn check_ca_file(file: &Path) -> Result<(), String> {
    add_ca_file(&mut RootCertStore::empty(), file)
}

fn add_ca_file(roots: &mut RootCertStore, file: &Path) -> Result<(), String> {
    if std::fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err("is not a regular file".to_owned());
    }
    let certificates =
        CertificateDer::pem_file_iter(file).map_err(|error| format!("cannot be read as a PEM file: {error}"))?;
    let before = roots.len();
    for certificate in certificates {
        let certificate = certificate.map_err(|error| format!("cannot be read as a PEM file: {error}"))?;
        roots.add(certificate).map_err(|error| format!("contains an invalid CA certificate: {error}"))?;
    }
    if roots.len() == before { Err("contains no certificates".to_owned()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_for(text: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        client_config("publish.ca_file", Some(file.path()))
            .unwrap_err()
            .replace(&file.path().display().to_string(), "FILE")
    }

    #[test]
    fn invalid_ca_file_is_rejected() {
        assert_eq!(error_for(""), "publish.ca_file: FILE contains no certificates");
        assert_eq!(error_for("not PEM"), "publish.ca_file: FILE contains no certificates");
        let garbage = error_for("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
        assert!(garbage.starts_with("publish.ca_file: FILE contains an invalid CA certificate"), "{garbage}");
        let truncated = error_for("-----BEGIN CERTIFICATE-----\nAAAA\n");
        assert!(truncated.starts_with("publish.ca_file: FILE cannot be read as a PEM file"), "{truncated}");
        let missing = client_config("publish.ca_file", Some(Path::new("/nowhere/ca.pem"))).unwrap_err();
        assert!(missing.starts_with("publish.ca_file: /nowhere/ca.pem cannot be read"), "{missing}");
    }
}
