//! TLS-terminating proxy with a certificate from a test CA, which clients do not trust by default.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use forebay_platform::env;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::support::paths;

/// A running proxy. Stops accepting connections when dropped.
pub(crate) struct TlsProxy {
    /// Listen address.
    pub(crate) address: SocketAddr,
    accept_task: JoinHandle<()>,
}

impl TlsProxy {
    /// Listens on an ephemeral port and forwards decrypted traffic to `upstream`.
    pub(crate) async fn start(upstream: SocketAddr) -> anyhow::Result<Self> {
        let (chain, key) = identity()?;
        Self::start_with(chain, key, upstream).await
    }

    /// Like [`Self::start`], with other certificates.
    pub(crate) async fn start_with(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        upstream: SocketAddr,
    ) -> anyhow::Result<Self> {
        let config = forebay_platform::tls::server().with_no_client_auth().with_single_cert(chain, key)?;
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("failed to bind TLS listener")?;
        let address = listener.local_addr()?;
        let accept_task = env::spawn("TLS proxy", async move {
            while let Ok((stream, _)) = listener.accept().await {
                drop(env::spawn("TLS proxy connection", forward(acceptor.clone(), stream, upstream)));
            }
        });
        Ok(Self { address, accept_task })
    }
}

impl Drop for TlsProxy {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

/// Returns the path of the test CA's PEM certificate.
pub(crate) fn ca_file() -> PathBuf {
    certificate("authority.pem")
}

/// Returns the TLS end of a server with a certificate from the test CA, which prefers the first of these `protocols`.
pub(crate) fn acceptor(protocols: &[&str]) -> anyhow::Result<TlsAcceptor> {
    let (chain, key) = identity()?;
    let mut config = forebay_platform::tls::server().with_no_client_auth().with_single_cert(chain, key)?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    Ok(TlsAcceptor::from(Arc::new(config)))
}

fn identity() -> anyhow::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let chain = CertificateDer::pem_file_iter(certificate("localhost.pem"))?.collect::<Result<_, _>>()?;
    Ok((chain, PrivateKeyDer::from_pem_file(certificate("localhost.key"))?))
}

/// Proxies one connection. Handshake failures are expected from clients that do not trust the CA.
async fn forward(acceptor: TlsAcceptor, stream: TcpStream, upstream: SocketAddr) {
    let Ok(mut client) = acceptor.accept(stream).await else { return };
    let Ok(mut server) = TcpStream::connect(upstream).await else { return };
    let _ = copy_bidirectional(&mut client, &mut server).await;
}

fn certificate(name: &str) -> PathBuf {
    paths::root().join("tests/data/certificates").join(name)
}
