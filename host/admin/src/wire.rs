//! JSON request and response types, shared by the admin server and the CLI.
//!
//! Timestamps are RFC 3339 in UTC with millisecond precision. IDs, states and names are strings. Binary data is UTF-8
//! text or base64. List responses put their results in `items`. Doc comments on these types become the descriptions in
//! `docs/reference/openapi.json`.

mod access;
mod batch;
mod body;
mod compat;
mod credentials;
mod destinations;
mod events;
pub mod fixture;
mod flows;
mod history;
mod lanes;
mod messages;
mod packs;
mod preview;
mod queue;
mod rejections;
mod retention;
mod routes;
mod send;
mod shards;
mod stats;
pub(super) mod syntax;
mod tenants;
mod verification;
mod work_items;

pub use access::*;
pub use batch::*;
pub use body::{BODY_DISPLAY_BYTES_MAX, Body, Encoding, HeaderValue};
pub use compat::*;
pub use credentials::*;
pub use destinations::*;
pub use events::*;
pub use flows::*;
use forebay_core::health::Finding;
use forebay_core::model::message::MessageState;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_store::Page;
pub use history::*;
pub use lanes::*;
pub use messages::*;
pub use packs::*;
pub use preview::{Cost, Difference, Message, Outcome, Preview, PreviewRequest, RequestedStep};
pub use queue::*;
pub use rejections::*;
pub use retention::*;
pub use routes::*;
pub use send::*;
use serde::{Deserialize, Serialize};
pub use shards::*;
pub use stats::*;
pub use tenants::*;
use utoipa::ToSchema;
use utoipa::openapi::schema::{Object, ObjectBuilder, Type};
pub use verification::*;
pub use work_items::*;

/// Response to `GET /healthz`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// Always true, since an unhealthy process does not respond.
    pub healthy: bool,
}

/// Response to `GET /readyz`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Readiness {
    /// Whether the host is accepting and processing webhooks.
    pub ready: bool,
    /// The problems of the host, the most severe first. It is ready unless one is critical.
    pub findings: Vec<Finding>,
}

/// Body of an error response.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// Error details.
    pub error: ErrorDetail,
}

/// Details of an API error.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ErrorDetail {
    /// Machine-readable error code.
    pub code: String,
    /// Human-readable description.
    pub message: String,
    /// Current state of the resource, if the request conflicts with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
}

/// One page of results, newest first.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct List<T> {
    /// Results on this page.
    pub items: Vec<T>,
    /// Cursor to pass as `after` for the next page, or null on the last page.
    #[schema(required = true)]
    pub next: Option<String>,
}

/// Returns the wire names of an enum's variants.
pub(crate) fn variant_names<T: Copy>(variants: &[T], as_str: fn(T) -> &'static str) -> Vec<&'static str> {
    variants.iter().map(|value| as_str(*value)).collect()
}

fn work_state() -> Object {
    one_of(variant_names(&WorkState::ALL, WorkState::as_str))
}

fn message_state() -> Object {
    one_of(variant_names(&MessageState::ALL, MessageState::as_str))
}

/// Returns the schema of a string enum.
fn one_of(names: Vec<&'static str>) -> Object {
    ObjectBuilder::new().schema_type(Type::String).enum_values(Some(names)).build()
}

/// Formats a timestamp as RFC 3339 in UTC with millisecond precision, clamping it to the representable range.
pub fn rfc3339(time: Timestamp) -> String {
    let millis = time.as_millis().clamp(jiff::Timestamp::MIN.as_millisecond(), jiff::Timestamp::MAX.as_millisecond());
    let time = jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::MAX);
    format!("{time:.3}")
}

impl<Row, Id: std::fmt::Display, T: From<Row>> From<Page<Row, Id>> for List<T> {
    fn from(page: Page<Row, Id>) -> Self {
        let items = page.items.into_iter().map(T::from).collect();
        Self { items, next: page.next.map(|id| id.to_string()) }
    }
}

/// Replaces numbers like `5.0`, which are integers in JSON Schema but not in serde. Returns whether there were any.
pub fn convert_whole_floats(value: &mut serde_json::Value) -> bool {
    use serde_json::Value;
    match value {
        Value::Object(fields) => fields.values_mut().map(convert_whole_floats).filter(|found| *found).count() > 0,
        Value::Number(number) if number.is_f64() => {
            let is_whole = |float: &f64| float.fract() == 0.0 && (0.0..u64::MAX as f64).contains(float);
            let Some(float) = number.as_f64().filter(is_whole) else { return false };
            *number = (float as u64).into();
            true
        }
        _ => false,
    }
}
