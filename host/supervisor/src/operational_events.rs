//! Operational events: messages that tell the operator about failed messages, stopped deliveries, lost
//! authorizations, dropped events, rewinds and storage quotas. The application learns about runs and connections from
//! notifications.
//!
//! Each problem is an *incident*, identified by its kind, tenant and subject. The store counts failures as they are
//! committed. Once per interval, every host adds the lasting conditions that it sees, such as an open circuit breaker,
//! and offers a report of all pending incidents, with one message per kind. The store accepts one report per interval.
//! Events are dropped when the store has no room or time for them, so each host counts those in memory and reports them
//! by itself.
//!
//! Invariants:
//! - Problems with delivering operational events cause no further ones.
//! - A body contains only the host's own IDs, configured names and counts, and never a provider's data (A13).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_admission::Apps;
use forebay_api::{CredentialState, Rewind, Rewinds};
use forebay_core::lanes::BlockReason;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{NewMessage, type_header};
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::operational_events::OperationalEventOptions;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_platform::job::Job;
use forebay_publisher::destinations::DestinationRegistry;
use forebay_store::{IncidentKey, IncidentKind, Occurrences, SendItem, SendRequest, Store, StoreError};
use forebay_tenants::{Credentials, Listing};
use forebay_timeline::Timeline;
use serde_json::{Value, json};

/// Maximum number of subjects listed in one message. The totals include the others.
const ITEMS_MAX: usize = 50;
/// Time after which a lasting condition is reported again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3_600);

type Incident<'a> = (&'a IncidentKey, &'a Occurrences);

/// The events that this host had dropped when it last reported any, by app.
struct ReportedDrops {
    totals: BTreeMap<CredentialName, usize>,
    /// The last time at which there were no others.
    at: Timestamp,
}

/// The task that sends operational events.
pub struct OperationalEvents {
    /// Where and how often to report.
    pub options: OperationalEventOptions,
    /// Holds the incidents, and receives the messages.
    pub store: Store,
    /// Reports open circuits.
    pub timeline: Timeline,
    /// Knows the connection that the destination needs, if any.
    pub destinations: DestinationRegistry,
    /// Reports the credentials that need reconnecting.
    pub credentials: Arc<Credentials>,
    /// Reports the events that this host has dropped.
    pub apps: Apps,
    /// Clock and source of randomness.
    pub env: Env,
}

struct Reporter {
    events: OperationalEvents,
    drops: ReportedDrops,
}

impl Job for Reporter {
    async fn round(&mut self) -> Duration {
        let Self { events, drops } = self;
        let destination = &events.options.destination;
        if !events.timeline.can_deliver_to(destination) {
            tracing::warn!(%destination, "`operational_events.destination` does not exist: create it to get events");
        } else if let Err(error) = events.report().await.and(events.report_drops(drops).await) {
            tracing::warn!(%error, "failed to store operational events; retrying");
        }
        events.options.interval
    }
}

impl OperationalEvents {
    /// Runs forever. It can be cancelled at any point, because what it has reported is in the store.
    pub async fn run(self) {
        let drops = ReportedDrops { totals: BTreeMap::new(), at: self.env.now() };
        Reporter { events: self, drops }.repeat().await;
    }

    async fn report(&self) -> Result<(), StoreError> {
        let conditions = [self.stopped_deliveries().await, self.lost_authorizations().await, self.quotas()].concat();
        self.store.incidents().raise(conditions, REPEAT_INTERVAL, self.env.now()).await?;
        let pending = self.store.incidents().pending().await?;
        if pending.incidents.is_empty() {
            return Ok(());
        }
        let rewinds = self.store.rewinds().list().await?;
        let now = self.env.now();
        // Reporting a problem of the lane that carries these reports would only add to it. The incidents are sorted by
        // kind, so each chunk below becomes one message.
        let mut incidents: Vec<_> = pending.incidents.iter().filter(|(key, _)| !self.is_own(key)).collect();
        let messages =
            incidents.chunk_by_mut(|a, b| a.0.kind == b.0.kind).map(|kind| self.message(kind, &rewinds, now)).collect();
        let items = vec![self.item(messages)];
        let request = SendRequest { tenant: self.options.tenant.clone(), items, now };
        self.store.incidents().report(pending, request, self.options.interval).await.map(drop)
    }

