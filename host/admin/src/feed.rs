//! Sends a run's feed to one reader, as server-sent events. `handlers::run_feeds` decides who may have it.
//!
//! The body of the response is pulled by the connection, so the next page is read only once the previous one is on its
//! way. A reader that stops reading thus holds one page, until the listener's write timeout closes its connection.
//!
//! Invariants:
//! - The run is read before the rest of the feed, and sent after it, so nothing follows the news of its end.
//! - An open feed occupies only its connection. Its reads share a few slots, fairly among tenants.
//! - Access is checked again before each page.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use forebay_api::{self as api, RunStatus, WaitReason};
use forebay_core::model::hash::fnv1a;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::FeedName;
use forebay_platform::env;
use forebay_platform::quota::Permit;
use forebay_store::{
    FeedChanges, FeedItem, FeedOwner, FollowError, READERS_PER_RUN_MAX, RunFeedCursor, RunFeedPage, RunFeedReader,
};
use forebay_tenants::callback_mask;
use futures_util::future::BoxFuture;
use futures_util::stream;
use http::{HeaderMap, StatusCode, header};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use crate::access::{denied, reauthenticate};
use crate::deps::{AdminDeps, Stage};
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::feed_limits::Feeds;
use crate::scope::Caller;

pub(crate) const EVENT_STREAM: &str = "text/event-stream";
/// The cursor of the last event of a feed.
const END_CURSOR: &str = "end";

/// Longest silence, after which a comment keeps proxies from closing the connection.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// A request can be postponed or held without a change of its run's row, so the run is read again after this silence.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) fn token_expired() -> ApiError {
    ApiError::new(codes::TOKEN_EXPIRED, "the token has expired: get a new one, and go on from the last cursor")
}

/// Returns a run as a caller may see it.
pub(crate) type ShowRun = fn(AdminDeps, Caller, WorkItemId) -> BoxFuture<'static, Result<api::Run, ApiError>>;

/// An authorized request for a feed.
pub(crate) struct FeedRequest {
    pub(crate) deps: AdminDeps,
    pub(crate) owner: FeedOwner,
    pub(crate) caller: Caller,
    /// The header with the caller's API token, if it has used one.
    pub(crate) credentials: HeaderMap,
    /// If not, it gets only the changes of the run.
    pub(crate) sees_payloads: bool,
    pub(crate) stream: Option<FeedName>,
    pub(crate) show_run: ShowRun,
    pub(crate) _permit: Permit,
}

