//! `forebay dev`: a watch loop for pack development, with an in-process host.
//!
//! Saving a file rebuilds and activates the pack, resends the last fixture, and prints what its runs do. If the build
//! fails, the previous generation stays active. [`DevState`] makes the decisions; this module runs the event loop and
//! performs the I/O.

mod build;
mod deliver;
mod destinations;
mod follow;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use forebay_core::encoding;
use forebay_core::model::pack::Manifest;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_server::telemetry;
use forebay_server::{App, Config, FlagOverride, LaunchOptions, RunningApp, Sources};
use forebay_wasm::parse_manifest;
use http::{StatusCode, Uri};
use tokio::sync::{Mutex, mpsc};
use tokio_util::task::AbortOnDropHandle;

use self::build::{ActivePack, BuildOutcome, Builder, deactivate_all_but};
use self::deliver::FixtureSender;
use self::destinations::{DestinationArguments, DevDestinations};
use self::follow::Follower;
use super::client::Client;
use super::exit::CliError;
use super::output::{print, sanitize_multiline};
use super::serve::{ShutdownSignals, console_link};
use forebay_authoring::dev::server::LocalServer;
use forebay_authoring::dev::setup;
use forebay_authoring::dev::state::{Action, DevState, FixtureName, PackIndex};
use forebay_authoring::dev::watcher::{Changes, Watcher};
use forebay_authoring::fixture;

const HELP: &str = "\
Runs an in-process host, and activates each pack again whenever one of its files is saved. Type errors are printed \
afterwards, and do not keep the code from running. The host's data and generated secrets are kept in .forebay in the \
first pack's directory, so runs go on after a restart. Delete that directory to start afresh.

Without --config, emitted messages are printed as they reach a local receiver. Scenarios, fixtures with stubbed \
\"responses\" and packs with state are simulated afresh each time, as in `pack test`. With --destination or --config, \
nothing is simulated, and steps and readers call the destinations that you have chosen. One that has the name of an \
app uses its connections, and the API preset of that name. `forebay destination set` changes any other key.

SQL statements run on the database whose URL, with its user and password, you pass to --destination. Saving a \
statement approves it.

Steps, children and results are printed as they happen, also for runs from `forebay run start`. A run that waits is \
shown with the command that sends its signal. After an edit it keeps its code, and is cancelled only if a run of the \
new code queues behind it or waits for the same signal.

Interactive commands (followed by Enter):
  NAME or number   send that fixture
  (empty)          resend the last fixture
  l                list the fixtures
  b                rebuild
  q                quit (same as Ctrl-C)

Examples:
  forebay dev orders
  forebay dev orders billing --send new-order
  forebay dev orders --destination github=http://localhost:3000/api/v1
  forebay dev orders --destination github --bearer github=GITHUB_TOKEN
  forebay dev orders --destination app=postgres://me:secret@localhost/app
  forebay dev orders --config forebay.toml";

/// The address at which other commands look for the admin API.
const DEFAULT_ADMIN: &str = "127.0.0.1:8081";
/// The default data directory, relative to the first pack's directory.
const DATA_DIR: &str = ".forebay";
/// Interval between scans for changed files. A change is noticed after one to two of them.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Threads for compiling a pack. A dev host can use several, because it has no traffic that they could slow down.
const COMPILER_THREADS: u32 = 4;
/// Capacity of the stdin line channel.
const LINES_MAX: usize = 16;
/// Maximum number of watched packs.
const PACKS_MAX: usize = 16;
/// Shorter than in production, since a dev host has no work worth waiting for.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments for `forebay dev`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Pack directories
    #[arg(value_name = "DIR", default_value = ".", num_args = 1..=PACKS_MAX)]
    dirs: Vec<PathBuf>,
    /// Fixture to send after each build; defaults to the first one
    #[arg(long, value_name = "NAME")]
    send: Option<String>,
    /// Send no fixture until one is typed or saved
    #[arg(long, conflicts_with = "send")]
    no_send: bool,
    #[command(flatten)]
    destinations: DestinationArguments,
    /// Configuration file to use instead of the generated one
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Data directory; defaults to .forebay in the first pack's directory
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Secrets directory, one file per secret; by default, secrets are generated in the data directory
    #[arg(long, value_name = "DIR")]
    secrets: Option<PathBuf>,
    /// Listen address for webhooks
    #[arg(long, value_name = "ADDRESS", env = "FOREBAY_INTAKE_LISTEN", default_value = "127.0.0.1:8080")]
    intake: String,
    /// Listen address for the admin API
    #[arg(long, value_name = "ADDRESS", env = "FOREBAY_ADMIN_LISTEN", default_value = DEFAULT_ADMIN)]
    admin: String,
    /// Build directory, which packs can share; defaults to ~/.cache/forebay, or target-guests for Rust
    #[arg(long, value_name = "DIR", env = "FOREBAY_GUEST_TARGET_DIR")]
    target_directory: Option<PathBuf>,
}

