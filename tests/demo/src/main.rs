//! A six-step demo with a local host, provider and receiver. Each step checks its results and fails if they are wrong.
//!
//! The host runs as a child process, so that it can be killed to simulate a crash.

mod crash;
mod deliveries;
mod flow;
mod outcome;
mod print;
mod reminders;

use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Parser;
use forebay_api as api;
use forebay_core::model::ids::MessageId;
use forebay_platform::env::Env;
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED, TENANT, destination};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::{self as testkit_http, Connection, HttpResponse};
use forebay_testkit::process::HostProcess;
use forebay_testkit::sink::Sink;
use http::StatusCode;

use self::deliveries::{Expected, ScriptedWebhook};

/// Short leases, so that the killed host's work is reclaimed quickly.
const SETTINGS: &str = "[flow]\ndeadline_ms = 2_000\n[timeline]\nlease_seconds = 2\n";

const HELP: &str = "\
Examples:
  forebay-demo --packs target/packs
  forebay-demo --packs target/packs --stay";

/// Runs a guided demo of Forebay.
#[derive(Debug, Parser)]
#[command(after_help = HELP)]
struct DemoArguments {
    /// Directory containing github.fpk and pr-bot.fpk
    #[arg(long, value_name = "DIR")]
    packs: PathBuf,
    /// Keep serving at the end, until interrupted
    #[arg(long)]
    stay: bool,
}

/// State shared by all steps.
struct Demo {
    deployment: Deployment,
    sink: Sink,
    env: Env,
}

/// Runs the demo.
#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = DemoArguments::parse();
    let env = &Env::system();
    let dir = std::path::absolute(&arguments.packs)?;
    let packs = vec![dir.join("github.fpk"), dir.join("pr-bot.fpk")];
    for pack in &packs {
        ensure!(pack.exists(), "{} not found: build it with `make guests`", pack.display());
    }
    let mut forge = flow::Forge::start().await?;
    let sink = Sink::start().await?;
    let destinations = [("notifications", sink.address()), ("chat", sink.address()), ("forge", forge.receiver.address)]
        .map(|(name, address)| destination(name, address, "retry_initial_ms = 200"));
    let settings = format!("{SETTINGS}{LOOPBACK_ALLOWED}{}", destinations.concat());
    let deployment = Deployment::new(std::env::current_exe()?.with_file_name("forebay"), packs, &settings)?;
    let demo = Demo { deployment, sink, env: env.clone() };

    print::step(1, "Start a host");
    let host = demo.start().await?;
    print::line(format_args!("directory      {}", demo.deployment.path().display()));
    print::line(format_args!("webhooks to    http://{}/in/{TENANT}/github", demo.deployment.host.intake));
    print::line(format_args!("messages to    http://{}/notifications", demo.sink.address()));

    print::step(2, "Send ten GitHub webhooks");
    let admitted = demo.send_script().await?;

    print::step(3, "Follow each event through the pipeline");
    outcome::run(&demo, &admitted).await?;

    print::step(4, "Cancel one reminder and reschedule another");
    reminders::run(&demo, &admitted).await?;

    print::step(5, "Kill the host under load");
    let host = crash::run(&demo, host).await?;

    print::step(6, "Kill the host in the middle of a multi-step flow");
    let host = flow::run(&demo, &mut forge, host).await?;

    print::blank();
    print::line("No events were lost, no messages were sent early, and the forged request was rejected.");
    demo.shut_down(host, arguments.stay).await
}

/// A scripted delivery that was admitted, with its Event.
struct AdmittedWebhook {
    scripted: ScriptedWebhook,
    event: String,
}

impl Demo {
    async fn start(&self) -> anyhow::Result<HostProcess> {
        let started_at = self.env.clock.monotonic();
        let host = self.deployment.host.start(&self.env).await?;
        let elapsed = self.env.clock.monotonic() - started_at;
        print::line(format_args!("process {}, ready after {} ms", host.pid()?, elapsed.as_millis()));
        Ok(host)
    }