impl FeedRequest {
    /// Responds with the events that follow `cursor`.
    pub(crate) async fn respond(self, cursor: Option<&str>) -> Result<Response, ApiError> {
        let feeds = Arc::clone(&self.deps.services()?.feeds);
        let slot = feeds.read_slot(Some(&self.owner.tenant)).await;
        if cursor == Some(END_CURSOR) {
            if !ends_feed(&self.read_run().await?) {
                return Err(refusal(FollowError::StaleCursor));
            }
            // This tells an `EventSource` not to connect again.
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        let cursor = cursor.map(|id| self.parse_event_id(id)).transpose()?;
        let reader =
            self.deps.store.run_feeds().follow(self.owner.run, cursor.unwrap_or_default(), self.stream.clone());
        let reader = reader.await.map_err(refusal)?;
        let run = self.read_run().await?;
        if ends_feed(&run) {
            self.check_stream().await?;
        }
        drop(slot);
        let feed = Box::new(Feed {
            request: self,
            feeds,
            reader,
            unread: FeedChanges { run: false, stored: true },
            unsent_run: Some(run),
            sent_run: None,
            ping_at: env::deadline(PING_INTERVAL),
            refresh_at: env::deadline(REFRESH_INTERVAL),
            has_ended: false,
        });
        let pages = stream::unfold(feed, |mut feed| async { Some((Ok::<_, Infallible>(feed.next().await?), feed)) });
        // The second header keeps nginx from buffering the response.
        let headers = [(header::CONTENT_TYPE.as_str(), EVENT_STREAM), ("x-accel-buffering", "no")];
        Ok((headers, Body::from_stream(pages)).into_response())
    }

    /// Returns `cursor` after a checksum of it and the run's ID.
    ///
    /// The store cannot tell every altered cursor from a genuine one, whose text may still be in another host's memory.
    /// And two runs can have the same cursors, because those derive from the time. A forged checksum gains nothing, as
    /// the reader may have the whole feed.
    fn event_id(&self, cursor: &RunFeedCursor) -> String {
        let cursor = cursor.to_string();
        let checksum = fnv1a(self.owner.run.as_bytes().iter().copied().chain(cursor.bytes())) as u32;
        format!("{checksum:08x}.{cursor}")
    }

    fn parse_event_id(&self, id: &str) -> Result<RunFeedCursor, ApiError> {
        let (_, cursor) = id.split_once('.').unwrap_or_default();
        let cursor = cursor.parse::<RunFeedCursor>().map_err(|error| ApiError::Unprocessable(error.to_string()))?;
        if id == self.event_id(&cursor) { Ok(cursor) } else { Err(refusal(FollowError::StaleCursor)) }
    }

    async fn read_run(&self) -> Result<api::Run, ApiError> {
        let run = (self.show_run)(self.deps.clone(), self.caller.clone(), self.owner.run).await?;
        if run.status.is_terminal() {
            self.deps.store.runs().wait_durable().await?;
        }
        Ok(run)
    }

    /// Fails if the run, which has ended, lacks the stream that the caller has named.
    async fn check_stream(&self) -> Result<(), ApiError> {
        let Some(name) = &self.stream else { return Ok(()) };
        if !self.sees_payloads || self.deps.store.run_feeds().has_stream(self.owner.run, name).await? {
            return Ok(());
        }
        let message = format!("the run has ended without a stream `{name}`, or retention has deleted its journal");
        Err(ApiError::new(codes::UNKNOWN_STREAM, message))
    }

    fn check_access(&self) -> Result<(), ApiError> {
        if self.caller.expires_at.is_some_and(|at| at <= self.deps.env.now()) {
            return Err(token_expired());
        }
        self.deps.services()?;
        if self.credentials.is_empty() {
            return self.deps.check_enabled(&self.owner.tenant);
        }
        reauthenticate(&self.deps, &self.caller, &self.credentials)
    }
}

/// Returns `true` if nothing can follow this state of a run. An operator may replay one that has failed.
fn ends_feed(run: &api::Run) -> bool {
    run.status.is_terminal() && run.status != RunStatus::Failed
}

fn refusal(error: FollowError) -> ApiError {
    match error {
        FollowError::Crowded => denied(ApiError::new(
            codes::BUSY,
            format!("the run already has {READERS_PER_RUN_MAX} readers on this host"),
        )),
        FollowError::StaleCursor => ApiError::new(
            codes::CURSOR_EXPIRED,
            "the cursor has been altered, is of another run, or its events have been deleted: start again without one",
        ),
        FollowError::Store(error) => error.into(),
    }
}

/// An open feed.
struct Feed {
    request: FeedRequest,
    feeds: Arc<Feeds>,
    reader: RunFeedReader,
    unread: FeedChanges,
    unsent_run: Option<api::Run>,
    sent_run: Option<api::Run>,
    ping_at: Instant,
    refresh_at: Instant,
    has_ended: bool,
}

impl Feed {
    /// Waits for the next events. Returns `None` to close the response.
    async fn next(&mut self) -> Option<Bytes> {
        let mut events = Vec::new();
        while events.is_empty() && !self.has_ended {
            match self.advance(&mut events).await {
                Ok(()) => {}
                // The reader connects again with its cursor, perhaps to another host.
                Err(error) if error.code().status_code().is_server_error() => self.has_ended = true,
                Err(error) => {
                    write_event(&mut events, "error", None, &api::ErrorBody { error: error.detail() });
                    self.has_ended = true;
                }
            }
        }
        self.ping_at = env::deadline(PING_INTERVAL);
        self.refresh_at = env::deadline(REFRESH_INTERVAL);
        if !self.request.caller.is_operator()
            && let Some(masked) = callback_mask::mask(&events)
        {
            events = masked;
        }
        (!events.is_empty()).then(|| events.into())
    }

