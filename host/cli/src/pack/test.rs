//! `forebay pack test`: runs a pack's unit tests and fixtures in the real engine.
//!
//! A fixture's result is compared with a stored one, and `--bless` updates that. Unit tests in JavaScript are run from
//! here too. Those in Rust run under `cargo test`, and start this command with `--serve` as their simulated host.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use forebay_authoring::test_host::TestHosts;
use forebay_builder::{BuildChecks, PackBuildOptions, build_pack, build_unit_tests};
use forebay_wasm::PackFile;
use serde::Serialize;

use super::build::BuildArguments;
use super::unit_tests::{self, TestResult};
use crate::diff::diff;
use crate::exit::CliError;
use crate::output::{print_as, sanitize_multiline};
use forebay_authoring::fixture::{self, EXPECTED_SUFFIX, scenario};

pub(super) const HELP: &str = "\
A fixture is a pair of files in the pack's fixtures/ directory. NAME.request.json describes a webhook request:

  { \"route\": \"orders\", \"headers\": { \"x-kind\": \"new\" }, \"body\": { \"order\": 7 } }

NAME.expected.json holds the expected result, and --bless updates it. `body` is sent exactly as written; use \
`body_text` for non-JSON bodies. `route` is optional if the pack has only one. Signatures are not required.

`responses` lists the canned responses for each destination or reader, in call order:

  \"responses\": { \"contacts\": [ { \"status\": 200, \"body\": { \"results\": [] } } ] }

The steps are included in the result. A scenario plays several entries that share state, signals and a simulated clock:

  { \"scenario\": [{ \"body\": {} }, { \"advance\": \"25h\" }, { \"signal\": \"paid\", \"key\": \"7\" }] }

Other entries are `flow`, `callback`, `cancel`, `schedule` and `timer`. After the last one, time passes until every run \
has ended or would wait forever.

The *.test.ts and *.test.js files of a TypeScript or JavaScript pack run first, in the same sandbox as the pack.

With --destination, the pack's SQL statements are prepared and run on that database, and their writes stay there. If it \
accepts a call that has a canned response, the flow gets that response. A canned failure replaces the call.

Examples:
  forebay pack test orders
  forebay pack test orders --bless
  forebay pack test orders --destination app=postgres://me:secret@localhost/scratch

Exit code 6: a unit test fails, a result differs from the expected one, or the expected file is missing.";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    build: BuildArguments,
    /// Update the expected results
    #[arg(long)]
    bless: bool,
    /// Run a destination's SQL statements on the database at URL; repeatable
    #[arg(long, value_name = "NAME=URL", value_parser = crate::usage::parse_pair)]
    #[arg(env = "FOREBAY_TEST_DESTINATION", hide_env_values = true)]
    destination: Vec<(String, String)>,
    /// Act as the host of the Rust SDK's `TestHost`; DIR may also be a pack file
    #[arg(long, hide = true, conflicts_with = "bless")]
    serve: bool,
}

/// Results of all unit tests and fixtures.
#[derive(Serialize)]
struct Report {
    pack: String,
    file: String,
    tests: Vec<TestResult>,
    fixtures: Vec<FixtureResult>,
    /// The writes that a host would hold after an unknown outcome.
    held_writes: Vec<String>,
}

#[derive(Serialize)]
struct FixtureResult {
    name: String,
    /// `same`, `differs`, `blessed`, or `failed` if there is an `error`.
    status: &'static str,
    /// A missing or unused response, or a difference between a run and its journal replay.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// Diff from the expected result to the actual one. Empty if they match.
    diff: String,
    /// Whether the actual result includes a run that has failed.
    has_failed_run: bool,
}

pub(super) async fn test(args: Arguments) -> Result<(), CliError> {
    if args.serve {
        return Ok(serve(&args).await?);
    }
    let report = run_all(&args).await?;
    print_as(args.build.json, &report, &sanitize_multiline(&format_report(&report)))?;
    let failed = report.tests.iter().filter(|test| test.status == "failed").count();
    if failed > 0 {
        return Err(CliError::Differs(format!("{failed} of {} unit tests failed", report.tests.len())));
    }
    for FixtureResult { name, error, .. } in &report.fixtures {
        if let Some(error) = error {
            return Err(CliError::Differs(format!("fixture {name} failed: {}", sanitize_multiline(error))));
        }
    }
    match report.fixtures.iter().filter(|fixture| fixture.status == "differs").count() {
        0 => Ok(()),
        differing => Err(CliError::Differs(format!(
            "{differing} of {} fixtures differ; run with --bless to accept the changes",
            report.fixtures.len()
        ))),
    }
}

async fn build_and_load(build: PackBuildOptions<'_>) -> anyhow::Result<(PathBuf, scenario::LoadedPack)> {
    let built = build_pack(build, &mut |line| eprintln!("{line}"))?;
    let pack = PackFile::parse(&fs::read(&built.file)?)?;
    Ok((built.file, scenario::load(pack, &build.cache_dir()).await?))
}

async fn use_databases(pack: &mut scenario::LoadedPack, args: &Arguments) -> anyhow::Result<()> {
    for (name, url) in &args.destination {
        pack.use_database(name, url).await.with_context(|| format!("--destination {name}"))?;
    }
    Ok(())
}

/// Answers each line of standard input, until the tests that have started this process close it.
async fn serve(args: &Arguments) -> anyhow::Result<()> {
    let build = args.build.options(BuildChecks::None);
    let mut pack = if build.dir.is_file() {
        scenario::load(PackFile::parse(&fs::read(build.dir)?)?, &build.cache_dir()).await?
    } else {
        let scratch = tempfile::tempdir()?;
        let file = scratch.path().join("tested.fpk");
        build_and_load(PackBuildOptions { output: Some(&file), ..build }).await?.1
    };
    use_databases(&mut pack, args).await?;
    let mut hosts = TestHosts::new(&pack);
    let mut line = String::new();
    // Nothing has to run between requests, so this may block.
    while std::io::stdin().read_line(&mut line)? > 0 {
        let answer = hosts.answer(std::mem::take(&mut line).as_bytes()).await;
        writeln!(std::io::stdout(), "{answer}")?;
    }
    Ok(())
}

async fn run_all(args: &Arguments) -> anyhow::Result<Report> {
    let build = args.build.options(BuildChecks::Types);
    let tests = build_unit_tests(build, &mut |line| eprintln!("{line}"))?;
    let fixture_dir = args.build.dir.join(fixture::DIR);
    let has_fixtures = fs::read_dir(&fixture_dir).is_ok_and(|mut entries| entries.next().is_some());
    let names = if tests.is_some() && !has_fixtures { Vec::new() } else { fixture::names(&fixture_dir)? };
    let (file, mut loaded) = build_and_load(build).await?;
    use_databases(&mut loaded, args).await?;
    let tests = match tests {
        Some(tests) => unit_tests::run(tests, &loaded, &build.cache_dir()).await?,
        None => Vec::new(),
    };
    let mut fixtures = Vec::with_capacity(names.len());
    for name in names {
        let result = run_fixture(&fixture_dir, name, &loaded, args.bless).await?;
        fixtures.push(result);
    }
    let pack = loaded.flow.manifest().name.to_string();
    Ok(Report { pack, file: file.display().to_string(), tests, fixtures, held_writes: loaded.held_writes() })
}

async fn run_fixture(
    dir: &Path,
    name: String,
    pack: &scenario::LoadedPack,
    bless: bool,
) -> anyhow::Result<FixtureResult> {
    let transcript = scenario::play(pack, &fixture::read(dir, &name)?).await;
    let scenario::Transcript { text: actual, error, has_failed_run } =
        transcript.with_context(|| format!("fixture {name}"))?;
    let expected_file = dir.join(format!("{name}{EXPECTED_SUFFIX}"));
    let expected = if expected_file.exists() { fixture::read_text(&expected_file)? } else { String::new() };
    let diff = diff(&expected, &actual);
    let status = match (diff.is_empty(), bless) {
        _ if error.is_some() => "failed",
        (true, _) => "same",
        (false, false) => "differs",
        (false, true) => {
            fs::write(&expected_file, actual).with_context(|| expected_file.display().to_string())?;
            "blessed"
        }
    };
    Ok(FixtureResult { name, status, error, diff, has_failed_run })
}

fn format_report(report: &Report) -> String {
    let mut text = unit_tests::format(&report.tests, &report.pack);
    for FixtureResult { name, status, diff, .. } in &report.fixtures {
        text.push_str(&format!("{status:<8} {name}\n"));
        text.push_str(diff);
    }
    let with_status = |status| report.fixtures.iter().filter(move |fixture| fixture.status == status);
    for fixture in with_status("blessed").filter(|fixture| fixture.has_failed_run) {
        text.push_str(&format!("note: {} now expects a run to fail\n", fixture.name));
    }
    for note in &report.held_writes {
        text.push_str(&format!("note: {note}\n"));
    }
    let (count, verb) = match with_status("blessed").count() {
        0 => (with_status("same").count(), "passed"),
        blessed => (blessed, "blessed"),
    };
    text + &format!("{count} of {} fixtures {verb} for {}\n", report.fixtures.len(), report.pack)
}