    async fn send_script(&self) -> anyhow::Result<Vec<AdmittedWebhook>> {
        let mut admitted = Vec::new();
        for (index, scripted) in deliveries::script().into_iter().enumerate() {
            let started_at = self.env.clock.monotonic();
            let response = self.deliver(&scripted.delivery).await?;
            let elapsed = self.env.clock.monotonic() - started_at;
            let summary = check_response(&scripted, &response)?;
            print::line(format_args!(
                "{:>3}  {:<13} {:<29} {}  {:>6.1} ms  {summary}",
                index + 1,
                scripted.delivery.event,
                scripted.description,
                response.status.as_u16(),
                elapsed.as_secs_f64() * 1_000.0,
            ));
            if scripted.expected == Expected::Admitted {
                admitted.push(AdmittedWebhook { scripted, event: event_id(&response)? });
            }
            if index == 0 {
                outcome::wait_until_settled(self, &admitted[0].event).await?;
                print::line("     (the pack was still compiling; this delayed the first event, but not its response)");
            }
        }
        Ok(admitted)
    }

    /// Delivers to the `github` pack.
    async fn deliver(&self, delivery: &Webhook) -> anyhow::Result<HttpResponse> {
        self.deliver_to("github", delivery).await
    }

    /// Delivers on a new connection.
    async fn deliver_to(&self, route: &str, delivery: &Webhook) -> anyhow::Result<HttpResponse> {
        let intake = self.deployment.host.intake;
        let request = delivery.request(&intake.to_string(), &format!("/in/{TENANT}/{route}"))?;
        Connection::open(intake).await?.send(request).await
    }

    /// Fetches JSON from the admin API.
    async fn get_json<T: serde::de::DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let response = testkit_http::get(self.deployment.host.admin, path).await?;
        ensure!(response.status.is_success(), "GET {path}: {}", response.status);
        serde_json::from_slice(&response.body).with_context(|| format!("GET {path}"))
    }

    async fn event(&self, id: &str) -> anyhow::Result<api::EventDetail> {
        self.get_json(&format!("/api/v1/events/{id}")).await
    }

    async fn message(&self, id: MessageId) -> anyhow::Result<api::MessageDetail> {
        self.get_json(&format!("/api/v1/messages/{id}")).await
    }

    async fn shut_down(mut self, host: HostProcess, stay: bool) -> anyhow::Result<()> {
        if stay {
            print::hints_while_running(&self.deployment);
            print::line("The host is still running. Press Ctrl-C to stop it.");
            tokio::signal::ctrl_c().await?;
        }
        // Ctrl-C reaches the whole process group, so the host is stopping already. A second signal would make it exit
        // at once.
        let status = if stay { host.wait().await? } else { host.stop().await? };
        ensure!(status.success(), "the host exited with {status}:\n{}", self.deployment.host.log_tail());
        print::line("The host drained and exited with status 0.");
        if !stay {
            self.deployment.keep();
            print::hints_after_exit(&self.deployment);
        }
        Ok(())
    }
}

/// Checks a response against the script and returns a summary to print.
fn check_response(scripted: &ScriptedWebhook, response: &HttpResponse) -> anyhow::Result<&'static str> {
    let mismatch = || format!("{}: {} {:?}", scripted.description, response.status, response.body);
    match scripted.expected {
        Expected::Forged => {
            ensure!(response.status == StatusCode::UNAUTHORIZED, mismatch());
            Ok("rejected, nothing stored")
        }
        Expected::Admitted => {
            ensure!(response.status == StatusCode::ACCEPTED && response.json()?["duplicate"] == false, mismatch());
            Ok("durable")
        }
        Expected::Duplicate => {
            ensure!(response.status == StatusCode::ACCEPTED && response.json()?["duplicate"] == true, mismatch());
            Ok("duplicate: the same Event")
        }
    }
}

/// Extracts the Event ID from an intake response.
fn event_id(response: &HttpResponse) -> anyhow::Result<String> {
    let receipt = response.json()?;
    receipt["events"][0].as_str().map(str::to_owned).with_context(|| format!("no event in {receipt}"))
}
