//! Searches for messages, newest first, for the admin API.
//!
//! This adapts a [`MessageFilter`] to the search in `scan`. Each filter becomes a [`Source`], an index that lists the
//! messages which may match it, and the loaded rows are then checked against all filters. A message's ID has the time
//! of its Event and not its own, so messages are sorted by their creation time and their ordinal.

use forebay_api::MessageSummary;
use forebay_core::model::event::KeyKind;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageKind;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Engine, Query, Row, SqlError, Value, query, row_struct};

use super::filter::{AttemptFailure, MessageFilter};
use super::inspect::{PAGE_ROWS_MAX, Page, PageRequest};
use super::scan::{self, LOOKUP_ROWS_MAX, Listing, Range, Source, admits, sql};
use crate::StoreError;
use crate::handles::Queries;

/// The payload is read only for a search by key.
const ROWS: &str = "
    SELECT message.ordinal, {message_entry}, created_at, finished_at, {message_type} AS event_type, status,
        error IS NOT NULL AS has_error,
        CASE WHEN :needs_key = 1 THEN
            (SELECT idempotency_key FROM message_payload WHERE message_payload.ordinal = message.ordinal)
        END AS idempotency_key
    FROM {batch} {join} message {index:PRIMARY} ON message.ordinal = :ordinal";

const BY_KEY: &str = "
    SELECT message.created_at, message.ordinal
    FROM message_payload {indexed_by:message_payload_key} {join} message ON message.ordinal = message_payload.ordinal
    WHERE idempotency_key = :key LIMIT :limit";

/// A key that a flow has chosen is stored as `tenant:key`, which a space and the ID of a connection may follow. `!`
/// follows the space in ASCII.
const BY_KEY_OF_TENANT: &str = "
    SELECT message.created_at, message.ordinal
    FROM message_payload {indexed_by:message_payload_key} {join} message ON message.ordinal = message_payload.ordinal
    WHERE idempotency_key >= :start AND idempotency_key < :end LIMIT :limit";

/// Without a tenant, the lookup tries the name of each.
const BY_KEY_OF_ANY_TENANT: &str = "
    SELECT (SELECT message.created_at FROM message WHERE message.ordinal = payload.ordinal) AS created_at, payload.ordinal
    FROM tenant {join} message_payload AS payload {indexed_by:message_payload_key}
        ON idempotency_key >= concat(tenant.name, ':', :key) AND idempotency_key < concat(tenant.name, ':', :key, '!')
    LIMIT :limit";

/// A message without a type of its own has that of its Event, and is found through that.
///
/// `scan` trusts a lookup only if it returns fewer rows than its limit. An Event without messages therefore yields a
/// row too. Otherwise the inner limit could cut off Events while the result still looked complete.
const BY_TYPE_OF_EVENT: &str = "
    SELECT message.created_at, message.ordinal
    FROM (SELECT id FROM event {indexed_by:event_by_type} WHERE event_type = :name LIMIT :limit) AS typed
    LEFT JOIN message {index:message_by_event} ON message.event_id = typed.id LIMIT :limit";

row_struct! {
    /// A message's place in the order of time.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) struct Position {
        created_at: Timestamp,
        ordinal: i64,
    }
}

impl Position {
    pub(crate) fn first_at(created_at: Timestamp) -> Self {
        Self { created_at, ordinal: 0 }
    }

    /// A cursor has the form of an ID. Unlike one, it stays valid when its message is deleted.
    fn to_cursor(self) -> MessageId {
        let mut cursor = *MessageId::new(self.created_at, [0; 10]).as_bytes();
        cursor[8..].copy_from_slice(&self.ordinal.to_be_bytes());
        MessageId::from_bytes(cursor)
    }

    fn from_cursor(cursor: MessageId) -> Self {
        let ordinal = i64::from_be_bytes(std::array::from_fn(|index| cursor.as_bytes()[8 + index]));
        Self { created_at: cursor.time(), ordinal }
    }
}

/// Returns `true` if a list of messages can have returned `cursor`. Any other value would stand for an arbitrary position.
pub fn is_message_cursor(cursor: MessageId) -> bool {
    let position = Position::from_cursor(cursor);
    // Ordinals stay below 2^53, so that they are exact as JSON numbers.
    position.to_cursor() == cursor && (0..1 << f64::MANTISSA_DIGITS).contains(&position.ordinal)
}

row_struct! {
    struct MessageRow {
        position: Position,
        summary: MessageSummary,
        status: Option<u16>,
        has_error: bool,
        ordering_key: Option<String>,
        idempotency_key: Option<String>,
    }
}

impl Queries<'_> {
    /// Like [`Self::list_events`], for messages.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn list_messages(
        self,
        filter: &MessageFilter,
        page: PageRequest<MessageId>,
    ) -> Result<Page<MessageSummary, MessageId>, StoreError> {
        Ok(list(&mut self.store.read_connection().await?.connection(), filter, page).await?)
    }
}

pub(crate) async fn list(
    connection: &mut Connection<'_>,
    filter: &MessageFilter,
    page: PageRequest<MessageId>,
) -> Result<Page<MessageSummary, MessageId>, SqlError> {
    let end = filter.until.map(Position::first_at).into_iter().chain(page.after.map(Position::from_cursor)).min();
    let end = end.unwrap_or(Position::first_at(Timestamp::from_millis(i64::MAX)));
    let bounds = Position::first_at(filter.since.unwrap_or_default())..end;
    // No index orders all messages by time, but the ranges of all kinds together do.
    let everything = Vec::from(MessageKind::ALL.map(of_kind));
    let limit = page.limit.clamp(1, PAGE_ROWS_MAX) as usize;
    let Page { items, next } = scan::search(connection, filter, sources(filter), everything, bounds, limit).await?;
    Ok(Page { items, next: next.map(Position::to_cursor) })
}

