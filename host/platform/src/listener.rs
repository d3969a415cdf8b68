//! The HTTP server behind both intake and the admin API: TLS, connection limits, timeouts and graceful shutdown.

mod certificate;
mod connections;
mod server;
mod socket;

use metrics::{describe_counter, describe_gauge};

pub use self::certificate::{Certificate, CertificateError};
pub use self::connections::{Connection, Streaming, UNAUTHENTICATED_REQUESTS_MAX};
pub use self::server::{ConnectionMetrics, HEAD_BYTES_MAX, HEADER_READ_TIMEOUT, ServeOptions, descriptors, serve};
pub use self::socket::Listener;

const HANDSHAKE_FAILURES: &str = "forebay_tls_handshake_failures_total";
const RELOAD_FAILING: &str = "forebay_tls_reload_failing";

/// Registers the metric descriptions.
pub fn describe() {
    describe_counter!(HANDSHAKE_FAILURES, "Incoming TLS handshakes that failed with a protocol error or an alert");
    describe_gauge!(RELOAD_FAILING, "1 while a listener's certificate files are unusable");
}
