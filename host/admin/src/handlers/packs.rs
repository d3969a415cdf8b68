//! Installing, activating, draining and removing packs, and looking at their queues.
//!
//! Runs that have started stay on their generation until they end, or until an operator drains it. The supervisor's
//! rollouts do the work, and these handlers translate the requests and results.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use forebay_api::{self as api, ActivationKeyword, ActivationTarget};
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::names::{CredentialName, DestinationName, PackName};
use forebay_core::model::pack::{DeclaredDestination, GenerationNumber, Manifest};
use forebay_executor::SERVED_WORK_TYPES;
use forebay_platform::env;
use forebay_store::{GenerationStatus, PEEK_ROWS_MAX, PeekRequest};
use forebay_supervisor::InstalledPack;
use forebay_tenants::ApiPreset;
use forebay_wasm::{PackFile, parse_manifest};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes::{self as codes, Code};
use crate::extract::{Count, Deps, JsonBody, PackUpload, Path, Query, Reply};
use crate::operation::{Operation, delete, get, post};
use crate::scope::{Caller, Role, Scope};

/// Timeout for requests that upload, compile, run or drain packs.
pub(super) const PACK_TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const ROLLOUT_ERRORS: &[Code] = &[codes::NOT_FOUND, codes::PACK_REJECTED, codes::CONFLICT];

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/packs", "list_packs", list)
            .requires(Role::Monitor, Scope::Host)
            .admits(Role::Deploy)
            .summary("Lists pack generations, newest first"),
        post("/api/v1/packs", "install_pack", install)
            .requires(Role::Deploy, Scope::Host)
            .option("approve", Role::Admin, Scope::Host)
            .audit_values(&["activate", "approve", "keep_runs"])
            .timeout(PACK_TIMEOUT)
            .summary("Installs a pack file as a generation")
            .description("If the pack has been deactivated or removed, this needs the role `admin`.")
            .errors(ROLLOUT_ERRORS)
            .errors(&[codes::UNAPPROVED]),
        post("/api/v1/packs/{pack}/activate", "activate_pack", activate)
            .requires(Role::Deploy, Scope::Host)
            .option("approve", Role::Admin, Scope::Host)
            .audit_values(&["approve", "expected_active", "generation", "keep_runs"])
            .timeout(PACK_TIMEOUT)
            .summary("Activates a generation, rolls back to the previous one or deactivates the pack")
            .description("New events use this generation. So do runs and timers that have not started, if it has their flow, or their \
                 route with the same keys, ordering and use of state. Deactivating a pack, and undoing that, \
                 needs the role `admin`.")
            .errors(ROLLOUT_ERRORS)
            .errors(&[codes::UNAPPROVED]),
        post("/api/v1/packs/{pack}/drain", "drain_pack", drain)
            .audit_values(&["generation", "to", "fail", "allow_repeats", "same_writes", "dry_run"])
            .timeout(PACK_TIMEOUT)
            .summary("Moves a generation's unfinished runs to another generation, or fails them")
            .description(
                "A run that has steps is first checked against the target. It stays if it could repeat a write there. \
                 While `next` is set, repeat the request with it as `after`. Then begin again, for as long as `remaining` \
                 exceeds the sum of `would_repeat` and `failing` over the last pass.",
            )
            .errors(ROLLOUT_ERRORS)
            .errors(&[codes::UNAPPROVED]),
        delete("/api/v1/packs/{pack}", "remove_pack", remove)
            .summary("Removes an inactive pack, and returns its generations")
            .description(
                "Its generations are closed. Retention deletes each once no kept run or timer names it, and then the \
                 pack's records and state in all tenants. Installing or activating a generation calls that off.",
            )
            .errors(&[codes::CONFLICT]),
        get("/api/v1/packs/{pack}/queue", "peek_queue", peek)
            .requires(Role::Monitor, Scope::Host)
            .summary("Returns the runs at the head of a pack's queue and explains their status"),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by pack.
    pack: Option<PackName>,
}

