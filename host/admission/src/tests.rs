//! Intake tests over loopback HTTP with a real store.

mod admission;
mod answers;
mod apps;
mod client;
pub(super) mod fixture;
mod handshake;
mod hostile;
mod jwt;
mod overload;
mod presets;
mod rejections;
mod signals;
mod sockets;
mod splitting;
mod tokens;
mod unconfirmed;