/// A pack under development.
struct WatchedPack {
    dir: PathBuf,
    watcher: Watcher,
    /// Manifest of the active generation or, before the first build, the one on disk.
    manifest: Option<Arc<Manifest>>,
    /// The last watch error, kept to avoid printing it repeatedly.
    last_error: Option<String>,
}

/// Result of a background build.
struct BuildResult {
    pack: PackIndex,
    outcome: BuildOutcome,
    /// The source files that the build has read.
    inputs: Vec<PathBuf>,
    started_at: Timestamp,
}

/// The watched packs and the clients and the receiver attached to the dev host.
struct DevSession {
    packs: Vec<WatchedPack>,
    /// The builder of each pack.
    builders: Vec<Arc<Builder>>,
    destinations: DevDestinations,
    sender: FixtureSender,
    /// Prints what the host's runs do. A send also holds this lock, so that the outputs of fixtures and runs do not
    /// interleave.
    follower: Arc<Mutex<Follower>>,
    build_tx: mpsc::Sender<BuildResult>,
    generates_secrets: bool,
    /// Stands in for the destinations, unless there is a configuration file.
    receiver: Option<LocalServer>,
    follower_task: AbortOnDropHandle<()>,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let mut signals = ShutdownSignals::listen()?;
    telemetry::init_dev_logging();
    let (build_tx, mut build_rx) = mpsc::channel(PACKS_MAX);
    let (mut session, running) = DevSession::open(&args, build_tx).await?;
    let first = if args.no_send { Ok(None) } else { session.initial_fixture(args.send.as_deref()) };
    let outcome = match first {
        Ok(first) => session.run_loop(first, &mut build_rx, &mut signals).await,
        Err(error) => Err(error),
    };
    session.follower_task.abort();
    print_line("stopping");
    let shutdown_result = signals.unless_forced(Box::pin(running.shutdown(SHUTDOWN_TIMEOUT))).await;
    outcome.and(shutdown_result)
}

