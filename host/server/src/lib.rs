//! Configuration, supervision, the admin API and the console.

pub mod admin;
pub mod app;
pub mod config;
mod history;
pub mod operational_events;
pub mod supervise;
pub mod telemetry;
