//! Stores notifications: the messages that tell the application about changes to runs and connections.
//!
//! A transaction collects its notifications while it applies its requests, and the writer calls [`store`] just before
//! the commit. A notification about a tenant is an ordinary message of that tenant's [notifier](TenantName::notifier),
//! a reserved owner such as `_acme`. It therefore has a queue (Destination Lane) and a usage counter of its own, and is
//! unaffected by the tenant's API tokens, state, quota and erasure.
//!
//! If a notification belonged to the tenant that it is about, each of those would need an exception. If all had one
//! owner, they would share a lane, and one tenant's flood would delay the rest.
//!
//! A receiver that is down must neither fill the disk nor fail a commit, which leaves only dropping. Each minute with
//! drops gets a report of its own. One pending report per tenant would not do: it may have arrived before the drop
//! although its attempt seemed to fail, and the application would ignore the retry as a duplicate.
//!
//! Invariants:
//! - A notification is stored by the transaction that commits its change, and its ID derives from that change.
//! - Nothing here refuses a change. If the tenant has too many undelivered notifications, the new one is dropped, and
//!   a later one says so.
//! - Only runs and connections cause notifications, so one never causes another.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use forebay_api::{Notification, RunNotice, TenantNotice};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::message::{MessageState, NewMessage, type_header};
use forebay_core::model::names::{DestinationName, PackName, RouteName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::run_status::RunStatus;
use forebay_core::model::storage::{BACKLOG_MAX, NOTIFICATION_BACKLOG_MAX};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query, row_struct};
use metrics::counter;

use super::outbox;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::emitted::EmittedMessage;
use crate::commit::transaction::notifications::message_id;
use crate::commit::transaction::usage::UsageByTenant;
use crate::delivery::shards::ShardSet;
use crate::handles::Messages;

pub(crate) const DROPPED: &str = "forebay_notifications_dropped_total";

/// The notifications of a tenant that are dropped within one such period share a *report*, the notification which tells
/// the application that it has missed some.
const DROP_PERIOD_MS: i64 = 60_000;
/// Time for which that report waits before it is sent. It exceeds the period by more than a transaction can last, so
/// every drop of the period has committed by then.
const DROP_REPORT_DELAY: Duration = Duration::from_secs(120);

/// Selects a [`Subject`]. `started_by` comes from the first WorkItem of the run, which retention keeps for as long as
/// any other. That one may be a replay, so the origin is read from the original WorkItem of its Event. That
/// WorkItem's ordinal is always its Event's times 16, plus 1. The first WorkItem of a timer's run has another work type
/// than `{connector_event}`, and so yields no origin.
const SUBJECTS: &str = "
    SELECT work_item.id, coalesce(work_item.chain_id, work_item.id) AS run_id, work_item.tenant, work_item.pack,
        coalesce(event.chain_route, event.route) AS flow, {run_status} AS status, work_item.failure_class,
        work_item.finished_at, work_item.ancestry,
        (SELECT original.origin FROM work_item AS head {index:work_item_id}
            {join} event AS head_event ON head_event.id = head.event_id
            {join} work_item AS original {index:PRIMARY} ON original.ordinal = head_event.ordinal * 16 + 1
            WHERE head.id = coalesce(work_item.chain_id, work_item.id) AND head.work_type = {connector_event}
        ) AS started_by
    FROM {batch} {join} work_item {index:work_item_id} ON work_item.id = :id
    {join} event ON event.id = work_item.event_id";

pub(crate) const STATES: &str = "SELECT id, state FROM {batch} {join} message ON id = :id";

row_struct! {
    /// A WorkItem, as a notification describes it.
    pub(crate) struct Subject {
        pub(crate) id: WorkItemId,
        run_id: WorkItemId,
        tenant: TenantName,
        pack: PackName,
        flow: RouteName,
        status: RunStatus,
        failure_class: Option<FailureClass>,
        finished_at: Option<Timestamp>,
        /// If other runs have started it, their IDs from the root down.
        ancestry: Option<Ancestry>,
        /// What has started its chain, unless that is a timer.
        started_by: Option<RunOrigin>,
    }
}

impl Subject {
    /// Reads the WorkItems with the changes that the transaction has made. Omits those whose Events have been erased.
    pub(crate) async fn load(tx: &mut Transaction<'_>, ids: Vec<WorkItemId>) -> Result<Vec<Self>, SqlError> {
        let mut subjects: Vec<Self> = tx.connection.query_all(ids.into_iter().map(|id| query!(SUBJECTS, id))).await?;
        subjects.sort_unstable_by_key(|subject| subject.id);
        Ok(subjects)
    }

    pub(crate) fn into_notice(self, cause: Option<&str>) -> RunNotice {
        let Self { tenant, run_id, pack, flow, status, ancestry, .. } = self;
        let root_run_id = ancestry.and_then(|ancestry| ancestry.chains().first().copied()).unwrap_or(run_id);
        RunNotice {
            tenant,
            run_id,
            root_run_id,
            pack,
            flow,
            status,
            cause: cause.map(str::to_owned),
            runs_behind: None,
        }
    }

