//! `forebay pack`: creates, builds, tests and rolls out packs.
//!
//! This module dispatches the subcommands, and has the helpers that they share.

mod build;
mod new;
mod preview;
mod remove;
mod rollout;
mod schedule;
mod settings;
mod test;
mod unit_tests;

use std::path::Path;
use std::str::FromStr;

use clap::Subcommand;
use forebay_core::model::names::{PackName, ParseNameError};
use forebay_core::model::pack::GenerationNumber;
use forebay_wasm::read_pack_file;

use super::exit::CliError;
use super::output::join_any;

pub(super) const HELP: &str = "\
Typical workflow:
  forebay pack new orders                            create a project with fixtures
  forebay dev orders                                 rebuild and run a fixture on every save
  forebay pack test orders                           check fixtures against expected results
  forebay pack build orders --output orders.fpk      write the pack file
  forebay pack install orders.fpk                    install it on a running host, as orders@1
  forebay pack preview orders@1                      dry-run it on past events
  forebay pack activate orders@1                     route new events to it";

/// Subcommands of `forebay pack`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a pack project from a working example
    #[command(after_help = new::HELP)]
    New(new::Arguments),
    /// Build a pack and run its tests and fixtures in the real engine
    #[command(after_help = test::HELP)]
    Test(test::Arguments),
    /// Compile and validate a pack, and write its pack file
    #[command(after_help = build::BUILD_HELP)]
    Build(build::BuildArguments),
    /// Validate a pack file and show its routes and capabilities
    #[command(after_help = build::CHECK_HELP)]
    Check(build::CheckArguments),
    /// Install a pack file on a running host as a new generation
    #[command(after_help = rollout::INSTALL_HELP)]
    Install(rollout::InstallArguments),
    /// List generations with their stages and unfinished work
    #[command(after_help = rollout::SHOW_HELP)]
    Show(rollout::ShowArguments),
    /// Choose the generation that handles new events, roll back, or deactivate the pack
    #[command(after_help = rollout::ACTIVATE_HELP)]
    Activate(rollout::ActivateArguments),
    /// Move a generation's pending work to another generation, or fail it
    #[command(after_help = rollout::DRAIN_HELP)]
    Drain(rollout::DrainArguments),
    /// Remove an inactive pack, with its records and state
    #[command(after_help = remove::HELP)]
    Remove(remove::Arguments),
    /// Dry-run a pack on past events and show how the results differ
    #[command(after_help = preview::HELP)]
    Preview(preview::Arguments),
    /// Show or override a pack's settings in one tenant
    #[command(after_help = settings::HELP)]
    Settings(settings::Arguments),
    /// Show, pause or change a pack's schedules in one tenant
    #[command(after_help = schedule::HELP)]
    Schedule(schedule::Arguments),
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::New(args) => new::new(&args),
        Command::Test(args) => test::test(args).await,
        Command::Build(args) => build::build(&args),
        Command::Check(args) => build::check(&args).await,
        Command::Install(args) => rollout::install(args).await,
        Command::Show(args) => rollout::show(args).await,
        Command::Activate(args) => rollout::activate(args).await,
        Command::Drain(args) => rollout::drain(args).await,
        Command::Remove(args) => remove::run(args).await,
        Command::Schedule(args) => schedule::run(args).await,
        Command::Settings(args) => settings::run(args).await,
        Command::Preview(args) => preview::preview(args).await,
    }
}

/// A `PACK@N` argument, such as `orders@3`.
#[derive(Debug, Clone)]
pub(super) struct GenerationName {
    pack: PackName,
    number: GenerationNumber,
}

/// Why a `PACK@N` argument is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParseGenerationError {
    #[error("expected PACK@N, such as {0}@1; see `forebay pack show`")]
    MissingNumber(String),
    #[error(transparent)]
    InvalidPack(#[from] ParseNameError),
    #[error("invalid generation `{0}`: expected a positive integer")]
    InvalidNumber(String),
}

impl FromStr for GenerationName {
    type Err = ParseGenerationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some((pack, number)) = text.split_once('@') else {
            return Err(ParseGenerationError::MissingNumber(text.to_owned()));
        };
        let pack = pack.parse::<PackName>()?;
        match number.parse() {
            Ok(number @ 1..) => Ok(Self { pack, number: GenerationNumber(number) }),
            Ok(0) | Err(_) => Err(ParseGenerationError::InvalidNumber(number.to_owned())),
        }
    }
}

/// Reads a pack file into memory.
fn read_file(file: &Path) -> Result<Vec<u8>, CliError> {
    refuse_directory(file)?;
    read_pack_file(file).map_err(|error| CliError::Failed(format!("{}: {error}", file.display())))
}

/// Fails if a pack's sources are named in place of its file.
fn refuse_directory(file: &Path) -> Result<(), CliError> {
    if !file.is_dir() {
        return Ok(());
    }
    let directory = file.display();
    Err(CliError::Usage(format!(
        "{directory} is a directory: name a pack file, or build one with `forebay pack build {directory}`"
    )))
}

/// Formats a destination with what its pack declares, as in `crm (url https://crm.example/; timeout 60000 ms)`.
fn format_destination(destination: &forebay_api::DeclaredDestination) -> String {
    let forebay_api::DeclaredDestination { name, url, hosts, timeout_ms, statements, .. } = destination;
    let mut details = Vec::from_iter(url.iter().map(|url| format!("url {url}")));
    // `hosts` are the servers outside the destination's URL that the pack may call. They never get its credential.
    details.extend((!hosts.is_empty()).then(|| format!("without a credential: {}", hosts.join(" "))));
    details.extend(timeout_ms.map(|timeout| format!("timeout {timeout} ms")));
    details.extend(join_any(statements.keys(), " ").map(|names| format!("statements {names}")));
    if details.is_empty() { name.to_string() } else { format!("{name} ({})", details.join("; ")) }
}