    /// Reports the events that this host has dropped beyond those that it has `reported`.
    async fn report_drops(&self, reported: &mut ReportedDrops) -> Result<(), StoreError> {
        let totals = self.apps.dropped();
        let now = self.env.now();
        let mut drops = BTreeMap::new();
        for (app, total) in &totals {
            let count = total - reported.totals.get(app).copied().unwrap_or_default();
            if count > 0 {
                let occurrences = Occurrences { count: count as i64, since: reported.at, example: None };
                drops.insert(IncidentKey::new(IncidentKind::DroppedEvent, "", app), occurrences);
            }
        }
        if !drops.is_empty() {
            let messages = vec![self.message(&mut Vec::from_iter(&drops), &Rewinds::default(), now)];
            let items = vec![self.item(messages)];
            if !self.store.incidents().announce(SendRequest { tenant: self.options.tenant.clone(), items, now }).await?
            {
                return Ok(());
            }
        }
        *reported = ReportedDrops { totals, at: now };
        Ok(())
    }

    /// Returns the destinations that this host has stopped delivering to, unless an operator asked for that.
    async fn stopped_deliveries(&self) -> Vec<IncidentKey> {
        let mut keys = Vec::new();
        for lane in self.timeline.inspect().await.into_iter().flat_map(|(_, lanes)| lanes) {
            // `Capability` means that this host does not know how to call the destination. That is not reported for one
            // that a tenant owns, because the tenant's first messages can arrive just before this host has loaded it.
            let is_unknown = lane.blocked_by == Some(BlockReason::Capability) && !lane.destination.is_owned();
            let endpoint = (lane.tenant, lane.destination);
            if lane.pending > 0 && is_unknown {
                keys.push(IncidentKey::of_lane(IncidentKind::BlockedDestination, &endpoint.0, &endpoint.1));
            } else if matches!(lane.circuit.as_str(), "open" | "half_open") {
                keys.push(IncidentKey::of_lane(IncidentKind::OpenCircuit, &endpoint.0, &endpoint.1));
            }
        }
        keys
    }

    async fn lost_authorizations(&self) -> Vec<IncidentKey> {
        let mut keys = Vec::new();
        for id in self.credentials.ids(None, &Listing::ALL) {
            // A credential that awaits its first authorization has neither an error nor an expired token.
            if let Ok(status) = self.credentials.status(&id)
                && status.state == CredentialState::NeedsAuthorization
                && (status.error.is_some() || status.expires_at.is_some())
            {
                let tenant = id.tenant.as_ref().map_or("", TenantName::as_str);
                keys.push(IncidentKey::new(IncidentKind::LostAuthorization, tenant, &id.name));
            }
            tokio::task::coop::consume_budget().await;
        }
        keys
    }

    /// Returns the tenants that are near or over their storage quota. The level is part of the key, so that a tenant
    /// that reaches the next one is reported at once.
    fn quotas(&self) -> Vec<IncidentKey> {
        let levels = self.store.tenants().directory().levels().into_iter();
        levels.map(|(tenant, level)| IncidentKey::new(IncidentKind::Quota, tenant, level)).collect()
    }

    /// Returns `true` if the incident concerns the lane that carries operational events.
    fn is_own(&self, key: &IncidentKey) -> bool {
        // The subject of these two kinds is not a destination, even if it happens to have the same name.
        !matches!(key.kind, IncidentKind::LostAuthorization | IncidentKind::Quota)
            && key.tenant == self.options.tenant.as_str()
            && key.subject == self.options.destination.as_str()
    }

    /// Binds `messages` to their connection. If the tenant has several, they fail instead of guessing.
    fn item(&self, mut messages: Vec<NewMessage>) -> SendItem {
        let OperationalEventOptions { tenant, destination, .. } = &self.options;
        let destinations = self.destinations.subscribe().borrow().clone();
        let mut accounts = AccountStamp::default();
        let tenants = self.destinations.tenants();
        let connection = destinations.get(destination).and_then(|own| tenants.bind(tenant, own, &mut accounts).ok());
        for message in &mut messages {
            message.connection = connection.unwrap_or_default();
        }
        SendItem { key: None, messages, accounts }
    }