impl DevSession {
    /// Prepares the data directory, secrets and destinations, and starts the host. No pack is built yet.
    async fn open(args: &Arguments, build_tx: mpsc::Sender<BuildResult>) -> Result<(Self, RunningApp), CliError> {
        let env = Env::system();
        let data = std::path::absolute(args.data.clone().unwrap_or_else(|| args.dirs[0].join(DATA_DIR)))?;
        let mut packs = args.dirs.iter().map(|dir| WatchedPack::open(dir)).collect::<Result<Vec<_>, _>>()?;
        let secrets = args.secrets.clone().unwrap_or_else(|| data.join("secrets"));
        let data = setup::create_data_dir(&data).map_err(|error| {
            CliError::Failed(format!("failed to create {}: {error}. Choose another with --data", data.display()))
        })?;
        // The data directory may be inside a pack's directory, and the host's writes must not cause builds.
        packs.iter_mut().for_each(|pack| pack.watcher.ignore(&data));
        let manifests = || packs.iter().filter_map(|pack| pack.manifest.as_ref());
        let destinations = DevDestinations::new(&Vec::from_iter(manifests().map(Arc::as_ref)), &args.destinations)?;
        let (document, receiver) = match &args.config {
            Some(_) => (None, None),
            None => (Some(destinations::config()), Some(LocalServer::start(print_delivery).await?)),
        };
        if args.secrets.is_none() {
            setup::create_private_dir(&secrets)?;
            for manifest in manifests() {
                setup::generate_secrets(manifest, &secrets, &env)?;
            }
        }
        let mut config = load_config(args, document)?;
        config.stand_in = receiver.as_ref().map(|receiver| destinations.stand_in(receiver.address));
        config.stand_in_key = Some(forebay_authoring::dev::issuer::public_key());
        let tenant = config.tenants[0].to_string();
        let public_url = config.intake.public_url.clone();
        let launch = LaunchOptions { data: data.clone(), secrets: Some(secrets.clone()), packs: Vec::new() };
        let running = App::start(config, launch).await.map_err(|error| CliError::Failed(error.to_string()))?;
        let admin: Uri = format!("http://{}", running.admin_addr()).parse().map_err(anyhow::Error::from)?;
        let client = Arc::new(Client::with_url(&admin, None)?.with_token(running.admin_token()).with_pack_timeout());
        let intake = running.intake_addr();
        print_line(&format!(
            "host started (pid {}): webhooks at http://{intake}/in/{tenant}/ROUTE, admin API at http://{}",
            std::process::id(),
            running.admin_addr()
        ));
        print_line(&format!("its data is kept in {}", data.display()));
        print_line(&format!("its console is at {}", console_link(&running)));
        let admin_flag = admin_flag(running.admin_addr());
        if let Some(receiver) = &receiver {
            destinations.store(&client, receiver.address).await?;
            destinations.describe(&admin_flag).iter().for_each(|line| print_line(line));
        }
        let sender = FixtureSender {
            intake,
            client: client.clone(),
            secrets,
            cache_dir: data.join("cache"),
            credentials: running.credentials(),
            public_url,
            tenant,
            // Some fixtures are played in memory instead of on the host, but not if the author has chosen real
            // destinations.
            may_simulate: args.config.is_none() && destinations.are_local(),
            env,
        };
        let follower = Arc::new(Mutex::new(Follower::new(Arc::clone(&client), admin_flag).await?));
        let follower_task = AbortOnDropHandle::new(env::spawn("dev follower", follow::run(Arc::clone(&follower))));
        // The data outlives a session, so packs that are no longer watched may still be active and own the same routes.
        if args.data.is_none() && args.config.is_none() {
            deactivate_all_but(&client, &Vec::from_iter(manifests().map(|manifest| &manifest.name))).await?;
        }
        let mut builders = Vec::new();
        for (index, pack) in packs.iter().enumerate() {
            let output = data.join(format!("dev-{index}.fpk"));
            let builder = Builder::new(pack.dir.clone(), output, args.target_directory.clone(), Arc::clone(&client));
            builders.push(Arc::new(builder));
        }
        let generates_secrets = args.secrets.is_none();
        let session = Self {
            packs,
            builders,
            destinations,
            sender,
            follower,
            build_tx,
            generates_secrets,
            receiver,
            follower_task,
        };
        Ok((session, running))
    }

    /// Returns the fixture named by `--send`, or else the first one.
    fn initial_fixture(&self, requested: Option<&str>) -> Result<Option<FixtureName>, CliError> {
        let fixtures = self.fixtures();
        let Some(name) = requested else { return Ok(fixtures.first().cloned()) };
        fixtures.iter().find(|fixture| fixture.name == name).cloned().map(Some).ok_or_else(|| {
            let names: Vec<&str> = fixtures.iter().map(|fixture| fixture.name.as_str()).collect();
            CliError::Usage(format!("unknown fixture `{name}`; available: {}", names.join(", ")))
        })
    }

    /// Lists the fixtures currently on disk.
    fn fixtures(&self) -> Vec<FixtureName> {
        let mut fixtures = Vec::new();
        for (pack, watched) in self.packs.iter().enumerate() {
            let names = fixture::names(&watched.dir.join(fixture::DIR)).unwrap_or_default();
            fixtures.extend(names.into_iter().map(|name| FixtureName { pack, name }));
        }
        fixtures
    }

    /// Runs the event loop until the user quits or a signal arrives.
    async fn run_loop(
        &mut self,
        first: Option<FixtureName>,
        build_rx: &mut mpsc::Receiver<BuildResult>,
        signals: &mut ShutdownSignals,
    ) -> Result<(), CliError> {
        let mut state = DevState::new(self.packs.len(), first);
        let mut input = stdin_lines()?;
        let mut actions = state.start();
        loop {
            for action in std::mem::take(&mut actions) {
                if action == Action::Stop {
                    return Ok(());
                }
                self.perform(action);
            }
            tokio::select! {
                () = signals.next() => return Ok(()),
                Some(BuildResult { pack, outcome, inputs, started_at }) = build_rx.recv() => {
                    // The build may have imported files from outside the pack's directory. They are watched too, and
                    // count as changed if they were saved after the build began.
                    self.packs[pack].watcher.add(inputs, started_at);
                    actions = self.finish_build(&mut state, pack, outcome).await;
                }
                Some(line) = input.recv() => actions = state.handle_input(&line, &self.fixtures()),
                () = env::sleep(POLL_INTERVAL) => actions = self.poll(&mut state),
            }
        }
    }

