//! The result of a health check.
//!
//! The component that can observe a condition evaluates and words it, as a [`Finding`]. Startup, `forebay config
//! --check`, `forebay doctor`, `/readyz` and the console only select findings and act on their [`Severity`].

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::names::TenantName;

/// Name of the findings that [`check_secret`] returns.
pub const SECRETS_CHECK: &str = "secrets";

/// Maximum number of tenants that a finding names.
const TENANTS_LISTED_MAX: usize = 10;

/// Severity of a finding: `ok`, `warning` (worth investigating), `failure` (some work cannot be done, or events can be
/// lost) or `critical` (the host cannot start, or is not ready).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Severity {
    /// The check passed.
    Ok,
    /// The host works, but an operator should investigate.
    Warning,
    /// The host starts and stays ready, but cannot do some of its work, or can lose events.
    Failure,
    /// The host refuses to start or, if it is running, is not ready.
    Critical,
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// Name of the check.
    pub name: String,
    /// How serious the result is.
    pub severity: Severity,
    /// What was observed.
    pub detail: String,
    /// What to do, or null if no action is needed or `detail` already says it.
    #[schema(required = true)]
    pub remedy: Option<String>,
}

impl Finding {
    /// Creates a finding without a remedy.
    pub fn new(name: &str, severity: Severity, detail: impl Display) -> Self {
        Self { name: name.to_owned(), severity, detail: detail.to_string(), remedy: None }
    }

    /// Creates a finding with [`Severity::Ok`].
    pub fn ok(name: &str, detail: impl Display) -> Self {
        Self::new(name, Severity::Ok, detail)
    }

    /// Creates a finding with [`Severity::Warning`].
    pub fn warning(name: &str, detail: impl Display) -> Self {
        Self::new(name, Severity::Warning, detail)
    }

    /// Creates a finding with [`Severity::Failure`].
    pub fn failure(name: &str, detail: impl Display) -> Self {
        Self::new(name, Severity::Failure, detail)
    }

    /// Creates a finding with [`Severity::Critical`].
    pub fn critical(name: &str, detail: impl Display) -> Self {
        Self::new(name, Severity::Critical, detail)
    }

    /// Sets the remedy.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Display) -> Self {
        Self { remedy: Some(remedy.to_string()), ..self }
    }

    /// Returns `true` unless the check passed.
    pub fn is_problem(&self) -> bool {
        self.severity > Severity::Ok
    }

    /// Returns `true` if the finding keeps the host from starting or from being ready.
    pub fn is_critical(&self) -> bool {
        self.severity == Severity::Critical
    }
}

impl Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(formatter, "{}: {remedy}", self.detail),
            None => formatter.write_str(&self.detail),
        }
    }
}

impl std::error::Error for Finding {}

/// Judges a secret that `consumer` needs, given the result of looking it up in each tenant.
///
/// A secret that no tenant has is a failure. If some have it, it may be meant for those alone, which is a warning.
pub fn check_secret<'t, E: Display>(
    consumer: impl Display,
    lookups: impl IntoIterator<Item = (&'t TenantName, Result<(), E>)>,
) -> Finding {
    let (found, missing): (Vec<_>, Vec<_>) = lookups.into_iter().partition(|(_, result)| result.is_ok());
    let Some((_, Err(reason))) = missing.first() else {
        return Finding::ok(SECRETS_CHECK, format_args!("{consumer} has its secret"));
    };
    let detail = format!("{consumer}: {reason}");
    if found.is_empty() {
        let remedy = "work that needs the secret is rejected or delayed until this is fixed";
        return Finding::failure(SECRETS_CHECK, detail).with_remedy(remedy);
    }
    let tenants = abbreviate(missing.iter().map(|(tenant, _)| tenant), TENANTS_LISTED_MAX);
    Finding::warning(SECRETS_CHECK, detail)
        .with_remedy(format_args!("ignore if these tenants do not need it: {tenants}"))
}

/// Joins the first `limit` items with commas, and says how many are left out.
pub fn abbreviate(items: impl ExactSizeIterator<Item = impl Display>, limit: usize) -> String {
    let omitted = items.len().saturating_sub(limit);
    let mut listed: Vec<String> = items.take(limit).map(|item| item.to_string()).collect();
    if omitted > 0 {
        listed.push(format!("and {omitted} more"));
    }
    listed.join(", ")
}
