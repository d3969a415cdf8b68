//! Gives the examples in the Markdown files to the parsers that a reader would give them to.
//!
//! `tests/docs` compiles the TypeScript and Rust examples, and runs the pages that a reader can follow.

use std::fmt::Write;
use std::fs;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::LazyLock;

use clap::Parser;
use clap::error::{ContextKind, ErrorKind};
use forebay_server::{Config, Sources};
use forebay_wasm::parse_manifest;
use serde_json::Value;
use toml::Table;

use super::documentation::{files, root};
use crate::Cli;

/// The line of an example in its page, and what is wrong with it, if anything.
type Outcome = (usize, Result<(), String>);

static API: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("../../../../docs/reference/openapi.json")).unwrap());

#[test]
fn command_lines_parse() {
    check_pages(check_command_lines, 150);
}

#[test]
fn toml_blocks_load() {
    check_pages(check_toml_blocks, 25);
}

#[test]
fn api_calls_name_operations() {
    check_pages(check_api_calls, 15);
}

#[test]
fn wrong_examples_are_detected() {
    for (language, text, error) in [
        ("sh", "forebay message send --in soon --to crm --body {}", "soon"),
        ("sh", "printf %s \"$KEY\" | forebay secret set", "<NAME>"),
        ("sh", "TOKEN=$(forebay token create --role 'no role' a) node app.js", "no role"),
        ("sh", "docker exec forebay forebay run cancel msg_… # a message", "msg_"),
        ("text", "$ forebay status \\\n  --verbose\nforebay is ready", "--verbose"),
        ("toml", "[retention]\nevents_days = 1", "events_days"),
        ("toml", "[[routes]]\npath = 'a'\nverify = 'stripes'\nsecret = 'a'", "verify` must be"),
        ("toml", "dedup_keys = 'body'", "dedup_keys"),
        ("toml", "name = 'a'\nflows = ['b']", "version"),
        ("text", "See `/api/v1/run/{id}`.", "no such path"),
        ("text", "`DELETE /api/v1/runs/{id}`", "no such method"),
        ("sh", "curl \"$URL/api/v1/stats\" --json '{}'", "no such method"),
        ("sh", "curl -X POST 'localhost/api/v1/runs?tenant=a&wait=1'", "`wait`"),
    ] {
        let page = format!("```{language}\n{text}\n```\n");
        let outcomes = [check_command_lines, check_toml_blocks, check_api_calls].map(|check| check(&page));
        let errors: String = outcomes.into_iter().flatten().filter_map(|(_, result)| result.err()).collect();
        assert!(errors.contains(error), "{text}: {errors}");
    }
}

/// Runs a check on every page, and fails unless it finds at least `count_min` examples, all of them correct.
fn check_pages(check: fn(&str) -> Vec<Outcome>, count_min: usize) {
    let (mut count, mut findings) = (0, String::new());
    for page in files(&root()).iter().filter(|file| file.extension().is_some_and(|extension| extension == "md")) {
        for (line, result) in check(&fs::read_to_string(page).unwrap()) {
            count += 1;
            if let Err(error) = result {
                writeln!(findings, "{}:{line}: {error}", page.strip_prefix(root()).unwrap().display()).unwrap();
            }
        }
    }
    assert!(findings.is_empty(), "wrong examples:\n{findings}");
    assert!(count >= count_min, "only {count} examples were found");
}

/// A fenced code block.
struct Block<'a> {
    line: usize,
    language: &'a str,
    text: String,
}

fn blocks(page: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    let mut lines = page.lines().zip(1..);
    while let Some((fence, line)) = lines.next() {
        if let Some(language) = fence.trim_start().strip_prefix("```") {
            let body = lines.by_ref().take_while(|(text, _)| text.trim_start() != "```");
            blocks.push(Block { line, language, text: body.flat_map(|(text, _)| [text, "\n"]).collect() });
        }
    }
    blocks
}

