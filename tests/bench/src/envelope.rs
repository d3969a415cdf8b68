//! `forebay-bench envelope`: runs `forebay certify` on SQLite and on PostgreSQL.
//!
//! That command applies a fixed load, and checks the bounds on how long lanes wait under it. The load and the bounds
//! are the *envelope*. Unlike the other benchmarks, this one fails if a bound is exceeded.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use forebay_testkit::database::{DatabaseServer, Product, ServerOptions};
use tokio::process::Command;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Path of a release build of `forebay`
    #[arg(long, value_name = "FILE")]
    binary: PathBuf,
    /// Duration of the load on each engine
    #[arg(long, value_name = "N", default_value_t = 60)]
    seconds: u64,
}

pub(crate) async fn run(args: Arguments) -> anyhow::Result<()> {
    let on_sqlite = certify(&args, "SQLite", &[]).await?;
    let server = DatabaseServer::start_with(Product::Postgres, ServerOptions { on_disk: true, ..Default::default() })?;
    let on_postgres = certify(&args, "PostgreSQL", &["--empty-database", &server.create_database()?]).await?;
    ensure!(on_sqlite && on_postgres, "the envelope is not certified");
    Ok(())
}

async fn certify(args: &Arguments, engine: &str, options: &[&str]) -> anyhow::Result<bool> {
    eprintln!("on {engine}:");
    let mut command = Command::new(&args.binary);
    command.args(["certify", "--seconds", &args.seconds.to_string()]).args(options);
    Ok(command.status().await?.success())
}
