//! Converts the stamps of a tenant's runs, signals and messages, and fills the columns that are derived from them.

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{SqlError, columns, query, row_struct};

use super::accounts::{Fate, OldAccounts, OldStamp};
use super::{Converted, PAGE_ROWS, Stage, fit};
use crate::commit::transaction::Transaction;
use crate::queue::owners::owner_key;

const EVENTS: &str = "
    SELECT ordinal, id FROM event {indexed_by:event_by_tenant} WHERE tenant = :tenant AND id > :after
    ORDER BY id LIMIT :limit";

const ORIGINALS: &str = "
    SELECT ordinal, id, state, accounts FROM {batch} {join} work_item {index:PRIMARY} ON ordinal = :item";

/// Finds the replays of an Event, and the runs of its timers.
const FOLLOWERS: &str = "
    SELECT ordinal, id, state, accounts FROM {batch} {join} work_item {index:work_item_replays} ON replay_event = :event";

const SIGNALS: &str = "SELECT event_id, accounts FROM {batch} {join} signal_event {index:PRIMARY} ON event_id = :id";

const SET_RUN: &str = "
    UPDATE work_item {index:PRIMARY} SET accounts = :stamp, run_owner = :owner, owner_grant = :number FROM {batch}
    WHERE ordinal = :item";

const SET_EVENT: &str = "UPDATE event {index:PRIMARY} SET owner_key = :owner FROM {batch} WHERE ordinal = :event";

const SET_WAITS: &str = "
    UPDATE signal_wait {index:PRIMARY} SET waiter_app = :app, waiter_id = :owner FROM {batch} WHERE work_item_id = :id";

const SET_ATTEMPTS: &str = "UPDATE step SET call_connection = :number WHERE work_item_id = :id AND shard IS NOT NULL";

const SET_SIGNAL: &str = "
    UPDATE signal_event {index:PRIMARY} SET accounts = :stamp, sender_app = :app, sender_id = :owner FROM {batch}
    WHERE event_id = :id";

const MESSAGES: &str = "
    SELECT created_at, ordinal, bytes,
        (SELECT accounts FROM message_payload WHERE message_payload.ordinal = message.ordinal) AS accounts
    FROM message {indexed_by:message_by_tenant}
    WHERE tenant = :tenant AND created_at >= :created_at AND (created_at > :created_at OR ordinal > :ordinal)
    ORDER BY created_at, ordinal LIMIT :limit";

const SET_PAYLOAD: &str =
    "UPDATE message_payload {index:PRIMARY} SET accounts = :stamp FROM {batch} WHERE ordinal = :ordinal";

const SET_CONNECTION: &str =
    "UPDATE message SET connection_number = :number WHERE ordinal = :ordinal AND action IS NULL";

row_struct! {
    struct Run {
        ordinal: i64,
        id: WorkItemId,
        state: WorkState,
        accounts: Option<String>,
    }
}

row_struct! {
    struct Message {
        created_at: i64,
        ordinal: i64,
        bytes: u64,
        accounts: Option<String>,
    }
}