    fn perform(&self, action: Action) {
        match action {
            Action::Build(index) => self.build(index),
            Action::Send(fixture) => self.send(fixture),
            Action::Print(text) => print_line(&text),
            Action::Help => print_line(HELP),
            Action::List => {
                for (index, FixtureName { pack, name }) in self.fixtures().iter().enumerate() {
                    print_line(&format!("{:>3}  {name}  ({})", index + 1, self.packs[*pack].dir.display()));
                }
            }
            Action::Stop => {}
        }
    }

    fn build(&self, index: PackIndex) {
        print_line(&format!("building {}", self.packs[index].dir.display()));
        let builder = Arc::clone(&self.builders[index]);
        let build_tx = self.build_tx.clone();
        let started_at = self.sender.env.clock.now();
        drop(env::spawn("dev build", async move {
            let outcome = builder.build().await;
            let inputs = builder.inputs().await;
            // The send only fails if the loop has exited.
            let _ = build_tx.send(BuildResult { pack: index, outcome, inputs, started_at }).await;
        }));
    }

    fn send(&self, fixture: FixtureName) {
        let pack = &self.packs[fixture.pack];
        let Some(manifest) = pack.manifest.clone() else { return };
        let sender = self.sender.clone();
        let follower = self.follower.clone();
        let dir = pack.dir.clone();
        let built = self.builders[fixture.pack].output.clone();
        drop(env::spawn("dev fixture", async move {
            let _guard = follower.lock().await;
            match sender.send(&dir, &built, &fixture.name, &manifest).await {
                Ok(text) => print_line(text.trim_end()),
                Err(error) => print_line(&format!("> {}: {error:#}", fixture.name)),
            }
        }));
    }

    /// Prints and records a build result, and returns the resulting actions.
    async fn finish_build(&mut self, state: &mut DevState, index: PackIndex, outcome: BuildOutcome) -> Vec<Action> {
        let ActivePack { manifest, generation, summary } = match outcome {
            Ok(pack) => pack,
            Err(error) => {
                print_line(error.to_string().trim());
                let suffix = if state.is_active(index) { "; the previous version keeps serving" } else { "" };
                print_line(&format!("failed to build {}{suffix}", self.packs[index].dir.display()));
                return state.finish_build(index);
            }
        };
        if self.generates_secrets
            && let Err(error) = setup::generate_secrets(&manifest, &self.sender.secrets, &self.sender.env)
        {
            print_line(&format!("failed to create the pack's secrets: {error}"));
        }
        if let Some(receiver) = &self.receiver
            && let Err(error) = self.destinations.add(&manifest, &self.sender.client, receiver.address).await
        {
            print_line(&format!("failed to create the pack's destinations: {}", error.message()));
        }
        print_line(&summary);
        let follower = Arc::clone(&self.follower);
        let activated = Arc::clone(&manifest);
        drop(env::spawn("dev runs", async move { follower.lock().await.activate(activated, generation) }));
        drop(env::spawn("dev types", Arc::clone(&self.builders[index]).report_types()));
        self.packs[index].manifest = Some(manifest);
        state.activated(index)
    }

    /// Polls every pack for file changes and returns the resulting actions.
    fn poll(&mut self, state: &mut DevState) -> Vec<Action> {
        let mut actions = Vec::new();
        for (index, pack) in self.packs.iter_mut().enumerate() {
            let changes = pack.poll();
            for name in changes.fixtures {
                actions.extend(state.fixture_saved(FixtureName { pack: index, name }));
            }
            if changes.source {
                actions.extend(state.build(index));
            }
        }
        actions
    }
}