async fn list(State(deps): Deps, Query(Filter { pack }): Query<Filter>) -> Reply<api::Packs> {
    let generations = deps.store.packs().list_generations(pack.as_ref()).await?;
    Ok(Json(api::Packs { items: generations.into_iter().map(|status| describe(&deps, status)).collect() }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct InstallOptions {
    /// Activate the generation after installing it.
    #[serde(default)]
    activate: bool,
    /// With `activate`, leave runs and timers that have not started on their generations.
    #[serde(default)]
    keep_runs: bool,
    /// The `digest` of the file's `unapproved` SQL statements, to approve them. Install it without this to see them.
    approve: Option<String>,
}

fn unstarted_runs(keep_runs: bool) -> UnstartedRuns {
    if keep_runs { UnstartedRuns::Keep } else { UnstartedRuns::Move }
}

/// Fails if only an admin may deploy `pack`, because one has deactivated or removed it. Otherwise returns the
/// generation that must still be active at the caller's activation, so that this cannot undo a concurrent deactivation.
async fn check_deployer(
    deps: &AdminDeps,
    caller: &Caller,
    pack: &PackName,
) -> Result<Option<GenerationNumber>, ApiError> {
    if caller.has_role(Role::Admin) {
        return Ok(None);
    }
    let generations = deps.store.packs().generations(pack).await?;
    if let Some(active) = generations.iter().find(|generation| generation.active) {
        return Ok(Some(active.number));
    }
    if generations.iter().all(|generation| generation.activated_at.is_none() && generation.closed_at.is_none()) {
        return Ok(None);
    }
    Err(ApiError::Forbidden(format!(
        "pack `{pack}` has been deactivated or removed, so installing or activating it needs the role `admin`"
    )))
}

/// Applies [`check_deployer`] to the pack in `file`. Even an installation without an activation calls off a removal.
async fn check_installer(deps: &AdminDeps, caller: &Caller, file: Bytes) -> Result<(), ApiError> {
    if caller.has_role(Role::Admin) {
        return Ok(());
    }
    // The installation reports an invalid file.
    if let Ok(Ok(file)) = env::spawn_blocking(move || PackFile::parse(&file)).await {
        check_deployer(deps, caller, &file.manifest.name).await?;
    }
    Ok(())
}

async fn install(
    State(deps): Deps,
    caller: Caller,
    Query(InstallOptions { activate, keep_runs, approve }): Query<InstallOptions>,
    upload: PackUpload,
) -> Reply<api::InstallResponse> {
    let supervisor = &deps.services()?.supervisor;
    let permit = supervisor.rollouts().acquire_upload().await?;
    let file = upload.read(&deps, &permit).await?;
    check_installer(&deps, &caller, file.clone()).await?;
    let InstalledPack { pack, installed, manifest } = supervisor.rollouts().install(file, &permit).await?;
    drop(permit);
    // A pack's SQL statements run with the login of one of the operator's databases, so an admin must approve them
    // before an activation. The digest identifies the statements that the admin was shown.
    if let Some(digest) = &approve {
        supervisor.rollouts().approve(&pack, installed.number, digest).await?;
    }
    let unapproved = supervisor.rollouts().unapproved(&pack, installed.number).await?;
    let activation = match activate {
        true => {
            let expected = check_deployer(&deps, &caller, &pack).await?;
            Some(supervisor.rollouts().activate(&pack, installed.number, expected, unstarted_runs(keep_runs)).await?)
        }
        false => None,
    };
    let destinations = describe_destinations(&deps, &manifest);
    Ok(Json(api::InstallResponse {
        pack,
        generation: installed.number,
        new: installed.is_new,
        activation,
        destinations,
        unapproved,
    }))
}

async fn activate(
    State(deps): Deps,
    caller: Caller,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<api::Activate>,
) -> Reply<api::Activation> {
    let services = deps.services()?;
    let rollouts = services.supervisor.rollouts();
    let runs = unstarted_runs(request.keep_runs);
    let approve = request.approve.as_deref();
    let expected = request.expected_active;
    Ok(Json(match request.generation {
        ActivationTarget::Number(number) => {
            if let Some(digest) = approve {
                rollouts.approve(&pack, number, digest).await?;
            }
            let active = check_deployer(&deps, &caller, &pack).await?;
            rollouts.activate(&pack, number, expected.or(active), runs).await?
        }
        ActivationTarget::Keyword(ActivationKeyword::Previous) => {
            rollouts.rollback(&pack, expected, runs, approve).await?
        }
        ActivationTarget::Keyword(ActivationKeyword::None) => {
            // Its routes then answer `404`, which most providers do not retry, so no rollback brings those events back.
            caller.check(Some(Role::Admin), Scope::Host)?;
            if expected.is_some() {
                return Err(ApiError::Unprocessable("`expected_active` does not apply to a deactivation".to_owned()));
            }
            rollouts.deactivate(&pack).await?
        }
    }))
}

async fn drain(
    State(deps): Deps,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<api::Drain>,
) -> Reply<api::DrainReport> {
    if request.to.is_some() == request.fail {
        return Err(ApiError::Unprocessable("specify exactly one of `to` and `fail`".to_owned()));
    }
    Ok(Json(deps.services()?.supervisor.rollouts().drain_generation(&pack, &request).await?))
}

async fn remove(State(deps): Deps, Path(pack): Path<PackName>) -> Reply<api::Packs> {
    deps.services()?.supervisor.rollouts().remove(&pack).await?;
    let generations = list(State(deps.clone()), Query(Filter { pack: Some(pack) })).await;
    // Retention does the actual deletion, and need not wait for its next regular pass.
    deps.retention.request_pass();
    generations
}

type QueueLimit = Count<20, PEEK_ROWS_MAX>;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PeekOptions {
    /// Maximum number of runs.
    #[serde(default)]
    #[param(inline)]
    limit: QueueLimit,
}

async fn peek(State(deps): Deps, Path(pack): Path<PackName>, Query(options): Query<PeekOptions>) -> Reply<api::Queue> {
    deps.check_installed(&pack).await?;
    // A host claims only the runs of generations whose code it has loaded, which can explain why a run waits.
    let loaded = deps.services().map(|services| services.supervisor.loaded_generations(&pack)).unwrap_or_default();
    let work_types = SERVED_WORK_TYPES.to_vec();
    let request = PeekRequest { pack, work_types, loaded, rows_max: options.limit.0, now: deps.env.now() };
    Ok(Json(deps.store.queries().peek(&request).await?))
}

fn describe(deps: &AdminDeps, status: GenerationStatus) -> api::Generation {
    let stage = status.stage();
    let GenerationStatus { generation, unfinished, actions } = status;
    let manifest = parse_manifest(&generation.manifest).ok();
    let destinations = deps.services().map(|services| services.destinations.subscribe().borrow().clone());
    let statements = generation.statements().unwrap_or_default();
    let unapproved = statements.pending(&generation.pack, &destinations.unwrap_or_default());
    let mut declared = manifest.as_ref().map(|manifest| describe_destinations(deps, manifest)).unwrap_or_default();
    // The stored statements are those that run. They have the defaults with which their generation was installed.
    for destination in &mut declared {
        for stored in statements.on(&destination.name) {
            destination.statements.insert(stored.name.clone(), stored.definition.clone());
        }
    }
    api::Generation {
        pack: generation.pack,
        generation: generation.number,
        stage,
        flows: manifest.as_ref().map(describe_flows).unwrap_or_default(),
        destinations: declared,
        version: manifest.map(|manifest| manifest.version),
        sha256: api::hex(generation.digest),
        component_bytes: generation.component_bytes,
        installed_at: generation.installed_at,
        activated_at: generation.activated_at,
        unfinished_runs: unfinished,
        pending_timers: actions,
        unapproved,
    }
}

/// Lists the flows and schedules of a pack. One is *offered* if applications may start it, and not only operators. The
/// manifest offers the flows in `api.flows`, and the schedules that work for a tenant's account at a provider (`app`).
fn describe_flows(manifest: &Manifest) -> Vec<api::DeclaredFlow> {
    let mut flows = Vec::new();
    for name in &manifest.flows {
        flows.push(api::DeclaredFlow {
            name: name.clone(),
            scheduled: false,
            offered: manifest.api.flows.contains(name),
            with_source_key: manifest.api.with_source_key.contains(name),
        });
    }
    for schedule in &manifest.schedules {
        flows.push(api::DeclaredFlow {
            name: schedule.name.clone(),
            scheduled: true,
            offered: manifest.offers_schedule(schedule),
            with_source_key: false,
        });
    }
    flows
}

fn describe_destinations(deps: &AdminDeps, manifest: &Manifest) -> Vec<api::DeclaredDestination> {
    let mut described = Vec::new();
    for declared in &manifest.destinations {
        let mut destination = api::DeclaredDestination::from(declared);
        if is_missing(deps, &declared.name) {
            destination.create_with = Some(ApiPreset::creation_command(declared, app_for(manifest, declared)));
        }
        described.push(destination);
    }
    described
}

/// Returns `true` if the host is known to have no destination of this name.
fn is_missing(deps: &AdminDeps, name: &DestinationName) -> bool {
    let Ok(services) = deps.services() else { return false };
    !services.destinations.is_configured(name) && !services.resources().has_destination(name)
}

/// Guesses which app provides the credential for `declared`: the pack's app of the same name, or its only app if it has
/// no other destination.
///
/// The guess only goes into the suggested command that creates a missing destination.
fn app_for<'a>(manifest: &'a Manifest, declared: &DeclaredDestination) -> Option<&'a CredentialName> {
    let of_routes = manifest.routes.iter().filter_map(|route| Some(&route.app.as_ref()?.name));
    let apps = BTreeSet::from_iter(of_routes.chain(manifest.connections.iter().map(|flows| &flows.app)));
    let is_only_pair = apps.len() == 1 && manifest.destinations.len() == 1;
    apps.into_iter().find(|app| is_only_pair || app.as_str() == declared.name.as_str())
}
