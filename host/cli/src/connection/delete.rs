//! `forebay connection delete`: disconnects a tenant, and reports how the connection's flows have ended.
//!
//! Packs can have flows that run when a tenant disconnects from an app, for example to unregister webhooks. The
//! connection stays `disconnecting` until they have ended, so the command polls it, and then looks up their runs.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_api::{Connection, ConnectionStatus, EventSummary, List, Run, RunStatus};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::pack::ConnectionFlows;
use forebay_platform::env;

use super::Target;
use crate::bulk::note;
use crate::client::{Client, Query};
use crate::credential::POLL_INTERVAL;
use crate::exit::CliError;

const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(target: Target, force: bool, erase: bool, no_wait: bool) -> Result<(), CliError> {
    let client = Client::new(&target.host)?;
    let app = &target.app;
    let name = target.connection.as_ref().map_or_else(|| app.to_string(), |selector| format!("{app} ({selector})"));
    let response = client
        .delete(target.query("").param("force", force.then_some(true)).param("erase", erase.then_some(true)).as_str())
        .await?;
    let deadline = env::deadline(DISCONNECT_TIMEOUT);
    let mut runs = BTreeSet::new();
    while let Some(pending) = pending_runs(&client, &target).await? {
        if no_wait {
            return response.print(&target.host, |_: Connection| format!("disconnecting {name}\n"));
        }
        for run in pending.into_iter().filter(|run| runs.insert(*run)) {
            note(&format!("waiting for run {run}"));
        }
        if env::has_passed(deadline) {
            let hint = "see `forebay connection show` for the reason, or pass --force";
            return Err(CliError::TimedOut(format!("{name} is still disconnecting: {hint}")));
        }
        env::sleep(POLL_INTERVAL).await;
    }
    response.print(&target.host, |_: Connection| format!("deleted {name}\n"))?;
    let last: Connection = response.json()?;
    // No flows have run if `--force` has skipped them, or if the connection was removed without `disconnecting`.
    if force || last.status != ConnectionStatus::Disconnecting {
        return Ok(());
    }
    match describe_failures(&client, &last, runs).await {
        Ok(failures) if failures.is_empty() => {}
        Ok(failures) => return Err(CliError::Failed(format!("{name} is deleted, but {}", failures.join("; ")))),
        // The role `connect` may disconnect, but cannot read runs.
        Err(error) => note(&format!("warning: failed to check how the flows have ended: {}", error.message())),
    }
    Ok(())
}

/// Returns the runs that the connection waits for, or `None` if it is no longer disconnecting.
async fn pending_runs(client: &Client, target: &Target) -> Result<Option<Vec<WorkItemId>>, CliError> {
    let Some(Connection { status, runs, .. }) = target.find(client).await? else { return Ok(None) };
    Ok((status == ConnectionStatus::Disconnecting).then_some(runs))
}

/// Describes the failed and cancelled runs of a connection that was disconnecting when it was `last` seen.
async fn describe_failures(
    client: &Client,
    last: &Connection,
    mut runs: BTreeSet<WorkItemId>,
) -> Result<Vec<String>, CliError> {
    // Polling misses a flow that starts and ends between two polls, so also search for the connection's events.
    // The events of all flows of a connection have the same key, which depends only on the app.
    let key = ConnectionFlows::source_key(&last.app);
    let query = Query::new("/api/v1/events").param("tenant", Some(&last.tenant)).param("key", Some(key));
    let events: List<EventSummary> = client.get(query.param("since", Some(last.changed_at)).as_str()).await?.json()?;
    runs.extend(events.items.into_iter().flat_map(|event| event.run_ids));

    let mut failures = Vec::new();
    for id in runs {
        let Run { status, flow, pack, connection, .. } = client.get(&format!("/api/v1/runs/{id}")).await?.json()?;
        let problem = match status {
            _ if connection.is_some() && connection != last.id => continue,
            RunStatus::Failed => "failed",
            RunStatus::Cancelled => "was cancelled",
            _ => continue,
        };
        failures.push(format!("flow `{flow}` of pack `{pack}` {problem}: see `forebay run show {id}`"));
    }
    Ok(failures)
}