impl WatchedPack {
    fn open(dir: &Path) -> Result<Self, CliError> {
        let io_error = |error: io::Error| CliError::Failed(format!("{}: {error}", dir.display()));
        let dir = dir.canonicalize().map_err(io_error)?;
        let watcher = Watcher::new(&dir).map_err(io_error)?;
        let bytes = std::fs::read(dir.join("pack.toml")).map_err(|error| {
            CliError::Failed(format!("{}: {error}; run `forebay pack new`", dir.join("pack.toml").display()))
        })?;
        // An invalid manifest is reported by the build.
        let manifest = encoding::decode(&bytes).ok().and_then(|text| parse_manifest(&text).ok()).map(Arc::new);
        Ok(Self { dir, watcher, manifest, last_error: None })
    }

    /// Returns the changes since the last poll. A persistent error is printed only once.
    fn poll(&mut self) -> Changes {
        match self.watcher.poll() {
            Ok(changes) => {
                self.last_error = None;
                changes
            }
            Err(error) => {
                let message = format!("failed to watch {}: {error}", self.dir.display());
                if self.last_error.as_ref() != Some(&message) {
                    print_line(&message);
                    self.last_error = Some(message);
                }
                Changes::default()
            }
        }
    }
}

fn load_config(args: &Arguments, document: Option<serde_json::Value>) -> Result<Config, CliError> {
    let flag = |flag, key, value: &str| FlagOverride { flag, key, value: value.to_owned() };
    let mut config = super::serve::load_config(Sources {
        file: args.config.as_deref(),
        document,
        environment: std::env::vars_os().collect(),
        flags: vec![
            flag("--intake", "intake.listen", &args.intake),
            flag("--admin", "admin.listen", &args.admin),
            // After a restart, a waiting flow is rebuilt by executing it again with its recorded responses, which fails
            // if it is not deterministic. This forces such a replay after every wait, so that the fault shows during
            // development.
            flag("forebay dev", "inbound.replay_percent", "100"),
        ],
    })?;
    config.compiler.threads = COMPILER_THREADS;
    if config.intake.public_url.is_none() {
        // Callback URLs must name the port before the host listens on it.
        if config.intake.listen.port() == 0 {
            config.intake.listen = std::net::TcpListener::bind(config.intake.listen)?.local_addr()?;
        }
        config.intake.public_url = Some(format!("http://{}", config.intake.listen));
    }
    Ok(config)
}

/// Returns what a command in this environment needs to reach the admin API at `address`, with a leading space.
fn admin_flag(address: SocketAddr) -> String {
    let default = std::env::var("FOREBAY_ADMIN_URL").unwrap_or_else(|_| format!("http://{DEFAULT_ADMIN}"));
    let url = format!("http://{address}");
    if default.trim_end_matches('/') == url { String::new() } else { format!(" --admin {url}") }
}

/// Returns a channel of stdin lines, which closes at EOF. The thread is detached because a blocking read cannot be
/// cancelled.
fn stdin_lines() -> io::Result<mpsc::Receiver<String>> {
    let (tx, rx) = mpsc::channel(LINES_MAX);
    let read = move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if tx.blocking_send(line).is_err() {
                return;
            }
        }
    };
    std::thread::Builder::new().name("stdin".to_owned()).spawn(read)?;
    Ok(rx)
}

/// Handles a request to the local receiver, which stands in for destinations, by printing it.
async fn print_delivery(uri: Uri, body: Bytes) -> (StatusCode, String) {
    // The request is a SQL statement for a destination that has no database. It is refused, so that the flow does not
    // go on with an empty result.
    if let Some(call) = uri.path().strip_prefix(destinations::NO_DATABASE_PATH) {
        let reason = destinations::describe_missing_database(call.split('/').next().unwrap_or(call));
        print_line(&format!("  {reason}"));
        // This has the form of a database's refusal, and the SQLSTATE for a call that is wrong whatever its values are.
        let refusal = serde_json::json!({"code": "07001", "row": null, "reason": reason, "message": reason});
        return (StatusCode::UNPROCESSABLE_ENTITY, refusal.to_string());
    }
    let body = String::from_utf8_lossy(&body);
    print_line(&format!("  published to {}: {}", uri.path().trim_start_matches('/'), body.trim_end()));
    (StatusCode::OK, String::new())
}

/// Prints a sanitized line, ignoring write errors.
fn print_line(text: &str) {
    let _ = print(&format!("{}\n", sanitize_multiline(text)));
}
