//! `forebay clock`: shows the time that a host trusts, and accepts a clock jump.
//!
//! After a clock jump, the host keeps to the old time until the jump has lasted for a while or an operator accepts it.

use std::fmt::Write;

use clap::Args;
use forebay_api as api;

use super::client::{Client, HostArguments};
use super::exit::CliError;

const HELP: &str = "\
After a jump of its own clock or the database's, delays keep their length, and a named time must be reached by both \
the old and the new time. The host accepts the new time by itself after `timeline.clock_jump_seconds`. If that time \
is wrong, correct the clock before then, and do not restart the host.

Examples:
  forebay clock
  forebay clock --accept";

/// Arguments for `forebay clock`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Trust the new time now; this sends or expires whatever it makes due
    #[arg(long)]
    accept: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(Arguments { accept, host }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    let response =
        if accept { client.post("/api/v1/clock/accept").await? } else { client.get("/api/v1/clock").await? };
    response.print(&host, |api::Clock { now, jumps }| {
        let mut text = format!("the trusted time is {now}\n");
        if jumps.is_empty() {
            text.push_str("no jump of a clock is pending\n");
        }
        for api::ClockJump { clock, jump_ms, accepted_in_ms } in jumps {
            let when = if accept { "now".to_owned() } else { format!("in at most {} s", accepted_in_ms / 1_000) };
            let seconds = jump_ms as f64 / 1e3;
            let _ = writeln!(text, "the {clock}'s clock has jumped by {seconds:+.0} s, which is accepted {when}");
        }
        text
    })
}
