//! Tests of the command-line definitions, and of which arguments they accept and reject.

mod documentation;
mod examples;
mod reference;

use std::path::Path;
use std::time::Duration;

use clap::{Command, CommandFactory, Parser};
use expect_test::expect;
use forebay_server::{App, Config, FlagOverride, LaunchOptions, RunningApp, Sources};
use http::StatusCode;

use super::client::{Query, api_error};
use super::exit::CliError;
use super::output::{Table, format_fields, sanitize_multiline};
use super::{Cli, run};
use forebay_authoring::duration::parse_delay_ms;

fn parse(line: &str) -> Result<Cli, String> {
    Cli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())
}

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

/// Recursively collects the visible subcommands and their full names.
fn collect_subcommands(name: &str, parent: &Command, all: &mut Vec<(String, Command)>) {
    for child in parent.get_subcommands().filter(|child| child.get_name() != "help" && !child.is_hide_set()) {
        let name = format!("{name} {}", child.get_name());
        collect_subcommands(&name, child, all);
        all.push((name, child.clone()));
    }
}

/// Splits an example line into commands and arguments as a shell would, expanding abbreviated IDs.
fn split_commands(line: &str) -> Vec<Vec<String>> {
    let id = "0192f00000007000800000000000000a";
    let line = line.trim().split("   ").next().unwrap().split(" | ").next().unwrap();
    let line = line.split(" > ").next().unwrap().replace("019a…", id);
    let words = |command: &str| {
        let mut words = vec![String::new()];
        for (index, part) in command.split('\'').enumerate() {
            match index % 2 {
                0 => part.chars().for_each(|c| if c == ' ' { words.push(String::new()) } else { push(&mut words, c) }),
                _ => part.chars().for_each(|c| push(&mut words, c)),
            }
        }
        words.into_iter().skip_while(|word| word.contains('=')).filter(|word| !word.is_empty()).collect()
    };
    line.split(" && ").map(words).collect()
}

fn push(words: &mut [String], character: char) {
    words.last_mut().unwrap().push(character);
}

/// Every command documents its arguments and has examples that parse.
#[test]
fn every_command_has_valid_examples() {
    let mut command = Cli::command();
    command.build();
    let mut all = Vec::new();
    collect_subcommands("forebay", &command, &mut all);
    assert!(all.len() > 40, "{}", all.len());
    for (name, subcommand) in &all {
        let help = subcommand.get_after_help().map(ToString::to_string).unwrap_or_default();
        let is_example = |line: &&str| {
            let program = line.trim().split(' ').find(|word| !word.contains('='));
            line.starts_with("  ") && program == Some("forebay")
        };
        let examples: Vec<&str> = help.lines().filter(is_example).collect();
        assert!(!examples.is_empty(), "{name} --help shows no example");
        for command in examples.iter().flat_map(|line| split_commands(line)) {
            let parsed = Cli::try_parse_from(&command);
            assert!(parsed.is_ok(), "{name} --help: {command:?}: {}", parsed.unwrap_err());
        }
        // clap wraps to the terminal width, so each paragraph must be a single line. Headings end in a colon.
        let lines: Vec<&str> = help.lines().collect();
        for pair in lines.windows(2) {
            let paragraph = |line: &str| !line.is_empty() && !line.starts_with(' ') && !line.ends_with(':');
            assert!(!(paragraph(pair[0]) && paragraph(pair[1])), "{name} --help breaks a paragraph: {pair:?}");
            assert!(!pair[1].starts_with(' ') || pair[1].chars().count() <= 100, "{}", pair[1]);
        }
        for argument in subcommand.get_arguments() {
            assert!(argument.get_help().is_some(), "{name}: {} has no help", argument.get_id());
        }
    }
}

#[test]
fn query_omits_unset_parameters() {
    let none: Option<u32> = None;
    assert_eq!(Query::new("/api/v1/lanes").param("limit", none).as_str(), "/api/v1/lanes");
    let query =
        Query::new("/api/v1/lanes").param("limit", none).param("degraded", Some(true)).param("tenant", Some("acme"));
    assert_eq!(query.as_str(), "/api/v1/lanes?degraded=true&tenant=acme");
}

