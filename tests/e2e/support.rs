//! What only the end-to-end tests share. The harness that all suites build on is `forebay-testkit`.
//!
//! - The host is the real binary, with its own directory and ports. Tests can kill and restart it.
//! - Tests wait by polling a condition with a timeout ([`wait`]) instead of sleeping.
//! - Assertions use externally visible behavior: HTTP responses, the admin API and the messages at the sink.

pub(crate) mod admin;
pub(crate) mod audit;
pub(crate) mod browser;
pub(crate) mod canceller;
pub(crate) mod cases;
pub(crate) mod cli;
pub(crate) mod fixture;
pub(crate) mod harness;
pub(crate) mod hubspot;
pub(crate) mod nginx;
pub(crate) mod partial_request;
pub(crate) mod paths;
pub(crate) mod programs;
pub(crate) mod provider;
pub(crate) mod received;
pub(crate) mod tls;
pub(crate) mod user_agent;
pub(crate) mod wait;
