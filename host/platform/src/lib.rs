//! What the other crates need from the machine: the operating system, the network and telemetry.
//!
//! - Time, randomness, tasks and sockets: [`env`](mod@env), the loop of a periodic [`job`], and [`net`].
//! - HTTP: the server in [`listener`], and the client with its SSRF guard in [`outbound`].
//! - Sharing limited resources fairly among tenants: [`quota`], [`semaphore`], [`eviction`] and [`offload`].
//! - Telemetry: [`trace`], [`recorder`], [`traffic`] and [`rate_limited_log`].
//! - The operator's secret files ([`secrets`]), and the admin tokens of the user's own hosts ([`local_hosts`]).

pub mod env;
pub mod eviction;
pub mod job;
pub mod listener;
pub mod local_hosts;
pub mod net;
pub mod offload;
pub mod outbound;
pub mod quota;
pub mod rate_limited_log;
pub mod recorder;
pub mod secrets;
pub mod semaphore;
pub mod tls;
pub mod trace;
pub mod traffic;
