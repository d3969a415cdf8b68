//! The sockets of listeners, outbound HTTP and database connections.
//!
//! They are TCP sockets, or in-memory pipes when a [simulation](crate::env::Simulator) is installed. Code that opens
//! its sockets here runs unchanged in the deterministic simulation.

use std::io;
use std::net::SocketAddr;

use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, mpsc};
use tokio_util::either::Either;

use crate::env::simulator;

/// Length of the accept queue, which the kernel caps at `somaxconn`. Overflow delays a client by a second or more.
const LISTEN_BACKLOG: u32 = 16_384;

/// A connection. It does not use Nagle's algorithm, which would only delay small requests and responses.
pub type Socket = Either<TcpStream, DuplexStream>;

/// Returns the TCP stream of a socket, for setting its options.
pub fn tcp(socket: &Socket) -> Option<&TcpStream> {
    match socket {
        Either::Left(stream) => Some(stream),
        Either::Right(_) => None,
    }
}

/// Connects to `address`.
///
/// # Errors
///
/// Fails if the connection cannot be established, or if `TCP_NODELAY` cannot be set on it.
pub async fn connect(address: SocketAddr) -> io::Result<Socket> {
    if let Some(simulator) = simulator::installed() {
        return simulator.connect(address).map(Either::Right);
    }
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(Either::Left(stream))
}

/// A listening socket.
pub enum Acceptor {
    /// A socket of the operating system.
    Tcp(TcpListener),
    /// The address and the accept queue of a simulated socket.
    Simulated(SocketAddr, Mutex<mpsc::UnboundedReceiver<DuplexStream>>),
}

impl Acceptor {
    /// Listens on `address`. Without `send_buffer_bytes`, the kernel sizes the send buffer of each connection.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be set up, for example because `address` is in use or not local.
    pub fn bind(address: SocketAddr, send_buffer_bytes: Option<u32>) -> io::Result<Self> {
        if let Some(simulator) = simulator::installed() {
            let (address, queue) = simulator.listen(address);
            return Ok(Self::Simulated(address, Mutex::new(queue)));
        }
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        if let Some(bytes) = send_buffer_bytes {
            socket.set_send_buffer_size(bytes)?;
        }
        socket.bind(address)?;
        socket.listen(LISTEN_BACKLOG).map(Self::Tcp)
    }

    /// Returns the actual address, which differs from the requested one for port 0.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot report the socket's address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Simulated(address, _) => Ok(*address),
        }
    }

    /// Returns the next connection and the address of its peer. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error, such as a lack of file descriptors. A simulated listener fails once its
    /// queue is closed.
    pub async fn accept(&self) -> io::Result<(Socket, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                // A failure only costs latency.
                let _ = stream.set_nodelay(true);
                Ok((Either::Left(stream), peer))
            }
            Self::Simulated(address, queue) => {
                let stream = queue.lock().await.recv().await.ok_or(io::ErrorKind::NotConnected)?;
                Ok((Either::Right(stream), *address))
            }
        }
    }
}