#[test]
fn missing_argument_error_lists_alternatives() {
    let missing = parse("forebay event verify").unwrap_err();
    assert!(missing.contains("<ID|--last <N>>"), "{missing}");
    let both = parse("forebay event verify evt_0192f00000007000800000000000000a --last 3").unwrap_err();
    assert!(both.contains("cannot be used with"), "{both}");
    let missing = parse("forebay pack drain orders@2").unwrap_err();
    assert!(missing.contains("<--to <M>|--fail>"), "{missing}");
    assert!(parse("forebay pack drain orders@2 --to 3 --fail").is_err());
    assert!(parse("forebay event verify evt_0192f00000007000800000000000000a --pack orders").is_err());
}

#[test]
fn parses_valid_commands() {
    let event = "evt_0192f00000007000800000000000000a";
    let run = "run_0192f00000007000800000000000000a";
    let id = "msg_0192f00000007000800000000000000a";
    for line in [
        "forebay serve",
        "forebay serve --config f.toml --data d --intake 127.0.0.1:0 --admin 127.0.0.1:0 --pack a.fpk --pack b.fpk --secrets s",
        "forebay event show --tenant acme --pack github --route github --type push --limit 5 --json",
        "forebay run list --tenant acme --pack github --flow github --status failed --limit 5 --json",
        "forebay run replay --status succeeded --type push",
        "forebay run cancel --stuck",
        &format!("forebay event show {event} --admin http://127.0.0.1:9"),
        &format!("forebay run show {run}"),
        &format!("forebay run skip {run}"),
        &format!("forebay run replay {run} --json"),
        &format!("forebay run replay {event} --json"),
        &format!("forebay message show --destination crm --state retrying --event {event} --after {id}"),
        &format!("forebay message show {id} --json"),
        &format!("forebay message cancel {id}"),
        &format!("forebay message reschedule {id} --at 2030-01-31T08:00:00Z"),
        &format!("forebay message reschedule {id} --in 90s"),
        &format!("forebay message redrive {id}"),
        "forebay message redrive --destination sink --json",
        "forebay message redrive --tenant acme",
        "forebay run replay --since 2h",
        "forebay credential show --tenant acme",
        &format!("forebay message resolve {id} --as published"),
        "forebay lane show --tenant acme --destination sink --json",
        "forebay lane show acme/sink",
        "forebay lane set sink paused --reason maintenance",
        "forebay lane set sink open",
        "forebay lane set acme/sink closed --json",
        "forebay status shards --json",
        "forebay status --json",
        "forebay status retention --json",
        "forebay migrate --data d --json",
        "forebay doctor --config f.toml --data d --pack a.fpk --secrets s --admin http://127.0.0.1:9 --json",
        "forebay config --check f.toml",
        "forebay config --reference",
    ] {
        assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
    }
}

#[test]
fn rejects_invalid_commands() {
    let id = "msg_0192f00000007000800000000000000a";
    for line in [
        "forebay",
        "forebay sevre",
        "forebay event show 42",
        "forebay run list --status finished",
        "forebay event show --tenant Acme",
        "forebay run cancel --stuck --type push",
        "forebay run cancel --parent run_0192f00000007000800000000000000a --key 42",
        "forebay event show --limit 0",
        &format!("forebay message reschedule {id}"),
        &format!("forebay message reschedule {id} --in 90s --at 2030-01-31T08:00:00Z"),
        &format!("forebay message reschedule {id} --at tomorrow"),
        &format!("forebay message reschedule {id} --in 1month"),
        &format!("forebay message reschedule {id} --in=-5s"),
        "forebay message redrive",
        "forebay message cancel",
        "forebay run replay --generation 2",
        "forebay event show --since yesterday",
        &format!("forebay message cancel {id} --dry-run"),
        &format!("forebay message redrive {id} --destination sink"),
        &format!("forebay message resolve {id} --as lost"),
        "forebay lane set Acme/sink paused",
        "forebay lane show sink --gaps",
        "forebay lane show --hours 3",
        "forebay lane set sink",
        "forebay status shards --exact",
        "forebay routes --route github",
        "forebay credential show --shared",
        "forebay cutover orders --lease 5m",
        "forebay pack activate orders@latest",
        &format!("forebay message show {id} --limit 5"),
        &format!("forebay message show {id} --since 2h"),
        "forebay config",
        "forebay config --reference --check f.toml",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }
}

