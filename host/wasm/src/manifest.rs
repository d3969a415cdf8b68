//! Parses and validates `pack.toml`. A parsed [`Manifest`] is always valid.
//!
//! The `Raw*` types declare the keys, and their doc comments appear in [`MANIFEST_SCHEMA`]. Their `check` methods
//! enforce the constraints between keys.
//!
//! Invariants:
//! - Nothing is silently ignored: unknown keys and keys that would have no effect are errors.
//! - Errors include the line number and suggest a fix.

mod connection;
mod destination;
mod forward;
mod new_rules;
mod presets;
mod reader;
mod response;
mod route;
mod schedule;
mod statements;
#[cfg(test)]
mod tests;
mod values;
mod verification;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use forebay_core::model::names::{DestinationName, PackName, RouteName, SignalName};
use forebay_core::model::pack::{
    ApiAccess, DeclaredDestination, GuestLimits, HeadPolicy, ImportName, Manifest, Ordering, Route, StatePolicy,
};
use forebay_toml_schema::units::{Kib, Mib, Millis, Seconds};
use forebay_toml_schema::{Report, schema, section, validate};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use self::connection::RawConnection;
use self::destination::DestinationEntry;
use self::forward::RawForward;
pub(super) use self::new_rules::check_dedup_keys;
pub use self::new_rules::check_new_manifest;
pub use self::presets::PRESETS;
use self::reader::RawReader;
use self::route::RawRoute;
use self::schedule::RawSchedule;
pub use self::schedule::{
    CadenceError, check_cron, check_time_zone, latest_tick, next_tick, shortest_period, spread_of,
};
use self::statements::RawStatements;
use self::values::{Invalid, Parsed, default, invalid, unique};
pub use self::verification::verify_names;
use super::LoadError;

/// The JSON Schema of `pack.toml`.
pub static MANIFEST_SCHEMA: LazyLock<Value> = LazyLock::new(schema::generate::<RawManifest>);

/// Maximum size of `pack.toml`.
pub(super) const MANIFEST_BYTES_MAX: usize = 256 * 1024;
const VERSION_BYTES_MAX: usize = 64;
const SETTING_BYTES_MAX: usize = 64 * 1024;

