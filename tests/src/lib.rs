//! Harness for end-to-end tests: a host process, webhook senders and message receivers.
//!
//! - The host is the real binary, with its own directory and ports. Tests can kill and restart it.
//! - Tests wait by polling a condition with a timeout ([`wait`]) instead of sleeping.
//! - Assertions use externally visible behavior: HTTP responses, the admin API and the messages at the sink.

#![allow(clippy::missing_errors_doc, reason = "any error fails the test")]

pub mod admin;
pub mod audit;
pub mod browser;
pub mod canceller;
pub mod cases;
pub mod fixture;
pub mod harness;
pub mod hubspot;
pub mod nginx;
pub mod partial_request;
pub mod paths;
pub mod programs;
pub mod provider;
pub mod received;
pub mod release;
pub mod tls;
pub mod user_agent;
pub mod wait;
