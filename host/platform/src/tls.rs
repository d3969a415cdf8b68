//! What every TLS connection uses, inbound and outbound: the cryptography, and the reading of PEM files.

use std::io;
use std::path::Path;
use std::sync::Arc;

use forebay_core::encoding;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};

/// Returns the cipher suites, key exchanges and signature algorithms.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but the host needs it anyway, unlike AWS-LC")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Begins the configuration of a client, for TLS 1.2 and 1.3.
pub fn client() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(provider())).with_safe_default_protocol_versions().expect(HAS_SUITES)
}

/// Begins the configuration of a server, for TLS 1.2 and 1.3.
pub fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_provider(Arc::new(provider())).with_safe_default_protocol_versions().expect(HAS_SUITES)
}

const HAS_SUITES: &str = "the provider has cipher suites for both versions";

/// Reads a PEM file as an editor has saved it, for a parser that would skip any block that follows a byte order mark.
///
/// # Errors
///
/// Fails if the file cannot be read or is not text. The message quotes neither its contents nor its path.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    // PEM is ASCII. Comments between its blocks may be in any charset, and within a block the parser refuses U+FFFD.
    let text = encoding::decode_lossy(&bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("{error}, or convert it if it is DER")))?;
    Ok(normalize_pem(&text))
}

/// Drops the byte order marks of `text`, which has several if it was joined from files.
pub(crate) fn normalize_pem(text: &str) -> Vec<u8> {
    Vec::from_iter(encoding::lines(text)).join("\n").into_bytes()
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use crate::listener::Certificate;
    use crate::outbound::{CaFileError, ClientIdentity, check_ca_file};

    const CERTIFICATE: &str = include_str!("../../../tests/data/certificates/localhost.pem");
    const KEY: &str = include_str!("../../../tests/data/certificates/localhost.key");

    fn save(bytes: &[u8]) -> NamedTempFile {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        file
    }

    /// Saves `pem` with a mark in UTF-8 and in UTF-16, after another file, and after a comment in Latin-1.
    fn save_variants(pem: &str) -> [NamedTempFile; 4] {
        let marked = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        [
            save(marked.as_bytes()),
            save(&Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes))),
            save(format!("# Another file\n{marked}").as_bytes()),
            save(&[b"friendlyName: Zo\xeb\n".as_slice(), pem.as_bytes()].concat()),
        ]
    }

    #[test]
    fn listener_reads_pem_as_editors_save_it() {
        let (chains, keys) = (save_variants(CERTIFICATE), save_variants(KEY));
        for (index, (chain, key)) in chains.iter().zip(&keys).enumerate() {
            assert_eq!(Certificate::load("intake", chain.path(), key.path()).err(), None, "variant {index}");
        }
    }

    #[test]
    fn no_block_of_a_ca_file_is_skipped() {
        for file in save_variants(CERTIFICATE) {
            check_ca_file(file.path()).unwrap();
        }
        let invalid_first = format!("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n{CERTIFICATE}");
        for file in save_variants(&invalid_first) {
            let result = check_ca_file(file.path());
            assert!(matches!(result, Err(CaFileError::InvalidCertificate(_))), "{result:?}");
        }
    }

    #[test]
    fn pem_in_utf16_without_a_mark_is_refused_with_the_cause() {
        let file = save(&Vec::from_iter(CERTIFICATE.encode_utf16().flat_map(u16::to_le_bytes)));
        let error = check_ca_file(file.path()).unwrap_err().to_string();
        assert!(error.contains("UTF-16 without a byte order mark"), "{error}");
    }

    #[test]
    fn client_identity_may_be_joined_from_files_with_marks() {
        let joined = format!("\u{feff}{CERTIFICATE}\u{feff}{KEY}");
        assert_eq!(ClientIdentity::from_pem(&joined).err().map(|error| error.to_string()), None);
    }
}