/// Manifest of a Forebay pack.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "pack.toml")]
struct RawManifest {
    /// Pack name.
    #[schemars(example = &"github")]
    name: Parsed<PackName>,
    /// Pack version.
    #[schemars(example = &"1.0.0")]
    version: String,
    /// How to build the component. Defaults to the Rust crate next to the manifest.
    build: Option<RawBuild>,
    /// Forwards events to all `destinations` instead of running code. Building such a pack needs no toolchain.
    forward: Option<RawForward>,
    /// Host interfaces that the pack may use, besides `clock`, `random` and `log`, which every pack has.
    #[serde(default)]
    imports: Vec<ImportName>,
    #[serde(default)]
    limits: RawLimits,
    /// Webhook endpoints. Required unless there is a schedule or a flow.
    #[serde(default)]
    #[schemars(length(max = 64))]
    routes: Vec<RawRoute>,
    /// Sources of periodic events.
    #[serde(default)]
    #[schemars(length(max = 16))]
    schedules: Vec<RawSchedule>,
    /// Names of the flows that other runs and operators can start.
    #[serde(default)]
    #[schemars(length(max = 64))]
    flows: Vec<Parsed<RouteName>>,
    /// What applications and tenants may reach through the API. By default, nothing.
    api: Option<RawApi>,
    /// Flows that run when a tenant connects to an app or disconnects from it.
    #[serde(default)]
    #[schemars(length(max = 16))]
    connections: Vec<RawConnection>,
    /// Lets flows keep one document per source. Every route that starts a flow must have `ordering = "source"`.
    state: Option<RawState>,
    /// APIs that the pack may read.
    #[serde(default)]
    #[schemars(length(max = 16))]
    readers: Vec<RawReader>,
    /// Destinations that the pack may send to. Each is a name or a table.
    #[serde(default)]
    #[schemars(length(max = 64))]
    destinations: Vec<DestinationEntry>,
    /// The SQL statements that flows call, as `[statements.DESTINATION.NAME]`. An admin approves them at the install.
    #[serde(default)]
    statements: RawStatements,
    /// Values exposed through the `config` import.
    #[serde(default)]
    #[schemars(extend("maxProperties" = 256))]
    settings: BTreeMap<String, String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawApi {
    /// Those of the pack's `flows` that they may start, with any input.
    #[serde(default)]
    #[schemars(length(max = 64))]
    flows: Vec<Parsed<RouteName>>,
    /// Those of `api.flows` for which they may name any source, and so share the state and the lane of its webhooks.
    #[serde(default)]
    #[schemars(length(max = 64))]
    with_source_key: Vec<Parsed<RouteName>>,
    /// The signals that they may send, with any key and body.
    #[serde(default)]
    #[schemars(length(max = 64))]
    signals: Vec<Parsed<SignalName>>,
    /// The schedules without an `app` that they may run, pause and give other times.
    #[serde(default)]
    #[schemars(length(max = 64))]
    schedules: Vec<Parsed<RouteName>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawState {
    /// Maximum size of a document.
    #[serde(default = "default::<64>")]
    #[schemars(range(min = 1, max = 512))]
    max_kib: u32,
    /// Lifetime of a document after its last write. Unlimited by default.
    #[schemars(range(min = 1, max = 315_360_000))]
    ttl_seconds: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawBuild {
    /// Source language, or `component` for one that another toolchain has built.
    #[schemars(example = &"rust")]
    kind: Language,
    /// The crate's directory (default `.`), the module (`src/pack.ts` or `src/pack.js`) or the component
    /// (`component.wasm`).
    path: Option<PathBuf>,
    /// Locales for `Intl` in a TypeScript or JavaScript pack, besides `en-US` and those that its code names.
    #[serde(default)]
    locales: Vec<String>,
    /// Whether type errors fail the build of a TypeScript pack. They do by default.
    check_types: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum Language {
    Rust,
    Typescript,
    Javascript,
    Component,
}

section! {
    /// Resource limits. A host rejects a pack that requests more memory than its `memory.guest_max_mib`.
    struct RawLimits {
        /// Computation between two awaits, roughly in instructions. The maximum is about four minutes of CPU time.
        #[schemars(range(min = 1, max = 1_000_000_000_000_u64))]
        fuel: u64 = GuestLimits::DEFAULT.fuel,
        /// Total linear memory per call. The default is 256, or less on a host with less than 1 GiB.
        #[schemars(range(min = 1, max = 1_024))]
        memory_mib: Option<u32> = None,
        /// Time between two awaits, without waits for a core.
        #[serde(rename = "deadline_ms", with = "Millis")]
        #[schemars(range(min = 1, max = 300_000))]
        deadline: Duration = GuestLimits::DEFAULT.deadline,
        /// Size of a call's output, and of the steps that a flow starts between two awaits.
        #[serde(rename = "output_kib", with = "Kib")]
        #[schemars(range(min = 1, max = 65_536))]
        output_bytes: usize = GuestLimits::DEFAULT.output_bytes as usize,
        /// Messages and timer changes per call.
        #[schemars(range(min = 0, max = 1_024))]
        messages: u32 = GuestLimits::DEFAULT.messages,
        /// Log size between two awaits.
        #[serde(rename = "log_kib", with = "Kib")]
        #[schemars(range(min = 0, max = 1_024))]
        log_bytes: usize = GuestLimits::DEFAULT.log_bytes as usize,
        /// Concurrent calls of the pack per host. A flow that waits for a step does not count.
        #[schemars(range(min = 1, max = 1_024))]
        concurrency: u32 = GuestLimits::DEFAULT.concurrency,
        /// Steps per flow.
        #[schemars(range(min = 0, max = 1_000_000))]
        steps: u32 = GuestLimits::DEFAULT.steps,
        /// Size of a step's response body, a signal, a child's input, and a run's response and result.
        #[serde(rename = "response_kib", with = "Kib")]
        #[schemars(range(min = 1, max = 4_096))]
        response_bytes: usize = GuestLimits::DEFAULT.response_bytes as usize,
        /// Size of a response body that is kept in the object store, because it exceeds `response_kib` or the step asks
        /// for that. With `0`, a response above `response_kib` fails its step.
        #[serde(rename = "blob_mib", with = "Mib")]
        #[schemars(range(min = 0, max = 65_536))]
        blob_bytes: usize = GuestLimits::DEFAULT.blob_bytes as usize,
        /// Total size of a flow's requests and responses.
        #[serde(rename = "journal_kib", with = "Kib")]
        #[schemars(range(min = 1, max = 4_194_304))]
        journal_bytes: usize = GuestLimits::DEFAULT.journal_bytes as usize,
        /// Age of a flow at which its unfinished steps expire.
        #[serde(rename = "flow_age_seconds", with = "Seconds")]
        #[schemars(range(min = 1, max = 31_536_000))]
        flow_age: Duration = GuestLimits::DEFAULT.flow_age,
        /// Number of ancestors that a child run may have.
        #[schemars(range(min = 0, max = 128))]
        child_depth: u32 = GuestLimits::DEFAULT.child_depth,
        /// Children that a run and its descendants may start together, and that a chain may have unfinished at once.
        #[schemars(range(min = 0, max = 10_000_000))]
        children: u32 = GuestLimits::DEFAULT.children,
    }
}

/// A manifest together with its `[build]` section, which only `forebay pack build` needs.
#[derive(Debug)]
pub struct ManifestWithBuild {
    /// What a host needs.
    pub manifest: Manifest,
    /// How the component is made.
    pub build: BuildRule,
}

/// Build method of a pack. Paths are relative to the manifest.
#[derive(Debug, PartialEq, Eq)]
pub enum BuildRule {
    /// Build a crate with cargo.
    Rust {
        /// The directory of the crate.
        path: PathBuf,
    },
    /// Bundle this TypeScript or JavaScript module with an engine.
    JavaScript(Module),
    /// The pack has no component.
    BuiltIn,
    /// Use a component or core module that another tool has built.
    Prebuilt {
        /// The WebAssembly file.
        path: PathBuf,
    },
}

/// The main module of a TypeScript or JavaScript pack.
#[derive(Debug, PartialEq, Eq)]
pub struct Module {
    /// The source file.
    pub path: PathBuf,
    /// The locales whose data the pack's `Intl` includes.
    pub locales: Vec<String>,
    /// Whether the build runs TypeScript's compiler to check the types.
    pub check_types: bool,
}

/// Parses and validates a manifest.
///
/// # Errors
///
/// Lists the problems, one per line. Constraints between keys are only checked once every key is valid by itself.
pub fn parse_manifest(text: &str) -> Result<Manifest, LoadError> {
    parse_with_build(text).map(|parsed| parsed.manifest)
}

/// Parses a manifest, including its `[build]` section.
///
/// # Errors
///
/// Fails if `text` is too large or is not a valid manifest. The message lists the problems that were found.
pub fn parse_with_build(text: &str) -> Result<ManifestWithBuild, LoadError> {
    if text.len() > MANIFEST_BYTES_MAX {
        return Err(LoadError(format!("pack.toml is too large: {} bytes (maximum {MANIFEST_BYTES_MAX})", text.len())));
    }
    let mut report = Report::default();
    match parse(text, &mut report) {
        Some(parsed) if report.is_ok() => Ok(parsed),
        _ => Err(LoadError(report.into_messages().join("\n"))),
    }
}

fn parse(text: &str, report: &mut Report) -> Option<ManifestWithBuild> {
    let document = report.parse_toml("pack.toml", text)?;
    // Missing top-level keys have no line.
    for (key, _) in schema::properties(&MANIFEST_SCHEMA).filter(|(key, _)| document.get(key).is_none()) {
        report.set_source(key, "pack.toml".to_owned());
    }
    from_document(document, report)
}

/// Validates a manifest. The result is only usable if `report` has no problems.
pub(super) fn from_document(mut document: Value, report: &mut Report) -> Option<ManifestWithBuild> {
    presets::expand(&mut document);
    validate(&MANIFEST_SCHEMA, "", &mut document, report);
    if !report.is_ok() {
        return None;
    }
    let raw: RawManifest = report.deserialize(document)?;
    if let Err(Invalid { key, reason }) = raw.check() {
        report.reject(key, reason);
    }
    // The flows that run when a tenant connects or disconnects must not have these names, because only the host may
    // start them.
    let taken = raw.entry_points();
    let build = raw.build.map_or(BuildRule::Rust { path: ".".into() }, |build| build.into_rule(report));
    let build = if raw.forward.is_some() { BuildRule::BuiltIn } else { build };
    let mut imports = raw.imports;
    // These back the standard library of each language, which any dependency may use.
    if raw.forward.is_none() {
        for implicit in [ImportName::Clock, ImportName::Random, ImportName::Log] {
            if !imports.contains(&implicit) {
                imports.push(implicit);
            }
        }
    }
    let mut urls = Vec::new();
    let kind = if raw.forward.is_some() {
        PackKind::Forwarding
    } else if raw.state.is_some() {
        PackKind::Stateful
    } else {
        PackKind::Stateless
    };
    let check_destination = |entry| kind.check_destination(entry, &mut urls);
    let state = raw.state.map(|state| StatePolicy {
        bytes_max: u64::from(state.max_kib) * 1024,
        ttl: state.ttl_seconds.map(Duration::from_secs),
    });
    let mut manifest = Manifest {
        name: raw.name.0,
        version: raw.version,
        imports,
        limits: raw.limits.to_guest_limits(),
        routes: collect("routes", raw.routes.into_iter().map(|route| kind.check_route(route)), report),
        readers: collect("readers", raw.readers.into_iter().map(RawReader::check), report),
        destinations: collect("destinations", raw.destinations.into_iter().map(check_destination), report),
        settings: raw.settings,
        state,
        schedules: collect("schedules", raw.schedules.into_iter().map(RawSchedule::check), report),
        flows: raw.flows.into_iter().map(|name| name.0).collect(),
        api: raw.api.map_or_else(ApiAccess::default, |RawApi { flows, with_source_key, signals, schedules }| {
            ApiAccess {
                flows: flows.into_iter().map(|name| name.0).collect(),
                with_source_key: with_source_key.into_iter().map(|name| name.0).collect(),
                signals: signals.into_iter().map(|name| name.0).collect(),
                schedules: schedules.into_iter().map(|name| name.0).collect(),
            }
        }),
        connections: collect("connections", raw.connections.into_iter().map(|table| table.check(&taken)), report),
        forward: raw.forward.map(Into::into),
    };
    // An invalid destination is missing from the manifest, and its statements must not be blamed for that.
    if report.is_ok() {
        statements::attach(raw.statements, &mut manifest.destinations, report);
    }
    if let Err(Invalid { key, reason }) = forward::check_types(&manifest) {
        report.reject(key, reason);
    }
    Some(ManifestWithBuild { manifest, build })
}

/// The kinds of pack that put different constraints on their routes and destinations.
#[derive(Clone, Copy)]
enum PackKind {
    /// The pack has `[forward]`, and no code.
    Forwarding,
    /// The pack has `[state]`.
    Stateful,
    Stateless,
}

impl PackKind {
    fn check_route(self, route: RawRoute) -> Result<Route, Invalid> {
        let route = route.check()?;
        match self {
            Self::Forwarding => forward::check_route(route),
            Self::Stateful => require_serial(route),
            Self::Stateless => Ok(route),
        }
    }

    /// `urls` has the URLs of the entries before this one, and receives its own.
    fn check_destination(
        self,
        entry: DestinationEntry,
        urls: &mut Vec<(DestinationName, String)>,
    ) -> Result<DeclaredDestination, Invalid> {
        let destination = entry.check(urls)?;
        match self {
            Self::Forwarding => forward::check_destination(destination),
            Self::Stateful | Self::Stateless => Ok(destination),
        }
    }
}

impl RawLimits {
    fn to_guest_limits(&self) -> GuestLimits {
        GuestLimits {
            fuel: self.fuel,
            memory_bytes: self.memory_mib.map_or(GuestLimits::DEFAULT.memory_bytes, |mib| u64::from(mib) << 20),
            is_memory_default: self.memory_mib.is_none(),
            deadline: self.deadline,
            output_bytes: self.output_bytes as u64,
            messages: self.messages,
            log_bytes: self.log_bytes as u64,
            concurrency: self.concurrency,
            steps: self.steps,
            response_bytes: self.response_bytes as u64,
            blob_bytes: self.blob_bytes as u64,
            journal_bytes: self.journal_bytes as u64,
            flow_age: self.flow_age,
            child_depth: self.child_depth,
            children: self.children,
        }
    }
}

impl RawBuild {
    fn into_rule(self, report: &mut Report) -> BuildRule {
        let Self { kind, path, locales, check_types } = self;
        if !locales.is_empty() && matches!(kind, Language::Rust | Language::Component) {
            report.reject("build.locales", "has no effect unless `kind` is `typescript` or `javascript`");
        }
        if check_types.is_some() && !matches!(kind, Language::Typescript) {
            report.reject("build.check_types", "only the types of TypeScript packs are checked; remove the key");
        }
        let path_or = |default: &str| path.unwrap_or_else(|| default.into());
        match kind {
            Language::Rust => BuildRule::Rust { path: path_or(".") },
            Language::Component => BuildRule::Prebuilt { path: path_or("component.wasm") },
            Language::Typescript => {
                let check_types = check_types.unwrap_or(true);
                BuildRule::JavaScript(Module { path: path_or("src/pack.ts"), locales, check_types })
            }
            Language::Javascript => {
                BuildRule::JavaScript(Module { path: path_or("src/pack.js"), locales, check_types: false })
            }
        }
    }
}

/// Checks that the flows of one source never overlap, which is what protects its state.
///
/// A source's flows read and replace one state document, so they must run one after another, also while one of them
/// waits for a retry. A route of signals is exempt, because it starts no flow.
fn require_serial(route: Route) -> Result<Route, Invalid> {
    if route.signal.is_some() {
        return Ok(route);
    }
    if route.ordering != Ordering::Source {
        return invalid("ordering", "must be `source`, with a `source_key`, because the pack has `[state]`");
    }
    if route.failed_head.retrying != HeadPolicy::Block {
        return invalid("failed_head", "must block while retrying, because the pack has `[state]`");
    }
    Ok(route)
}

/// Returns the valid tables of `array` and reports the others.
fn collect<T>(array: &str, tables: impl Iterator<Item = Result<T, Invalid>>, report: &mut Report) -> Vec<T> {
    let mut valid = Vec::new();
    for (index, table) in tables.enumerate() {
        match table {
            Ok(table) => valid.push(table),
            Err(Invalid { key, reason }) => report.reject(&format!("{array}[{index}].{key}"), reason),
        }
    }
    valid
}

impl RawManifest {
    /// Returns the names of the routes, the schedules and `flows`.
    fn entry_points(&self) -> Vec<RouteName> {
        let routes = self.routes.iter().map(|route| &route.path);
        let schedules = self.schedules.iter().map(|schedule| &schedule.name);
        routes.chain(schedules).chain(&self.flows).map(|name| name.0.clone()).collect()
    }

    fn check(&self) -> Result<(), Invalid> {
        // The version becomes part of a file name.
        let version_valid = self.version.len() <= VERSION_BYTES_MAX
            && self.version.starts_with(|first: char| first.is_ascii_alphanumeric())
            && self.version.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-+_".contains(&byte));
        if !version_valid {
            return invalid("version", "must be 1 to 64 letters, digits, `.`, `-`, `+` and `_`");
        }
        unique("imports", &self.imports)?;
        let routes = unique("routes", self.routes.iter().map(|route| &route.path.0))?;
        let schedules = unique("schedules", self.schedules.iter().map(|schedule| &schedule.name.0))?;
        let flows = unique("flows", self.flows.iter().map(|name| &name.0))?;
        let apps = unique("connections", self.connections.iter().map(|table| &table.app.0))?;
        if routes.is_empty() && schedules.is_empty() && flows.is_empty() && apps.is_empty() {
            return invalid(
                "routes",
                r#"is missing: add e.g. `routes = [{ path = "hooks", verify = "plain", dedup_key = "body" }]`"#,
            );
        }
        // Routes, schedules and flows cannot share a name, because an event records only the name of what caused it.
        if let Some(name) = schedules.iter().find(|name| routes.contains(name)) {
            return invalid("schedules", format!("must not contain `{name}`, which is the path of a route"));
        }
        if let Some(name) = flows.iter().find(|name| routes.contains(name) || schedules.contains(name)) {
            return invalid("flows", format!("must not contain `{name}`, which names a route or a schedule"));
        }
        if let Some(Parsed(name)) = self.api.iter().flat_map(|api| &api.flows).find(|name| !flows.contains(&&name.0)) {
            return invalid("api.flows", format!("contains `{name}`, which is not in `flows`: add it there too"));
        }
        if let Some(api) = &self.api {
            for Parsed(name) in &api.with_source_key {
                if !api.flows.iter().any(|flow| flow.0 == *name) {
                    let reason = format!("contains `{name}`, which is not in `api.flows`: add it there too");
                    return invalid("api.with_source_key", reason);
                }
            }
            if let Some(Parsed(name)) = api.schedules.iter().find(|name| !schedules.contains(&&name.0)) {
                return invalid("api.schedules", format!("contains `{name}`, which is not in `schedules`"));
            }
        }
        unique("readers", self.readers.iter().map(|reader| &reader.name.0))?;
        let destinations = unique("destinations", self.destinations.iter().map(DestinationEntry::name))?;
        // The host queues a pack's timers as messages to the internal destination `timer:PACK`.
        if let Some(name) = destinations.iter().find(|name| name.is_timer()) {
            return invalid("destinations", format!("must not contain `{name}`: timers do not need a destination"));
        }
        // A pack serves all tenants, so it cannot name a destination that belongs to one of them. A message to
        // `type:TYPE` goes to the destinations that subscribe to that type.
        let read = self.readers.iter().map(|reader| &reader.destination.0);
        if let Some(name) = destinations.into_iter().chain(read).find(|name| name.is_owned()) {
            return invalid(
                "destinations",
                format!("must not name `{name}`, which one tenant owns: emit to `type:TYPE` instead"),
            );
        }
        let bytes: usize = self.settings.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > SETTING_BYTES_MAX {
            return invalid("settings", format!("is too large: {bytes} bytes (maximum {SETTING_BYTES_MAX})"));
        }
        if !self.settings.is_empty() && !self.imports.contains(&ImportName::Config) {
            return invalid("settings", "requires the `config` import: add `imports = [\"config\"]`");
        }
        if self.forward.is_some() { RawForward::check_manifest(self) } else { Ok(()) }
    }
}