#[test]
fn parses_delays_as_milliseconds() {
    for (text, expected) in [("90s", 90_000), ("1d", 86_400_000), ("2h 30m", 9_000_000), ("250ms", 250), ("0s", 0)] {
        assert_eq!(parse_delay_ms(text), Ok(expected), "{text}");
    }
}

#[test]
fn output_is_aligned_and_sanitized() {
    let mut table = Table::new(["ID", "KEY", "STATE"]);
    table.row([&"evt_1", &"a\u{1b}[31mred\n", &"done"]);
    table.row([&"evt_22", &"x".repeat(80), &"dead"]);
    expect![[r#"
        ID      KEY                                                           STATE
        evt_1   a�[31mred�                                                    done
        evt_22  xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx…  dead
    "#]]
    .assert_eq(&table.render());
    expect![[r#"
        event  evt_1
        run    a�b
    "#]]
    .assert_eq(&format_fields(&[("event", Some(&"evt_1")), ("note", None), ("run", Some(&"a\tb"))]));
    assert_eq!(format_fields(&[("why", Some(&"Error\nat run\n"))]), "why  Error\n     at run\n");
    assert_eq!(sanitize_multiline("a\n\tb\u{7}"), "a\n\tb\u{fffd}");
}

/// Starts a host with ephemeral ports and the given TOML settings.
async fn start_host(data: &Path, settings: &str) -> RunningApp {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), settings).unwrap();
    let listen = [("intake.listen", "127.0.0.1:0"), ("admin.listen", "127.0.0.1:0")];
    let flag = |(key, value): &(&'static str, &str)| FlagOverride { flag: "test", key, value: (*value).to_owned() };
    let flags = listen.iter().map(flag).collect();
    let config = Config::load(&Sources { file: Some(file.path()), flags, ..Sources::default() }).unwrap();
    let launch = LaunchOptions { data: data.to_owned(), secrets: None, packs: Vec::new() };
    App::start(config, launch).await.unwrap()
}

#[tokio::test]
async fn api_status_determines_exit_code() {
    let data = tempfile::tempdir().unwrap();
    let running = start_host(data.path(), "").await;
    let admin = format!("http://{}", running.admin_addr());
    for args in [
        "event show evt_00000000000000000000000000000000",
        "run show run_00000000000000000000000000000000",
        "run skip run_00000000000000000000000000000000",
        "run replay run_00000000000000000000000000000000",
        "run replay evt_00000000000000000000000000000000",
        "message show msg_00000000000000000000000000000000",
        "message cancel msg_00000000000000000000000000000000",
        "message reschedule msg_00000000000000000000000000000000 --in 5s",
        "message redrive msg_00000000000000000000000000000000",
        "message resolve msg_00000000000000000000000000000000 --as retry",
        "lane show sink",
        "lane set sink paused",
        "lane set sink open",
    ] {
        let error = run(parse(&format!("forebay {args} --admin {admin}")).unwrap().command).await.unwrap_err();
        assert!(matches!(error, CliError::NotFound(_)), "{args}: {error:?}");
    }
    for args in
        ["lane show", "status shards", "status retention", "status last-day", "message redrive --destination sink"]
    {
        for format in ["", " --json"] {
            run(parse(&format!("forebay {args}{format} --admin {admin}")).unwrap().command).await.unwrap();
        }
    }
    running.shutdown(Duration::from_secs(25)).await.unwrap();
    let error = run(parse(&format!("forebay status --admin {admin}")).unwrap().command).await.unwrap_err();
    assert!(matches!(error, CliError::Unreachable(_)), "{error:?}");
    let error = run(parse("forebay status --admin ftp://127.0.0.1").unwrap().command).await.unwrap_err();
    assert!(matches!(error, CliError::Usage(_)), "{error:?}");
}

#[tokio::test]
async fn unknown_names_return_not_found() {
    let data = tempfile::tempdir().unwrap();
    let settings = "tenants = ['acme']\ndestinations.sink.url = 'http://localhost:9/'";
    let running = start_host(data.path(), settings).await;
    let admin = format!("http://{}", running.admin_addr());
    let run_cli = async |args: &str| run(parse(&format!("forebay {args} --admin {admin}")).unwrap().command).await;
    for (args, expected) in [
        ("lane set acmee/sink paused", "tenant `acmee` not found"),
        ("lane set acmee/sink closed", "tenant `acmee` not found"),
        ("lane set acmee/sink open", "tenant `acmee` not found"),
        ("lane set nope open", "destination `nope`"),
        ("run show --pack nope", "pack `nope`"),
        ("event verify --last 5 --pack nope", "pack `nope`"),
    ] {
        match run_cli(args).await.unwrap_err() {
            CliError::NotFound(text) => assert!(text.contains(expected), "{args}: {text}"),
            other => panic!("{args}: {other:?}"),
        }
    }
    let gates = forebay_testkit::http::get(running.admin_addr(), "/api/v1/lanes").await.unwrap().json().unwrap();
    assert_eq!(gates["gates"], serde_json::json!([]), "no gate should be set");
    for args in ["lane set acme/sink paused", "lane set acme/sink open", "lane set sink paused", "lane set sink open"] {
        run_cli(args).await.unwrap();
    }
    running.shutdown(Duration::from_secs(25)).await.unwrap();
}

#[tokio::test]
async fn oversized_pack_is_rejected_before_reading() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("huge.fpk");
    std::fs::File::create(&file).unwrap().set_len(3 << 30).unwrap();
    // Nothing listens on this port, so an upload attempt would fail with a different error.
    for args in ["install", "preview"] {
        let line = format!("forebay pack {args} {} --admin http://127.0.0.1:1", file.display());
        match run(parse(&line).unwrap().command).await.unwrap_err() {
            CliError::Failed(text) => assert!(text.contains("too large: 3221225472 bytes"), "{text}"),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn parse_errors_include_hints() {
    let id = "msg_0192f00000007000800000000000000a";
    for (line, hint) in [
        (format!("forebay message reschedule {id} --at tomorrow"), "like 2030-01-31T08:00:00Z"),
        ("forebay shard checkpoint x".to_owned(), "expected a shard number"),
    ] {
        let error = parse(&line).unwrap_err();
        assert!(error.contains(hint), "{line}: {error}");
    }
}

#[tokio::test]
async fn migrate_does_not_create_a_store() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("mistyped");
    match run(parse(&format!("forebay migrate --data {}", data.display())).unwrap().command).await.unwrap_err() {
        CliError::Failed(text) => assert!(text.contains("no store found in"), "{text}"),
        other => panic!("{other:?}"),
    }
    assert!(!data.exists());
}

#[tokio::test]
async fn doctor_fails_when_host_is_unreachable() {
    let data = tempfile::tempdir().unwrap();
    let running = start_host(data.path(), "").await;
    while forebay_testkit::http::get(running.admin_addr(), "/readyz").await.unwrap().status != StatusCode::OK {
        tokio::task::yield_now().await;
    }
    let line = format!("forebay doctor --data {} --admin http://{}", data.path().display(), running.admin_addr());
    run(parse(&line).unwrap().command).await.unwrap();
    run(parse(&format!("{line} --json")).unwrap().command).await.unwrap();
    running.shutdown(Duration::from_secs(25)).await.unwrap();
    match run(parse(&line).unwrap().command).await.unwrap_err() {
        CliError::Failed(text) => assert_eq!(text, "1 check failed"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unauthorized_error_mentions_token_variable() {
    let data = tempfile::tempdir().unwrap();
    let running = start_host(data.path(), "admin.token = 'a-token-of-20-letters'").await;
    let line = format!("forebay status --admin http://{}", running.admin_addr());
    match run(parse(&line).unwrap().command).await.unwrap_err() {
        CliError::Failed(text) => {
            assert!(text.starts_with("no token: set FOREBAY_ADMIN_TOKEN") && text.contains("admin.token"), "{text}");
        }
        other => panic!("{other:?}"),
    }
    running.shutdown(Duration::from_secs(25)).await.unwrap();
}

#[test]
fn api_errors_keep_the_server_message() {
    let body = br#"{"error":{"code":"too_late","message":"it is too late","state":"publishing"}}"#;
    assert!(matches!(api_error(StatusCode::CONFLICT, body), CliError::Conflict(text) if text == "it is too late"));
    assert!(matches!(api_error(StatusCode::BAD_REQUEST, body), CliError::Usage(_)));
    assert!(matches!(api_error(StatusCode::BAD_GATEWAY, b"<html>"), CliError::Failed(text) if text.contains("502")));
}