    /// Returns the notification that the end of this WorkItem deserves, if any.
    fn into_ending(self) -> Option<(MessageId, Notification)> {
        let timestamp = self.finished_at?;
        // If the database loses this commit, as in a failover, and the run ends in the same way again, it gets the same
        // ID. The receiver can then recognize the duplicate.
        let id = message_id(self.id.time(), &format!("{} {}", self.id, self.status));
        // This includes a child whose parent gets the error, because the host cannot see whether a guest looks at it.
        if self.status == RunStatus::Failed {
            let cause = self.failure_class.map(FailureClass::as_str);
            return Some((id, Notification::RunFailed { timestamp, data: self.into_notice(cause) }));
        }
        // Any other end is reported only if the run was started through the API, whose caller may be waiting for it.
        if self.started_by != Some(RunOrigin::Api) {
            return None;
        }
        Some((id, Notification::RunEnded { timestamp, data: self.into_notice(None) }))
    }
}

impl Messages<'_> {
    /// Makes all later writes of this host store their notifications for `destination`. With `None`, they store none.
    pub fn set_notification_destination(self, destination: Option<DestinationName>) {
        self.store.writer.notification_destination.send_replace(destination);
    }

    /// Returns the destination of this host's notifications, if it sends any.
    pub fn notification_destination(self) -> Option<DestinationName> {
        self.store.writer.notification_destination.borrow().clone()
    }
}

/// Stores the notifications that the transaction has collected. It must have applied all of its requests.
pub(crate) async fn store(tx: &mut Transaction<'_>, shards: &mut ShardSet) -> Result<(), SqlError> {
    let Some(destination) = tx.notifications.destination.clone() else { return Ok(()) };
    let ended = take(&mut tx.notifications.ended);
    let mut notifications = take(&mut tx.notifications.complete);
    if !ended.is_empty() {
        notifications.extend(Subject::load(tx, ended).await?.into_iter().filter_map(Subject::into_ending));
    }
    if notifications.is_empty() {
        return Ok(());
    }
    let notifiers = BTreeSet::from_iter(notifications.iter().map(|(_, notification)| notification.tenant().notifier()));
    let mut usage = UsageByTenant::load(&mut tx.connection, notifiers.iter()).await?;
    let mut messages = Vec::new();
    let mut dropped = BTreeMap::new();
    for (id, notification) in notifications {
        let tenant = notification.tenant();
        // A tenant in the configuration file is the operator's own, and may have all of the traffic. It therefore gets
        // the larger limit on undelivered notifications.
        let share = if tx.tenants.is_configured(tenant) { BACKLOG_MAX } else { NOTIFICATION_BACKLOG_MAX };
        let message = new_message(id, &notification, &destination);
        if usage.get(&message.tenant).backlog < share.cast_signed() {
            usage.add(&message.tenant, message.usage());
            messages.push(message);
        } else {
            counter!(DROPPED).increment(1);
            dropped.entry(tenant.clone()).or_insert((id, notification.timestamp()));
        }
    }
    messages.extend(report_drops(tx, dropped, &destination).await?);
    outbox::emit(tx, shards, messages).await
}

/// Returns the reports that these tenants still need. Each is given with the ID and time of a dropped notification.
///
/// When the application gets a report, it lists the tenant's runs and connections again. A drop can therefore only be
/// covered by a report that has had no attempt yet, and needs a new one otherwise.
async fn report_drops(
    tx: &mut Transaction<'_>,
    dropped: BTreeMap<TenantName, (MessageId, Timestamp)>,
    destination: &DestinationName,
) -> Result<Vec<EmittedMessage>, SqlError> {
    let mut reports = BTreeMap::new();
    for (tenant, (dropped_id, timestamp)) in dropped {
        let period = Timestamp::from_millis(tx.time(timestamp).now.as_millis() / DROP_PERIOD_MS * DROP_PERIOD_MS);
        let shared_id = message_id(period, &format!("dropped {tenant}"));
        let report = Notification::NotificationsDropped { timestamp, data: TenantNotice { tenant } };
        reports.insert(shared_id, (dropped_id, report));
    }
    if reports.is_empty() {
        return Ok(Vec::new());
    }
    let rows = tx.connection.query(reports.keys().map(|&id| query!(STATES, id))).await?;
    let states = BTreeMap::<MessageId, MessageState>::from_iter(rows.all(columns!(id, state))?);
    let mut messages = Vec::new();
    for (shared_id, (dropped_id, report)) in reports {
        let id = match states.get(&shared_id) {
            None => shared_id,
            Some(MessageState::Scheduled) => continue,
            // The period's report has already had an attempt or has ended, because the clock has been set back or an
            // operator has sent or cancelled it. The new report takes the ID of the dropped notification, which is
            // unused.
            Some(_) => dropped_id,
        };
        let mut emitted = new_message(id, &report, destination);
        emitted.message.due_at = emitted.now + DROP_REPORT_DELAY;
        emitted.message.due_after = Some(DROP_REPORT_DELAY);
        messages.push(emitted);
    }
    Ok(messages)
}

fn new_message(id: MessageId, notification: &Notification, destination: &DestinationName) -> EmittedMessage {
    let now = notification.timestamp();
    let body = serde_json::to_vec(notification).expect("a notification has only strings");
    let message = NewMessage::new(id, destination.clone(), "application/json", body.into(), now);
    EmittedMessage {
        event_id: None,
        work_item_id: None,
        key: None,
        tenant: notification.tenant().notifier(),
        accounts: AccountStamp::default(),
        queue_class: QueueClass::Default,
        message: NewMessage { headers: vec![type_header(notification.type_name())], ..message },
        admitted_in: None,
        now,
    }
}
