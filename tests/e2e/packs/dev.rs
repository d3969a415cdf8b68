//! `forebay dev`: rebuilding on save, sending fixtures and reporting results.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use forebay_testkit::database::{self, Backend};
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED, destination};
use forebay_testkit::http::{Connection, post};
use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use forebay_testkit::receiver::Reply;
use forebay_testkit::sink::Sink;
use forebay_wasm::PackFile;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::prebuilt_example;
use crate::support::harness::create_data_directory;
use crate::support::{paths, programs, wait};

/// A `forebay dev` process with stdout and stderr captured in a file.
struct Session {
    child: Child,
    output: PathBuf,
    admin: SocketAddr,
}

impl Session {
    fn start(dir: &Path, extra_args: &[&str]) -> anyhow::Result<Self> {
        Self::start_with_pack(Path::new("orders"), dir, extra_args)
    }

    /// Starts a session for the pack at `pack`, with `dir` as the working directory.
    fn start_with_pack(pack: &Path, dir: &Path, extra_args: &[&str]) -> anyhow::Result<Self> {
        let output = dir.join("output");
        let log_file = std::fs::File::create(&output)?;
        let mut command = Command::from(programs::forebay(dir, &["dev", &pack.to_string_lossy()]));
        command.args(extra_args);
        let data = dir.join(pack).join(".forebay");
        if !data.exists() {
            create_data_directory(&data)?;
        }
        let admin = free_address()?;
        command.arg("--intake").arg(free_address()?.to_string()).arg("--admin").arg(admin.to_string());
        command.stdin(Stdio::piped()).stdout(log_file.try_clone()?).stderr(log_file).kill_on_drop(true);
        Ok(Self { child: command.spawn()?, output, admin })
    }

    /// Waits until the output contains `text` at least `times` times.
    async fn wait_for_output(&self, text: &str, times: usize) -> anyhow::Result<()> {
        let output = async || Ok(std::fs::read_to_string(&self.output)?);
        wait::until_built(text, output, |output| output.matches(text).count() >= times).await?;
        Ok(())
    }

    async fn send_line(&mut self, line: &str) -> anyhow::Result<()> {
        use tokio::io::AsyncWriteExt;
        let stdin = self.child.stdin.as_mut().expect("stdin should be piped");
        Ok(stdin.write_all(format!("{line}\n").as_bytes()).await?)
    }

    /// Sends a request to the admin API, which must succeed.
    async fn call(&self, method: &str, path: &str, body: Value) -> anyhow::Result<()> {
        let request =
            http::Request::builder().method(method).uri(format!("/api/v1/{path}")).header("host", "localhost");
        let request = request.header("content-type", "application/json").body(body.to_string().into())?;
        let response = Connection::open(self.admin).await?.send(request).await?;
        anyhow::ensure!(response.status.is_success(), "{path}: {response:?}");
        Ok(())
    }

    /// Returns the processes that the session has started, and theirs. It finds none without `/proc`.
    fn descendants(&self) -> Vec<u32> {
        fn children(pid: u32) -> Vec<u32> {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            let lists = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
            let own = Vec::from_iter(lists.collect::<String>().split_whitespace().filter_map(|pid| pid.parse().ok()));
            own.iter().flat_map(|child| children(*child)).chain(own.iter().copied()).collect()
        }
        self.child.id().map(children).unwrap_or_default()
    }

    async fn interrupt(mut self) -> anyhow::Result<String> {
        let pid = self.child.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("process has already exited");
        kill_process(pid, Signal::INT)?;
        let status = self.child.wait().await?;
        let output = std::fs::read_to_string(&self.output)?;
        assert!(status.success(), "{status}: {output}");
        Ok(output)
    }
}

fn new_pack(dir: &Path) {
    forebay(dir, &["pack", "new", "orders", "--lang", "rust"]);
}

fn forebay(dir: &Path, args: &[&str]) {
    let output = programs::forebay(dir, args).output().expect("failed to run forebay");
    assert!(output.status.success(), "{output:?}");
}

