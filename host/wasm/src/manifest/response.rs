//! Validates a route's `response` key, which says how the host answers a webhook that it has stored.
//!
//! The answer is the host's own `202` receipt, a constant, or the response that the event's flow gives before a
//! deadline.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::model::pack::AckResponse;
use forebay_core::model::step::StepResponse;
use schemars::JsonSchema;
use serde::Deserialize;

use super::values::{Invalid, default, invalid};
use crate::response::check_response;

const DEADLINE_MS_DEFAULT: u32 = 5_000;

// The schema has validated the value by the time it is deserialized, so `untagged` loses no error.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged, deny_unknown_fields)]
pub(super) enum RawResponse {
    Name(ResponseName),
    Constant(RawConstant),
    Flow {
        /// Answers with the flow's response. The string `flow` does so with the defaults.
        flow: RawFlowResponse,
    },
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ResponseName {
    Receipt,
    Flow,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawConstant {
    /// HTTP status code. Only a fallback may have one above 299.
    #[schemars(range(min = 200, max = 599), example = 200)]
    status: u16,
    /// Response headers, such as `content-type`.
    #[serde(default)]
    #[schemars(extend("maxProperties" = 64))]
    headers: BTreeMap<String, String>,
    /// Response body.
    #[serde(default)]
    body: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawFlowResponse {
    /// How long the caller waits for the flow's response. Keep it below the provider's own timeout.
    #[serde(default = "default::<DEADLINE_MS_DEFAULT>")]
    #[schemars(range(min = 1, max = 60_000))]
    deadline_ms: u32,
    /// Sent at the deadline, or if the run ends without a response. Defaults to the preset's response, or an empty `202`.
    fallback: Option<RawConstant>,
}

impl RawResponse {
    pub(super) fn check(self) -> Result<AckResponse, Invalid> {
        match self {
            Self::Name(ResponseName::Receipt) => Ok(AckResponse::Receipt),
            Self::Name(ResponseName::Flow) => {
                RawFlowResponse { deadline_ms: DEADLINE_MS_DEFAULT, fallback: None }.check()
            }
            // The host has stored the event by the time it answers, so a constant must report success.
            Self::Constant(RawConstant { status: 300.., .. }) => {
                invalid("response.status", "must be from 200 to 299, or the provider would send the event again")
            }
            Self::Constant(constant) => constant.check("response").map(AckResponse::Constant),
            Self::Flow { flow } => flow.check(),
        }
    }
}

impl RawConstant {
    fn check(self, key: &'static str) -> Result<StepResponse, Invalid> {
        let headers = self.headers.into_iter().map(|(name, value)| (name, value.into_bytes())).collect();
        check_response(self.status, headers, self.body.into_bytes())
            .or_else(|problem| invalid(key, problem.to_string()))
    }
}

impl RawFlowResponse {
    fn check(self) -> Result<AckResponse, Invalid> {
        let fallback = match self.fallback {
            Some(fallback) => fallback.check("response.flow.fallback")?,
            None => StepResponse { status: 202, ..StepResponse::ok("") },
        };
        Ok(AckResponse::Flow { deadline: Duration::from_millis(self.deadline_ms.into()), fallback })
    }
}
