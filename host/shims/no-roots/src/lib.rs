//! Stands in for `webpki-roots`, through `[patch]` in the workspace's manifest.
//!
//! sqlx 0.9 adds that crate's authorities to those that a URL names, and has no option or feature to leave them out. With
//! `sslmode=verify-ca`, anybody with a public certificate could then pose as a MySQL server. The host gets
//! Mozilla's list from `webpki-root-certs` instead, and passes it on where the URL names no authority.

/// No authority is trusted implicitly.
pub const TLS_SERVER_ROOTS: &[rustls_pki_types::TrustAnchor<'static>] = &[];