    fn message(&self, incidents: &mut [Incident<'_>], rewinds: &Rewinds, now: Timestamp) -> NewMessage {
        let id = MessageId::new(now, self.env.id_entropy());
        let destination = self.options.destination.clone();
        let body = body(incidents, rewinds, now).to_string();
        let message = NewMessage::new(id, destination, "application/json", body.into(), now);
        NewMessage { headers: vec![type_header(incidents[0].0.kind.into())], ..message }
    }
}

/// Describes one incident. `field` names its subject.
fn item((key, occurrences): &Incident<'_>, field: &str) -> Value {
    json!({
        "tenant": (!key.tenant.is_empty()).then_some(&key.tenant),
        field: key.subject,
        "count": occurrences.count,
        "since": occurrences.since.to_string(),
        "example": occurrences.example,
    })
}

/// Describes one or more incidents of the same kind, largest first.
fn body(incidents: &mut [Incident<'_>], rewinds: &Rewinds, now: Timestamp) -> Value {
    incidents.sort_by_key(|(_, occurrences)| Reverse(occurrences.count));
    let IncidentKey { kind, tenant, subject } = incidents[0].0;
    let (title, field, command) = match kind {
        IncidentKind::DeadMessage => ("Failed messages", "destination", "message show --state failed"),
        IncidentKind::UncertainMessage => {
            ("Uncertain messages and requests", "destination", "message show --state uncertain")
        }
        IncidentKind::OpenCircuit => ("Open circuits", "destination", "lane show"),
        IncidentKind::BlockedDestination => ("Unknown destinations", "destination", "lane show"),
        IncidentKind::LostAuthorization => ("Credentials to reconnect", "credential", "credential show"),
        IncidentKind::Rewind => ("Times the database went back in time and lost commits", "store", "rewind"),
        IncidentKind::Quota => ("Tenants near or over their storage quota", "level", "tenant show"),
        IncidentKind::DroppedEvent => ("Dropped events of accounts that are not connected", "app", "event parked"),
    };
    let items: Vec<_> = incidents.iter().take(ITEMS_MAX).map(|incident| item(incident, field)).collect();
    let count: i64 = incidents.iter().map(|(_, occurrences)| occurrences.count).sum();
    let owner = if tenant.is_empty() { String::new() } else { format!(" in {tenant}") };
    let others = if incidents.len() > 1 { format!(", and {} more", incidents.len() - 1) } else { String::new() };
    let mut data = json!({"count": count, "items_omitted": incidents.len() - items.len(), "items": items});
    let mut text = format!("{title}: {count} ({field} {subject}{owner}{others}).");
    // A report of rewinds also names the period whose commits the latest `count` of them have lost.
    let reported = rewinds.items.iter().rev().take(if *kind == IncidentKind::Rewind { count as usize } else { 0 });
    if let Some((since, until)) = Rewind::span(reported) {
        data["lost"] = json!({"since": since, "until": until});
        text = format!("{text} Have everything from {since} to {until} resent.");
        data["held"] = json!(rewinds.restored);
        if rewinds.restored.is_some() {
            text.push_str(" The work from before it is held until you release it.");
        }
    }
    json!({
        "type": <&str>::from(kind),
        "timestamp": now.to_string(),
        "text": format!("{text} See `forebay {command}`."),
        "data": data,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storm_lists_the_largest_incidents_and_counts_all() {
        let since = Timestamp::default();
        let key = |count| IncidentKey::new(IncidentKind::DeadMessage, format!("t{count}"), "crm");
        let all: Vec<_> = (1..=100).map(|count| (key(count), Occurrences { count, since, example: None })).collect();
        let body = body(
            &mut all.iter().map(|(key, occurrences)| (key, occurrences)).collect::<Vec<_>>(),
            &Rewinds::default(),
            since,
        );
        assert!(
            body["text"].as_str().unwrap().starts_with("Failed messages: 5050 (destination crm in t100, and 99 more)")
        );
        assert_eq!(body["data"]["items"].as_array().unwrap().len(), ITEMS_MAX);
        assert_eq!(body["data"]["items_omitted"], 50);
    }
}
