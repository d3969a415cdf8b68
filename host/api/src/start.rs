//! Request and response types for starting flows and sending signals.
//!
//! An application starts a run of a pack's flow with `POST /api/v1/runs`. With `POST /api/v1/signals`, it ends the wait
//! of a run that expects a *signal* with the same name and key.

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, SignalName};
use forebay_core::model::source_rules::{Collect, WhenRunning};
use macro_rules_attribute::apply;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::Run;
use crate::request::{object, whole_number};

/// Maximum value of the parameter `wait_ms`.
pub const WAIT_MS_MAX: u32 = 60_000;

/// Request body of `POST /api/v1/runs`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StartRun {
    /// Pack name. Its active generation executes the run.
    pub pack: PackName,
    /// One of the `api.flows` in the pack's manifest. An operator of all tenants can start any of its `flows`.
    pub flow: RouteName,
    /// The name or ID of the connection that the run belongs to. For a flow, that may also be a disconnected or replaced
    /// one. By default, a flow's run is the tenant's, and a schedule with an `app` runs for the only connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// Any JSON value, which the flow receives byte for byte as the body of its event. Defaults to null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<serde_json::Value>)]
    pub input: Option<Box<RawValue>>,
    /// Runs of the pack with the same key execute one at a time, in order, and share their state. 1 to 512 bytes.
    /// Except for an operator of all tenants, the flow must be in the manifest's `api.with_source_key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_key: Option<String>,
    /// With `source_key`: gives one run the inputs of all starts that gather for the flow and key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "collect")]
    pub collect: Option<Collect>,
    /// With `source_key`: what happens while the key has an unfinished run of the flow. Defaults to `wait`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_running: Option<WhenRunning>,
    /// Makes retries safe: for each tenant, connection, pack and flow, only the first use of a key starts a run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^[!-~]{1,255}$")]
    pub idempotency_key: Option<String>,
}

/// Reads a [`Collect`] from an object of whole numbers.
fn collect<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Collect>, D::Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Fields {
        #[serde(default, deserialize_with = "whole_number")]
        quiet_ms: Option<u64>,
        #[serde(deserialize_with = "whole_number")]
        max_wait_ms: u64,
        #[serde(default, deserialize_with = "whole_number")]
        max_events: Option<u32>,
    }
    let fields: Option<Fields> = object(deserializer)?;
    Ok(fields.map(|Fields { quiet_ms, max_wait_ms, max_events }| Collect { quiet_ms, max_wait_ms, max_events }))
}

/// Response to `POST /api/v1/runs`.
#[derive(Debug, Serialize, ToSchema)]
pub struct StartedRun {
    /// The run.
    #[serde(flatten)]
    pub run: Run,
    /// Whether the idempotency key was already known. If so, no run was started.
    pub duplicate: bool,
}

// The derived implementation cannot read a flattened `RawJson`.
impl<'de> Deserialize<'de> for StartedRun {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Rest {
            duplicate: bool,
        }
        let (run, Rest { duplicate }) = crate::json::flattened(deserializer)?;
        Ok(Self { run, duplicate })
    }
}

/// Request body of `POST /api/v1/signals`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SendSignal {
    /// The pack whose runs can receive the signal.
    pub pack: PackName,
    /// What the signal means, such as `decision`. Except for an operator of all tenants, it must be one of the `api.signals`
    /// in the pack's manifest. The name `callback` is reserved.
    pub name: SignalName,
    /// What it is about, such as the ID of an expense. At most 512 bytes, and empty by default.
    #[serde(default)]
    pub key: String,
    /// The name or ID of the connection that it comes from. It then reaches no run of another account at that app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// The only run that may receive it. Unless that is waiting for it, the request fails with `conflict`, and no run
    /// ever receives it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<WorkItemId>,
    /// The number of the only wait that it may end. `run` is then the ID of that wait's execution.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "whole_number")]
    pub step: Option<u32>,
    /// Any JSON value, up to the pack's `limits.response_kib`. Defaults to null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<serde_json::Value>)]
    pub body: Option<Box<RawValue>>,
    /// Makes retries safe: for each tenant, connection, pack, name and `run`, only a key's first use sends a signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^[!-~]{1,255}$")]
    pub idempotency_key: Option<String>,
}

/// Response to `POST /api/v1/signals`.
#[apply(response!)]
pub struct SentSignal {
    /// ID of the signal's event, which shows whether a run has consumed it.
    pub event_id: EventId,
    /// Whether the idempotency key was already known. If so, this is the original signal.
    pub duplicate: bool,
}