fn range(table: &'static str, column: &'static str, value: impl Into<Value>) -> Range {
    Range { table, prefix: Some((column, value.into())), key: "created_at" }
}

fn of_kind(kind: MessageKind) -> Range {
    range("message {indexed_by:message_by_kind}", "kind_key", kind)
}

/// Returns the sources of all filters but the period.
fn sources(filter: &MessageFilter) -> Vec<Source> {
    // Every field is named, so that a new filter does not compile without an index.
    let MessageFilter {
        tenant,
        destination,
        event_id,
        event_type,
        key,
        key_kind: _,
        kind,
        state,
        failure,
        since: _,
        until: _,
    } = filter;
    // The indexed column has only the first digit of the status, or 0 if there was no response.
    let failure_key = failure.map(|failure| match failure {
        AttemptFailure::Status(first, _) => first / 100,
        AttemptFailure::NoResponse => 0,
    });
    let ranges = [
        tenant.as_ref().map(|tenant| range("message {indexed_by:message_by_tenant}", "tenant", tenant)),
        destination.as_ref().map(|name| range("message {indexed_by:message_by_destination}", "destination", name)),
        event_id.map(|id| range("message {indexed_by:message_by_event}", "event_id", id)),
        kind.map(of_kind),
        state.map(|state| range("message {indexed_by:message_by_state}", "state", state)),
        failure_key.map(|key| range("message {indexed_by:message_by_failure}", "failure_key", key)),
    ];
    let mut sources = Vec::from_iter(ranges.into_iter().flatten().map(Source::from));
    let limit = LOOKUP_ROWS_MAX;
    if let Some(name) = event_type.as_deref() {
        let ranges = vec![range("message {indexed_by:message_by_type}", "event_type", name)];
        sources.push(Source { ranges, lookups: vec![query!(BY_TYPE_OF_EVENT, name, limit)] });
    }
    if let Some(key) = key.as_deref() {
        let prefixed = match tenant {
            Some(tenant) => {
                query!(BY_KEY_OF_TENANT, start = format!("{tenant}:{key}"), end = format!("{tenant}:{key}!"), limit)
            }
            None => query!(BY_KEY_OF_ANY_TENANT, key, limit),
        };
        let ranges = vec![range("message {indexed_by:message_by_ordering}", "ordering_key", key)];
        sources.push(Source { ranges, lookups: vec![query!(BY_KEY, key, limit), prefixed] });
    }
    sources
}

impl Listing for MessageFilter {
    type Position = Position;
    type Item = MessageSummary;

    fn read(engine: Engine, range: &Range, Position { created_at, ordinal }: Position, limit: usize) -> Query {
        // The range includes the cursor's own millisecond, within which the ordinal decides.
        sql(["SELECT created_at, ordinal"])
            .then(range.below(engine, created_at.as_millis().saturating_add(1)))
            .then(query!("AND (created_at < :created_at OR ordinal < :ordinal)", created_at, ordinal))
            .then(range.newest_first(engine))
            .then(query!(", ordinal DESC LIMIT :limit", limit))
    }

    fn position(row: &Row) -> Result<Option<Position>, SqlError> {
        let Some(created_at) = row.get("created_at")? else { return Ok(None) };
        Ok(Some(Position { created_at, ordinal: row.get("ordinal")? }))
    }

    async fn load(
        &self,
        connection: &mut Connection<'_>,
        mut positions: Vec<Position>,
    ) -> Result<Vec<(Position, MessageSummary)>, SqlError> {
        positions.dedup();
        let needs_key = self.key.is_some();
        let lookups = positions.into_iter().map(|Position { ordinal, .. }| query!(ROWS, ordinal, needs_key));
        let rows: Vec<MessageRow> = connection.query_all(lookups).await?;
        Ok(rows.into_iter().filter(|row| row.matches(self)).map(|row| (row.position, row.summary)).collect())
    }
}

impl MessageRow {
    fn matches(&self, filter: &MessageFilter) -> bool {
        let message = &self.summary;
        admits(&filter.tenant, Some(&message.tenant))
            && admits(&filter.destination, Some(&message.destination))
            && admits(&filter.event_id, message.event_id.as_ref())
            && admits(&filter.event_type, message.event_type.as_ref())
            && admits(&filter.kind, Some(&message.kind))
            && admits(&filter.state, Some(&message.state))
            && filter.key.as_deref().is_none_or(|key| self.has_key(key, filter.key_kind))
            && filter.failure.is_none_or(|failure| self.has_failed(failure))
    }

    fn has_key(&self, key: &str, wanted: Option<KeyKind>) -> bool {
        let is_ordering_key = self.ordering_key.as_deref() == Some(key);
        let prefixed = format!("{}:{key}", self.summary.tenant);
        let is_idempotency_key = self
            .idempotency_key
            .as_deref()
            .is_some_and(|stored| stored == key || stored.split(' ').next() == Some(&prefixed));
        match wanted {
            None => is_ordering_key || is_idempotency_key,
            Some(KeyKind::Ordering) => is_ordering_key,
            Some(KeyKind::Idempotency) => is_idempotency_key,
            Some(KeyKind::Source | KeyKind::Dedup) => false,
        }
    }

    fn has_failed(&self, failure: AttemptFailure) -> bool {
        match failure {
            AttemptFailure::Status(first, last) => self.status.is_some_and(|status| (first..=last).contains(&status)),
            AttemptFailure::NoResponse => self.status.is_none() && self.has_error,
        }
    }
}
