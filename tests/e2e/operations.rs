//! What an operator does with a host: starting, watching, backing up and upgrading it.

mod backup;
mod cli;
mod console;
mod data_directory;
mod demo;
pub(crate) mod doctor;
mod idle;
mod observability;
mod psql;
mod recovery;
mod releases;
mod retention;
#[cfg(target_os = "linux")]
mod setup;
mod shutdown;
pub(crate) mod startup;
mod statements;