    /// Adds the next page to `events`, or waits until there may be one.
    async fn advance(&mut self, events: &mut Vec<u8>) -> Result<(), ApiError> {
        self.request.check_access()?;
        let changes = self.reader.take_changes();
        self.unread.run |= changes.run;
        self.unread.stored |= changes.stored;
        // Text in memory does not wait for a slot.
        let mut page = self.reader.read_memory();
        let is_store_due = self.unread.run || self.unread.stored || page.has_more;
        if page.items.is_empty() && is_store_due {
            // Boxed, so that an idle feed does not carry its state.
            page = Box::pin(self.read_store()).await?;
        }
        self.unread.stored |= page.has_more;
        for (item, cursor) in &page.items {
            let id = Some(self.request.event_id(cursor));
            match item {
                FeedItem::Emit(data) => write_event(events, "emit", id, data),
                FeedItem::Chunk(data) => write_event(events, "chunk", id, data),
                FeedItem::Reset(data) => write_event(events, "reset", id, data),
                FeedItem::End(data) => write_event(events, "end", id, data),
            }
        }
        if self.unread.stored {
            return Ok(());
        }
        if let Some(run) = self.unsent_run.take() {
            Box::pin(self.send_run(run, events)).await?;
        }
        if events.is_empty() && !self.unread.run {
            self.wait(events).await;
        }
        Ok(())
    }

    async fn read_store(&mut self) -> Result<RunFeedPage, ApiError> {
        let _slot = self.feeds.read_slot(Some(&self.request.owner.tenant)).await;
        if std::mem::take(&mut self.unread).run {
            self.unsent_run = Some(self.request.read_run().await?);
        }
        Ok(if self.request.sees_payloads { self.reader.read().await? } else { RunFeedPage::default() })
    }

    async fn send_run(&mut self, run: api::Run, events: &mut Vec<u8>) -> Result<(), ApiError> {
        if self.sent_run.as_ref() == Some(&run) {
            return Ok(());
        }
        self.has_ended = ends_feed(&run);
        if self.has_ended {
            self.request.check_stream().await?;
        }
        let id = if self.has_ended { END_CURSOR.to_owned() } else { self.request.event_id(self.reader.cursor()) };
        write_event(events, "run", Some(id), &run);
        self.sent_run = Some(run);
        Ok(())
    }

    async fn wait(&mut self, events: &mut Vec<u8>) {
        let FeedRequest { deps, caller, .. } = &self.request;
        let reason = self.sent_run.as_ref().and_then(|run| run.waiting.as_ref()).map(|waiting| waiting.reason);
        let may_change_unseen =
            !matches!(reason, None | Some(WaitReason::Sleep | WaitReason::Signal | WaitReason::Child));
        let expires_at = caller.expires_at.map(|at| env::deadline(at.since(deps.env.now()).min(PING_INTERVAL)));
        let deadline =
            expires_at.into_iter().chain(may_change_unseen.then_some(self.refresh_at)).fold(self.ping_at, Ord::min);
        let mut stage = deps.stage.clone();
        tokio::select! {
            _ = timeout_at(deadline, self.reader.changed()) => {}
            _ = stage.wait_for(|stage| matches!(stage, Stage::Stopping)) => {}
        }
        if may_change_unseen && env::has_passed(self.refresh_at) {
            self.refresh_at = env::deadline(REFRESH_INTERVAL);
            self.unread.run = true;
        }
        if env::has_passed(self.ping_at) {
            events.extend_from_slice(b": ping\n\n");
        }
    }
}

fn write_event(events: &mut Vec<u8>, name: &str, id: Option<String>, data: &impl Serialize) {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    events.extend_from_slice(format!("event: {name}\n{id}data: ").as_bytes());
    let json = serde_json::to_vec(data).expect("events are serializable");
    // A value is sent as its flow wrote it. JSON can have line breaks only between its tokens.
    events.extend(json.into_iter().filter(|byte| !matches!(byte, b'\n' | b'\r')));
    events.extend_from_slice(b"\n\n");
}
