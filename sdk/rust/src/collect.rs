//! `collect` and `when_running`: the options with which a flow is started, and the batch that it then receives.

use std::time::Duration;

use serde::Serialize;

use crate::time::millis;
use crate::{Event, Timestamp};

/// Gives one run all the events that gather for a source key. It reads them with
/// [`Context::events`](crate::Context::events).
///
/// ```
/// # use std::time::Duration;
/// # use forebay_sdk::{Collect, Context, Failure, WhenRunning};
/// # async fn flow(ctx: &Context) -> Result<(), Failure> {
/// let collect = Collect::max_wait(Duration::from_secs(30)).quiet(Duration::from_secs(2));
/// ctx.start("summarize", &"Hello").source_key("thread-7").collect(collect).when_running(WhenRunning::Replace).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Collect {
    quiet_ms: Option<u64>,
    max_wait_ms: u64,
    max_events: Option<u32>,
}

impl Collect {
    /// Starts the run at the latest this long after its first event. At most seven days.
    pub fn max_wait(duration: Duration) -> Self {
        Self { quiet_ms: None, max_wait_ms: millis(duration), max_events: None }
    }

    /// Starts it sooner, once no event has arrived for this long.
    pub fn quiet(self, duration: Duration) -> Self {
        Self { quiet_ms: Some(millis(duration)), ..self }
    }

    /// Starts it as soon as it has this many events, and gives it no more. Defaults to 100, and is at most 1,000.
    pub fn max_events(self, events: u32) -> Self {
        Self { max_events: Some(events), ..self }
    }
}

/// What a new run does while its source key has an unfinished run of the same flow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WhenRunning {
    /// It starts after that one.
    #[default]
    Wait,
    /// It is skipped.
    Skip,
    /// It cancels that run, and starts once that has compensated.
    Replace,
}

/// Both settings, with the keys that the host reads.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct SourceRules {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) collect: Option<Collect>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) when_running: Option<WhenRunning>,
}

impl SourceRules {
    /// Returns the `flow` of a child that has these rules.
    pub(crate) fn attach_to(self, flow: String) -> String {
        if self.collect.is_none() && self.when_running.is_none() {
            return flow;
        }
        format!("{flow} {}", serde_json::to_string(&self).expect("the rules are JSON"))
    }
}

/// Takes the earlier events of a batch out of the headers of the newest, and returns them all. The WIT has the format.
pub(crate) fn into_batch(mut newest: Event) -> Vec<Event> {
    let Some(start) = newest.headers.iter().position(|header| header.name == ":id") else { return vec![newest] };
    let fields = newest.headers.split_off(start);
    let blank = Event { headers: Vec::new(), body: Vec::new(), ..newest.clone() };
    let mut events = Vec::new();
    let mut event = blank.clone();
    for field in fields {
        let text = || String::from_utf8_lossy(&field.value).into_owned();
        match field.name.as_str() {
            ":id" => event.id = text(),
            ":received-at" => event.received_at = Timestamp::from_millis(text().parse().unwrap_or_default()),
            ":dedup-key" => event.dedup_key = text(),
            ":content-type" => event.content_type = text(),
            ":body" => events.push(Event { body: field.value, ..std::mem::replace(&mut event, blank.clone()) }),
            _ => event.headers.push(field),
        }
    }
    events.push(newest);
    events
}