fn replace_in_file(file: &Path, from: &str, to: &str) {
    let text = std::fs::read_to_string(file).expect("failed to read file");
    assert!(text.contains(from), "{}: no `{from}`", file.display());
    std::fs::write(file, text.replace(from, to)).expect("failed to write file");
}

/// Creates the pack `orders` from the component of `scripted`, with further `tables`. Returns its directory.
fn scripted_pack(dir: &Path, tables: &str) -> anyhow::Result<PathBuf> {
    let (pack, sources) = (PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?, dir.join("orders"));
    // A pack with state would be simulated.
    let own = Vec::from_iter(pack.manifest_text.split("\n\n").filter(|table| !table.contains("[state]"))).join("\n\n");
    std::fs::create_dir_all(sources.join("fixtures"))?;
    std::fs::write(sources.join("pack.toml"), format!("{own}{tables}[build]\nkind = 'component'\n"))?;
    std::fs::write(sources.join("component.wasm"), pack.component)?;
    Ok(sources)
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_reloads_on_save_and_reports_build_errors() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let hello = prebuilt_example("hello", dir.path())?;
    let mut session = Session::start_with_pack(&hello, dir.path(), &["--send", "greeting"])?;
    session.wait_for_output("succeeded: hello, world", 1).await?;

    replace_in_file(&hello.join("pack.toml"), "ordering =", "misspelled =");
    session.wait_for_output("misspelled", 1).await?;
    session.wait_for_output("the previous version keeps serving", 1).await?;
    session.send_line("").await?;
    session.wait_for_output("succeeded: hello, world", 2).await?;

    // A successful build resends the fixture.
    replace_in_file(&hello.join("pack.toml"), "misspelled =", "ordering =");
    session.wait_for_output("succeeded: hello, world", 3).await?;

    // Saving a fixture resends it. Typing a name sends that fixture.
    replace_in_file(&hello.join("fixtures/greeting.request.json"), "world", "moon");
    session.wait_for_output("succeeded: hello, moon", 1).await?;
    session.send_line("other").await?;
    session.wait_for_output("ignored: `farewell` is not handled", 1).await?;

    let output = session.interrupt().await?;
    assert!(output.trim_end().ends_with("stopping"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn statements_run_on_the_database_that_the_author_names() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let sources = scripted_pack(
        dir.path(),
        "[statements.sink.save]\nsql = 'INSERT INTO saved VALUES (:n)'\nall_tenants = true\n",
    )?;
    let call = json!({"call": {"to": "sink", "method": "POST", "path": "/save", "body": r#"{"n":7}"#}});
    let fixture = json!({"body": {"key": "k", "ops": [{"try": {"ops": [call]}}]}});
    std::fs::write(sources.join("fixtures/save.request.json"), fixture.to_string())?;
    let session = Session::start(dir.path(), &[])?;
    // It is said at the start, and again for the call.
    session.wait_for_output("pass --destination sink=postgres://", 2).await?;
    session.interrupt().await?;

    let url = Backend::Postgres.create_database();
    database::execute(&url, "CREATE TABLE saved (n int)")?;
    let session = Session::start(dir.path(), &["--destination", &format!("sink={url}")])?;
    let saved = async || database::query(&url, "SELECT n FROM saved ORDER BY n");
    wait::until_built("the row is saved", &saved, |rows| rows == &["7"]).await?;
    replace_in_file(&sources.join("pack.toml"), "INTO saved", "INTO misspelled");
    session.wait_for_output("relation \"misspelled\" does not exist", 1).await?;
    replace_in_file(&sources.join("pack.toml"), "misspelled VALUES (:n)", "saved VALUES (:n + 1)");
    wait::until_built("the new text runs", &saved, |rows| rows == &["7", "8"]).await?;
    let output = session.interrupt().await?;
    assert!(output.contains("destination `sink` calls postgres://127.0.0.1"), "{output}");
    Ok(())
}

#[test]
#[ignore = "needs postgres"]
fn fixtures_run_statements_on_the_database_that_the_author_names() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let save = "[statements.sink.save]\nsql = 'INSERT INTO saved VALUES (:n)'\nall_tenants = true\nkey = ['n']\nkey_scope = 'n'\n";
    let sources = scripted_pack(dir.path(), save)?;
    let save = |n: i32| json!({"call": {"to": "sink", "method": "POST", "path": "/save", "body": json!({"n": n}).to_string()}});
    // The stubs are for a failure, for a call that the database accepts, and for one that it refuses.
    let stubs =
        json!([{"status": 409, "body_text": "stubbed"}, {"status": 200, "body_text": "stubbed"}, {"status": 200}]);
    let fixture = json!({"body": {"key": "k", "ops": ([1, 2, -3, 4, 4].map(save))}, "responses": {"sink": stubs}});
    std::fs::write(sources.join("fixtures/save.request.json"), fixture.to_string())?;
    let test = |arguments: &[&str]| -> anyhow::Result<(bool, String)> {
        let output = programs::forebay(dir.path(), &["pack", "test", "orders"]).args(arguments).output()?;
        Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
    };
    let (has_passed, output) = test(&[])?;
    assert!(!has_passed && output.contains("name a database with --destination sink=postgres://"), "{output}");

    let url = Backend::Postgres.create_database();
    let destination = format!("--destination=sink={url}");
    let (has_passed, output) = test(&[&destination])?;
    assert!(!has_passed && output.contains("statement `save`: ") && output.contains("saved"), "{output}");

    database::execute(&url, "CREATE TABLE saved (n int CHECK (n > 0))")?;
    let (has_passed, output) = test(&[&destination, "--bless"])?;
    assert!(has_passed, "{output}");
    let expected = std::fs::read_to_string(sources.join("fixtures/save.expected.json"))?;
    for text in ["409 stubbed", "200 stubbed", "23514", "duplicates"] {
        assert!(expected.contains(text), "{text}: {expected}");
    }
    // The business keys that the first test has spent do not affect the second.
    let (has_passed, output) = test(&[&destination])?;
    assert!(has_passed, "{output}");
    assert_eq!(database::query(&url, "SELECT n FROM saved ORDER BY n")?, ["2", "2", "4", "4"]);
    Ok(())
}

/// Returns whether a process exists and is no zombie.
fn is_running(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_fixture_error_lists_available_ones() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    new_pack(dir.path());
    // A configuration file needs no `--secrets`.
    std::fs::write(dir.path().join("forebay.toml"), "tenants = ['acme']")?;
    let mut session = Session::start(dir.path(), &["--send", "greting", "--config", "forebay.toml"])?;
    assert_eq!(session.child.wait().await?.code(), Some(2));
    let output = std::fs::read_to_string(&session.output)?;
    assert!(output.contains("unknown fixture `greting`; available: greeting, other"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_signs_requests_and_mocks_destinations() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let relay = prebuilt_example("relay", dir.path())?;
    replace_in_file(&relay.join("pack.toml"), "standard-webhooks", "stripe");
    let body = json!({"id": "evt_1", "type": "invoice.paid"});
    std::fs::write(relay.join("fixtures/stripe.request.json"), json!({"body": body}).to_string())?;
    let session = Session::start_with_pack(&relay, dir.path(), &["--send", "stripe"])?;
    session.wait_for_output("succeeded: invoice.paid", 1).await?;
    // The ID gets a suffix, so that a fixture can be sent again.
    session.wait_for_output(r#"-> relayed now: {"id":"evt_1-"#, 1).await?;
    session.wait_for_output(r#"published to relayed: {"id":"evt_1-"#, 1).await?;
    session.wait_for_output(r#"","type":"invoice.paid"}"#, 2).await?;
    session.interrupt().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_signs_tokens_in_the_header_the_query_and_the_body() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let presets = [("google-pubsub", "204 No Content"), ("mailchimp", "200 OK"), ("mailgun", "200 OK")];
    // The keys are never fetched, and the URL is local in case they were.
    let issuer = Sink::start().await?;
    let mut routes = String::new();
    for (name, _) in presets {
        routes += &format!("[[routes]]\npath = '{name}'\nverify = '{name}'\nsecret = '{name}'\n");
    }
    let routes = routes.replacen("secret =", &format!("jwks_url = 'http://{}/certs'\nsecret =", issuer.address()), 1);
    let sources = scripted_pack(dir.path(), &routes)?;
    for (name, _) in presets {
        let fixture = json!({"route": name, "query": "list=7", "body": {"ops": []}});
        std::fs::write(sources.join(format!("fixtures/{name}.request.json")), fixture.to_string())?;
    }
    let mut session = Session::start(dir.path(), &["--send", "mailgun"])?;
    session.wait_for_output("> mailgun: 200 OK", 1).await?;
    for (name, status) in presets {
        session.send_line(name).await?;
        session.wait_for_output(&format!("> {name}: {status}"), if name == "mailgun" { 2 } else { 1 }).await?;
    }
    session.interrupt().await?;
    assert_eq!(issuer.received().len(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_serves_reads_from_fixtures() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let hubspot = prebuilt_example("hubspot", dir.path())?;
    let mut session = Session::start_with_pack(&hubspot, dir.path(), &["--send", "contacts"])?;
    session.wait_for_output("ada@example.com", 1).await?;
    session.send_line("throttled").await?;
    session.wait_for_output("read_failed: reader `contacts`: provider returned HTTP 429", 1).await?;
    session.interrupt().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_repeats_a_scenario_from_fresh_state() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let bot = prebuilt_example("pr-bot", dir.path())?;
    let expected = std::fs::read_to_string(bot.join("fixtures/opened_pushed_closed.expected.json"))?;
    let mut session = Session::start_with_pack(&bot, dir.path(), &["--send", "opened_pushed_closed"])?;
    session.wait_for_output(expected.trim_end(), 1).await?;
    session.send_line("").await?;
    session.wait_for_output(expected.trim_end(), 2).await?;
    session.interrupt().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_with_a_configuration_sends_real_steps() -> anyhow::Result<()> {
    let sink = Sink::start().await?;
    let settings = format!("{LOOPBACK_ALLOWED}{}", destination("forge", sink.address(), ""));
    let deployment = Deployment::new(paths::binary(), Vec::new(), &settings)?;
    sink.set_reply(Reply::Status(http::StatusCode::NOT_FOUND));
    let args = ["--config", "forebay.toml", "--secrets", "secrets", "--send", "opened_pushed_closed"];
    let bot = prebuilt_example("pr-bot", deployment.path())?;
    let session = Session::start_with_pack(&bot, deployment.path(), &args)?;
    // The first flow dies, which must not block the second one of the same source.
    session.wait_for_output("step 0 to forge: GET /repos/octo/hello/", 2).await?;
    session.interrupt().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_shows_how_to_continue_a_waiting_run() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let sources = scripted_pack(dir.path(), "")?;
    let ops = json!([{"wait": {"name": "go", "key": "a b"}}, "callback", {"wait_callback": {}}, {"result": 7}]);
    let fixture = json!({"flow": "child", "body": {"ops": ops}});
    std::fs::write(sources.join("fixtures/a.request.json"), fixture.to_string())?;
    std::fs::write(sources.join("fixtures/go.request.json"), json!({"signal": "go", "key": "a b"}).to_string())?;

    let mut session = Session::start(dir.path(), &[])?;
    session.wait_for_output("to send it: forebay run signal scripted go 'a b'", 1).await?;
    session.send_line("go").await?;
    session.wait_for_output("wait for the callback: waiting", 1).await?;
    let output = std::fs::read_to_string(&session.output)?;
    let url = output.lines().find_map(|line| line.split_once("curl --json '{}' ")).expect("a URL is printed").1;
    let url: http::Uri = url.parse()?;
    post(url.authority().expect("the URL is absolute").as_str().parse()?, url.path(), &json!({})).await?;
    session.wait_for_output("result: 7", 1).await?;
    session.interrupt().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_sends_steps_with_the_connection_and_the_preset_of_an_app() -> anyhow::Result<()> {
    let (dir, sink) = (tempfile::tempdir()?, Sink::start().await?);
    let tables = "[[routes]]\npath = 'all'\nverify = 'github'\napp = 'notion'\n\
                  [[connections]]\napp = 'notion'\non_disconnect = 'unsubscribe'\n";
    let sources = scripted_pack(dir.path(), tables)?;
    replace_in_file(&sources.join("pack.toml"), "\"api\"", "\"notion\"");
    let fixture = json!({"route": "all", "body": {"installation": {"id": 7}, "ops": [{"call": {"to": "notion"}}]}});
    std::fs::write(sources.join("fixtures/a.request.json"), fixture.to_string())?;
    std::fs::write(sources.join("fixtures/leave.request.json"), json!({"flow": "unsubscribe"}).to_string())?;

    let mut session = Session::start(dir.path(), &["--destination", &format!("notion=http://{}", sink.address())])?;
    session.wait_for_output("forebay app set notion preset=notion", 1).await?;
    session.wait_for_output("> a: there is no app `notion`", 1).await?;
    let app = json!({
        "preset": "notion", "client_id": "id", "client_secret": "the-secret-of-the-app",
        "authorize_url": "https://localhost:9/authorize", "token_url": "https://localhost:9/token",
        "revoke_url": "https://localhost:9/revoke",
    });
    session.call("PUT", "credentials/notion?shared=true", app).await?;
    session.call("PATCH", "destinations/notion", json!({"rate_limit": "100/s"})).await?;
    session.send_line("a").await?;
    session.wait_for_output("parked: see", 1).await?;

    let grant = json!({"access_token": "granted", "account": "7"});
    session.call("PUT", "connections/notion?tenant=default", grant).await?;
    let received = async || Ok(sink.received().into_iter().next().map(|request| request.headers));
    let headers = wait::until("the step is sent", received, Option::is_some).await?.unwrap_or_default();
    assert!(headers["authorization"] == "Bearer granted" && headers.contains_key("notion-version"), "{headers:?}");
    session.send_line("leave").await?;
    session.wait_for_output("skipped `unsubscribe`", 1).await?;
    session.interrupt().await?;
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn waiting_runs_survive_a_kill_and_edits_unless_they_are_in_the_way() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let sources = scripted_pack(dir.path(), "")?;
        for (key, result) in [("a", 7), ("c", 8)] {
            let ops = json!([{"wait": {"name": "go", "key": key}}, {"result": result}]);
            let fixture = json!({"flow": "child", "body": {"ops": ops}});
            std::fs::write(sources.join(format!("fixtures/{key}.request.json")), fixture.to_string())?;
        }
        let mut session = Session::start(dir.path(), &[])?;
        session.wait_for_output("wait for go a: waiting", 1).await?;
        session.child.kill().await?;

        let mut session = Session::start(dir.path(), &["--no-send"])?;
        session.wait_for_output("wait for go a: waiting", 1).await?;
        session.wait_for_output("scripted@1 is active", 1).await?;
        session.send_line("c").await?;
        session.wait_for_output("wait for go c: waiting", 1).await?;

        // The edit resends `c`, whose earlier run would take the signal.
        replace_in_file(&sources.join("pack.toml"), "\"api\"", "\"api\", \"added\"");
        session.wait_for_output("the new destination `added`", 1).await?;
        session.wait_for_output("goes on with scripted@1", 1).await?;
        session.wait_for_output("which is in the way of", 1).await?;
        for (key, result) in [("a", "result: 7"), ("c", "result: 8")] {
            session
                .call("POST", "signals?tenant=default", json!({"pack": "scripted", "name": "go", "key": key}))
                .await?;
            session.wait_for_output(result, 1).await?;
        }

        // The old name gives up its routes.
        replace_in_file(&sources.join("pack.toml"), "name = \"scripted\"", "name = \"renamed\"");
        session.wait_for_output("renamed@1 is active", 1).await?;
        let output = session.interrupt().await?;
        assert_eq!(output.matches("which is in the way of").count(), 1, "{output}");
        Ok(())
    }
}

/// These build and compile a pack after each of many edits. In CI, the tutorial edits one under `forebay dev`.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn typescript_edits_reuse_the_build_process_which_ends_with_the_host() -> anyhow::Result<()> {
        needs::declared("node");
        let temporary = tempfile::tempdir()?;
        let dir = temporary.path();
        forebay(dir, &["pack", "new", "orders"]);
        let (source, shared) = (dir.join("orders/src/pack.ts"), dir.join("shared.ts"));
        std::fs::write(&shared, "export const word = process.env.WORD ?? 'hello';")?;
        replace_in_file(
            &source,
            "interface Greeting",
            &format!("import {{ word }} from {};\ninterface Greeting", json!(shared)),
        );
        replace_in_file(&source, "`hello, ${subject}`", "`${word}, ${subject}`");
        let mut session = Session::start(dir, &[])?;
        session.wait_for_output("warning: the pack uses process.env.WORD", 1).await?;
        session.wait_for_output("succeeded: hello, world", 1).await?;
        let bundles = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|command| command.contains("build.js"))
        };
        let bundlers = Vec::from_iter(session.descendants().into_iter().filter(bundles));
        assert_eq!(bundlers.len(), usize::from(cfg!(target_os = "linux")));

        // An imported file outside the pack gets a syntax error, and then a type error, which is saved by rename.
        std::fs::write(&shared, "export const word = ;")?;
        session.wait_for_output("shared.ts:1:20", 1).await?;
        session.wait_for_output("the previous version keeps serving", 1).await?;
        std::fs::write(dir.join("saved"), "export const word: number = 'bye';")?;
        std::fs::rename(dir.join("saved"), &shared)?;
        session.wait_for_output("succeeded: bye, world", 1).await?;
        session.wait_for_output("error TS2322", 1).await?;

        // The code and its columns are the same, and so is the file, also when another process builds it.
        std::fs::write(&shared, "export const word: string = 'bye';")?;
        session.wait_for_output("orders@2 is active", 2).await?;
        session.wait_for_output("the types are correct again", 1).await?;
        assert_eq!(Vec::from_iter(session.descendants().into_iter().filter(bundles)), bundlers);
        forebay(dir, &["pack", "build", "orders", "--output", "built.fpk"]);
        assert!(std::fs::read(dir.join("built.fpk"))? == std::fs::read(dir.join("orders/.forebay/dev-0.fpk"))?);

        // An import does not exist yet, and then a tsconfig outside the pack decides what it refers to.
        std::fs::write(&shared, "export { word } from './later';")?;
        session.wait_for_output("the previous version keeps serving", 2).await?;
        std::fs::write(dir.join("later.ts"), "export { word } from 'alias';")?;
        session.wait_for_output("Could not resolve \"alias\"", 1).await?;
        for word in ["first", "second"] {
            std::fs::write(dir.join(format!("{word}.ts")), format!("export const word = '{word}';"))?;
            let base = json!({"compilerOptions": {"paths": {"alias": [format!("./{word}.ts")]}}});
            std::fs::write(dir.join("tsconfig.json"), base.to_string())?;
            if word == "first" {
                std::fs::write(dir.join("orders/tsconfig.json"), r#"{"extends": "../tsconfig.json"}"#)?;
            }
            session.wait_for_output(&format!("succeeded: {word}, world"), 1).await?;
        }

        let descendants = session.descendants();
        session.child.kill().await?;
        let survivors = async || Ok(Vec::from_iter(descendants.iter().copied().filter(|pid| is_running(*pid))));
        wait::until("the tools have ended", survivors, Vec::is_empty).await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rust_edits_are_rebuilt_and_their_errors_reported() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        new_pack(dir.path());
        let source = dir.path().join("orders/src/lib.rs");
        let mut session = Session::start(dir.path(), &["--send", "greeting"])?;
        session.wait_for_output("succeeded: hello, world", 1).await?;

        // Saving a source file rebuilds the pack and resends the fixture.
        replace_in_file(&source, "hello, {subject}", "good evening, {subject}");
        session.wait_for_output("succeeded: good evening, world", 1).await?;

        // A build error is reported, and the previous version keeps serving.
        replace_in_file(&source, "ctx.timer()", "ctx.object");
        session.wait_for_output("no field `object`", 1).await?;
        session.wait_for_output("the previous version keeps serving", 1).await?;
        session.send_line("").await?;
        session.wait_for_output("succeeded: good evening, world", 2).await?;

        replace_in_file(&source, "ctx.object", "ctx.timer()");
        session.wait_for_output("succeeded: good evening, world", 3).await?;

        session.interrupt().await?;
        Ok(())
    }
}
