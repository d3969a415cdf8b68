//! Loads the TLS certificate of the intake or the admin listener at startup, and reloads it while the listener runs.
//!
//! The files are polled and compared by content, which works however they are replaced: in place, by renaming, or by
//! swapping a symbolic link as Kubernetes does.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use metrics::gauge;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::RELOAD_FAILING;
use crate::env;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FILE_BYTES_MAX: u64 = 1_024 * 1_024;

/// A certificate chain and its private key.
pub struct Certificate {
    listener: &'static str,
    files: Files,
    pem: Pem,
    acceptor: TlsAcceptor,
}

/// Why a certificate cannot be loaded. `kind` is "certificate" or "key".
///
/// Causes are kept as text, so that the reload task can compare two failures and log only a new one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The operating system has refused to read a file, or it is not text.
    #[error("the {kind} file cannot be read: {reason}")]
    Unreadable {
        /// Which of the two files it is.
        kind: &'static str,
        /// The I/O error.
        reason: String,
    },
    /// A path names a directory, a device or an oversized file.
    #[error("the {kind} file must be a regular file of at most {FILE_BYTES_MAX} bytes")]
    NotASmallFile {
        /// Which of the two files it is.
        kind: &'static str,
    },
    /// The certificate file is empty or malformed.
    #[error("the certificate file is not a PEM certificate chain")]
    InvalidChain,
    /// The key file has no usable key.
    #[error("the key file has no unencrypted PEM private key")]
    InvalidKey,
    /// The key belongs to another certificate.
    #[error("the key does not match the first certificate")]
    KeyMismatch,
    /// rustls has rejected the pair, with this message.
    #[error("the certificate or key is not supported: {0}")]
    Unsupported(String),
}

#[derive(Clone)]
struct Files {
    chain: PathBuf,
    key: PathBuf,
}

#[derive(PartialEq)]
struct Pem {
    chain: Vec<u8>,
    key: Vec<u8>,
}

impl Certificate {
    /// Loads two PEM files, which may be the same. `listener` labels logs and metrics.
    ///
    /// # Errors
    ///
    /// Fails if a file is unusable or the key does not match. The message quotes neither contents nor paths, because a
    /// key may have been pasted in place of its path.
    pub fn load(listener: &'static str, chain: &Path, key: &Path) -> Result<Self, CertificateError> {
        let files = Files { chain: chain.to_owned(), key: key.to_owned() };
        let pem = files.read()?;
        Ok(Self { listener, files, acceptor: pem.acceptor()?, pem })
    }

    /// Follows the files until the receiver is dropped. While they are unusable, the last good pair stays in use.
    pub(super) fn watch(self) -> watch::Receiver<TlsAcceptor> {
        let Self { listener, files, pem, acceptor } = self;
        let (sender, receiver) = watch::channel(acceptor);
        let failing = gauge!(RELOAD_FAILING, "listener" => listener);
        let mut last = Ok(pem);
        env::spawn("certificate reload", async move {
            while !sender.is_closed() {
                env::sleep(POLL_INTERVAL).await;
                let files = files.clone();
                let Ok(current) = env::spawn_blocking(move || files.read()).await else { return };
                if current == last {
                    continue;
                }
                match current.as_ref().map_err(CertificateError::clone).and_then(Pem::acceptor) {
                    Ok(acceptor) => {
                        sender.send_replace(acceptor);
                        failing.set(0.0);
                        tracing::info!(listener, "TLS certificate reloaded");
                    }
                    Err(error) => {
                        failing.set(1.0);
                        tracing::warn!(listener, %error, "failed to reload TLS certificate; keeping the previous one");
                    }
                }
                last = current;
            }
        });
        receiver
    }
}

impl Files {
    fn read(&self) -> Result<Pem, CertificateError> {
        Ok(Pem { chain: read_file("certificate", &self.chain)?, key: read_file("key", &self.key)? })
    }
}

fn read_file(kind: &'static str, path: &Path) -> Result<Vec<u8>, CertificateError> {
    let unreadable = |error: std::io::Error| CertificateError::Unreadable { kind, reason: error.to_string() };
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(CertificateError::NotASmallFile { kind });
    }
    crate::tls::read_pem(path).map_err(unreadable)
}

impl Pem {
    fn acceptor(&self) -> Result<TlsAcceptor, CertificateError> {
        let chain = match CertificateDer::pem_slice_iter(&self.chain).collect::<Result<Vec<_>, _>>() {
            Ok(chain) if !chain.is_empty() => chain,
            _ => return Err(CertificateError::InvalidChain),
        };
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(|_| CertificateError::InvalidKey)?;
        match crate::tls::server().with_no_client_auth().with_single_cert(chain, key) {
            Ok(config) => Ok(Arc::new(config).into()),
            Err(rustls::Error::InconsistentKeys(_)) => Err(CertificateError::KeyMismatch),
            Err(error) => Err(CertificateError::Unsupported(error.to_string())),
        }
    }
}