/// Returns the words of each command in a page's `sh` blocks, and of each that follows a prompt in other blocks.
fn shell_commands(page: &str) -> Vec<(usize, Vec<String>)> {
    let mut found = Vec::new();
    for block in blocks(page) {
        let text = block.text.replace("\\\n", " ");
        let script = match block.language {
            "sh" => text,
            _ => text.lines().filter_map(|line| line.strip_prefix("$ ")).flat_map(|line| [line, "\n"]).collect(),
        };
        let mut commands = Vec::new();
        split_script(&mut script.chars().peekable(), &mut commands);
        found.extend(commands.into_iter().map(|words| (block.line, words)));
    }
    found
}

/// Splits a script into commands and unquoted words, up to its end or a closing parenthesis.
///
/// Variables are not expanded, and a command substitution leaves a `$` in its word.
fn split_script(script: &mut Peekable<Chars>, commands: &mut Vec<Vec<String>>) {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    while let Some(character) = script.next() {
        match (quote, character) {
            (Some(open), _) if character == open => quote = None,
            (None | Some('"'), '\\') => word.get_or_insert_default().extend(script.next()),
            (None | Some('"'), '$') if script.next_if_eq(&'(').is_some() => {
                split_script(script, commands);
                word.get_or_insert_default().push('$');
            }
            (None, '\'' | '"') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => while script.next_if(|next| *next != '\n').is_some() {},
            (None, ' ') => words.extend(word.take()),
            (None, '(') => split_script(script, commands),
            (None, ')') => break,
            (None, '\n' | ';' | '|' | '&') => {
                words.extend(word.take());
                commands.push(std::mem::take(&mut words));
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    commands.push(words);
}

fn check_command_lines(page: &str) -> Vec<Outcome> {
    let commands = shell_commands(page);
    commands.iter().filter_map(|(line, words)| Some((*line, parse(&forebay_arguments(words)?)))).collect()
}

/// Returns the arguments that a command passes to `forebay`, with a valid ID for each placeholder such as `evt_…`.
fn forebay_arguments(words: &[String]) -> Option<Vec<String>> {
    let mut start = words.iter().position(|word| !word.contains('=') && word != "sudo" && word != "npx")?;
    if ["docker", "kubectl"].contains(&words[start].as_str()) && words.iter().any(|word| word == "exec") {
        start = words.iter().rposition(|word| word == "forebay")?;
    }
    let is_redirection = |word: &str| word.trim_start_matches('2').starts_with(['<', '>']);
    let expand = |word: &String| match word.split_once('_') {
        Some((prefix, id)) if prefix.len() == 3 && id.ends_with('…') => {
            format!("{prefix}_018bcfe5680070008000000000000000")
        }
        _ => word.clone(),
    };
    (words[start] == "forebay")
        .then(|| words[start..].iter().take_while(|word| !is_redirection(word)).map(expand).collect())
}

fn parse(arguments: &[String]) -> Result<(), String> {
    let Err(error) = Cli::try_parse_from(arguments) else { return Ok(()) };
    let is_variable = error.get(ContextKind::InvalidValue).is_some_and(|value| value.to_string().contains('$'));
    if is_variable || matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        return Ok(());
    }
    Err(format!("{}\n{error}", arguments.join(" ")))
}

fn check_toml_blocks(page: &str) -> Vec<Outcome> {
    let blocks = blocks(page).into_iter().filter(|block| block.language == "toml");
    blocks.map(|block| (block.line, load_toml(&block.text))).collect()
}

/// Loads a configuration, a manifest, a part of a manifest or a part of a route.
fn load_toml(text: &str) -> Result<(), String> {
    let table: Table = toml::from_str(text).map_err(|error| error.to_string())?;
    if text.starts_with("# Cargo.toml") {
        return Ok(());
    }
    if table.contains_key("name") {
        return load_manifest(&table);
    }
    let results = [
        ("a configuration", load_config(&table)),
        ("a manifest", load_manifest(&complete_manifest(table.clone()))),
        ("a route", load_manifest(&manifest_with_route(table))),
    ];
    let mut errors = String::new();
    for (kind, result) in results {
        let Err(error) = result else { return Ok(()) };
        write!(errors, "\nas {kind}: {error}").unwrap();
    }
    Err(errors)
}

fn load_config(table: &Table) -> Result<(), String> {
    let mut sources = Sources { document: Some(serde_json::to_value(table).unwrap()), ..Sources::default() };
    // The pages advise against writing this key in the file.
    if table.get("objects").is_some_and(|objects| objects.get("access_key_id").is_some()) {
        sources.environment.push(("FOREBAY_OBJECTS_SECRET_ACCESS_KEY".into(), "secret".into()));
    }
    Config::load(&sources).map(drop).map_err(|error| error.to_string())
}

fn load_manifest(table: &Table) -> Result<(), String> {
    parse_manifest(&table.to_string()).map(drop).map_err(|error| error.to_string())
}

/// Adds the keys that every manifest needs.
fn complete_manifest(part: Table) -> Table {
    let mut manifest = manifest_with_route(Table::new());
    manifest.extend(part);
    manifest
}

/// Returns a manifest with one route that has these keys. They may be written under `[routes.KEY]`.
fn manifest_with_route(mut keys: Table) -> Table {
    let mut manifest = toml::toml! {
        name = "example"
        version = "1"
        destinations = ["crm"]
    };
    let mut route = toml::toml! {
        path = "example"
        verify = "standard-webhooks"
        secret = "example"
        ordering = "source"
        source_key = { pointer = "/id" }
    };
    if let Some(toml::Value::Table(nested)) = keys.get("routes").cloned() {
        keys.remove("routes");
        route.extend(nested);
    }
    route.extend(keys);
    manifest.insert("routes".to_owned(), vec![route].into());
    manifest
}

/// Checks each mention of an API path, with the method that precedes it, and each `curl` command with its method.
fn check_api_calls(page: &str) -> Vec<Outcome> {
    const PREFIX: &str = "/api/v1/";
    let mut outcomes = Vec::new();
    for (text, line) in page.lines().zip(1..) {
        for (start, _) in text.match_indices(PREFIX) {
            // Gitea's API has the same prefix.
            if text[..start].ends_with("gitea.example") {
                continue;
            }
            let before = text[..start].trim_end().rsplit([' ', '`']).next();
            let method = before.filter(|word| ["GET", "POST", "PUT", "PATCH", "DELETE"].contains(word));
            let target = text[start..].split([' ', '`', '\'', '"', ')']).next().unwrap();
            outcomes.push((line, find_operation(method, target.trim_end_matches(['.', ',']))));
        }
    }
    for (line, words) in shell_commands(page) {
        let target = words.iter().find_map(|word| Some(&word[word.find(PREFIX)?..]));
        let Some(target) = target.filter(|_| words[0] == "curl") else { continue };
        let has_body = words.iter().any(|word| word == "-d" || word == "--json" || word.starts_with("--data"));
        let explicit = words.iter().skip_while(|word| *word != "-X" && *word != "--request").nth(1);
        let method = explicit.map_or(if has_body { "POST" } else { "GET" }, String::as_str);
        outcomes.push((line, find_operation(Some(method), target)));
    }
    outcomes
}

/// Looks for an operation that has this path and all of its query parameters, and the method if one is given.
fn find_operation(method: Option<&str>, target: &str) -> Result<(), String> {
    let fail = |reason: &str| format!("{} {target}: {reason}", method.unwrap_or_default());
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let matches = |template: &str| {
        let mut segments = template.split('/').zip(path.split('/'));
        template.split('/').count() == path.split('/').count()
            && segments.all(|(expected, actual)| expected == actual || expected.starts_with('{'))
    };
    // A literal segment takes precedence over a parameter.
    let paths = API["paths"].as_object().unwrap().iter().filter(|(template, _)| matches(template));
    let best = paths.min_by_key(|(template, _)| template.matches('{').count());
    let (_, operations) = best.ok_or_else(|| fail("no such path"))?;
    let mut operations = operations.as_object().unwrap().clone();
    operations.retain(|name, _| method.is_none_or(|method| method.eq_ignore_ascii_case(name)));
    if operations.is_empty() {
        return Err(fail("no such method"));
    }
    for (name, _) in form_urlencoded::parse(query.as_bytes()) {
        let mut parameters = operations.values().filter_map(|operation| operation["parameters"].as_array()).flatten();
        if !parameters.any(|parameter| parameter["name"] == *name) {
            return Err(fail(&format!("no parameter `{name}`")));
        }
    }
    Ok(())
}