/// Converts the runs and signals of the page of Events that follows `after`.
pub(super) async fn convert_events(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    old: &OldAccounts,
    after: EventId,
) -> Result<Converted, SqlError> {
    let page = tx.connection.query(query!(EVENTS, tenant, after, limit = PAGE_ROWS)).await?;
    let events: Vec<(i64, EventId)> = page.all(columns!(ordinal, id))?;
    // See `queue::ordinal`.
    let originals = Vec::from_iter(events.iter().map(|(event, _)| query!(ORIGINALS, item = event * 16 + 1)));
    let followers = Vec::from_iter(events.iter().map(|(event, _)| query!(FOLLOWERS, event = *event)));
    let runs: Vec<Run> = tx.connection.query_all(originals.into_iter().chain(followers)).await?;
    convert_runs(tx, tenant, old, &runs);

    let signals = Vec::from_iter(events.iter().map(|(_, id)| query!(SIGNALS, id = *id)));
    let signals: Vec<(EventId, Option<String>)> =
        tx.connection.query(signals).await?.all(columns!(event_id, accounts))?;
    tx.connection.buffer(signals.into_iter().filter_map(|(id, accounts)| {
        let stamp = old.stamp(&OldStamp::parse(accounts.as_deref())?);
        let sender = stamp.owner.as_ref().map(|owner| &owner.connection);
        let app = sender.map_or("", |sender| sender.app.as_str());
        Some(query!(SET_SIGNAL, id, stamp = stamp.unless_default(), app, owner = sender.map(ToString::to_string)))
    }));
    let next = match events.get(PAGE_ROWS - 1) {
        Some((_, last)) => Stage::Events { after: *last },
        None => Stage::Messages { created_at: -1, ordinal: 0 },
    };
    Ok(Converted::then(runs.len().max(events.len()), next))
}

fn convert_runs(tx: &mut Transaction<'_>, tenant: &TenantName, old: &OldAccounts, runs: &[Run]) {
    // Each statement has a list of its own, because only consecutive queries are merged.
    let mut stamps = Vec::new();
    let mut events = Vec::new();
    let mut waits = Vec::new();
    let mut attempts = Vec::new();
    for run in runs {
        let Some(old_stamp) = OldStamp::parse(run.accounts.as_deref()) else { continue };
        let stamp = old.stamp(&old_stamp);
        let owner = stamp.owner.as_ref().map(|owner| owner_key(tenant, &owner.connection));
        let number = stamp.owner.as_ref().map(|owner| owner.grant);
        stamps.push(query!(SET_RUN, item = run.ordinal, stamp = stamp.unless_default(), owner = owner.clone(), number));
        let Some(connection) = stamp.owner.map(|owner| owner.connection) else { continue };
        if run.ordinal > 0 {
            events.push(query!(SET_EVENT, event = run.ordinal / 16, owner));
        }
        if !run.state.is_terminal() {
            waits.push(query!(SET_WAITS, id = run.id, app = &connection.app, owner = connection.to_string()));
        }
        if old.fate(&old_stamp) == Fate::Newcomer {
            attempts.push(query!(SET_ATTEMPTS, id = run.id, number = connection.number));
        }
    }
    tx.connection.buffer([stamps, events, waits, attempts].into_iter().flatten());
}

/// Converts the page of messages that follows the one with this time and ordinal.
pub(super) async fn convert_messages(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    old: &OldAccounts,
    created_at: i64,
    ordinal: i64,
) -> Result<Converted, SqlError> {
    let page = query!(MESSAGES, tenant, created_at, ordinal, limit = PAGE_ROWS);
    let mut messages: Vec<Message> = tx.connection.query_all(page).await?;
    let rows = fit(&mut messages, |message| message.bytes);
    let mut stamps = Vec::new();
    let mut connections = Vec::new();
    for message in &messages {
        let Some(old_stamp) = OldStamp::parse(message.accounts.as_deref()) else { continue };
        let stamp = old.stamp(&old_stamp);
        stamps.push(query!(SET_PAYLOAD, ordinal = message.ordinal, stamp = stamp.unless_default()));
        // The store does not know the apps of destinations, so it takes a newcomer's requests to be for its own. All
        // others keep the number 1, with which the stamp of an ended connection does not permit them.
        if let Some(owner) = stamp.owner
            && old.fate(&old_stamp) == Fate::Newcomer
        {
            connections.push(query!(SET_CONNECTION, ordinal = message.ordinal, number = owner.connection.number));
        }
    }
    tx.connection.buffer(stamps.into_iter().chain(connections));
    let next = match messages.last() {
        Some(last) if rows == PAGE_ROWS => Stage::Messages { created_at: last.created_at, ordinal: last.ordinal },
        _ => Stage::Copies,
    };
    Ok(Converted::then(rows, next))
}
