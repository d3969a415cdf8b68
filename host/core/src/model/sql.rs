//! The settings of SQL destinations, and the statements that packs define and their flows call by name (DST-1).
//!
//! A SQL destination is one of the operator's own databases. If the connection breaks during a commit, the host may
//! retry a write that has been applied. The write's transaction can therefore also insert a *receipt*: a row with its
//! idempotency key and result. A repeated attempt finds the receipt, and does not apply the write again.

use std::collections::BTreeMap;
use std::time::Duration;

use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};

use super::names::PackName;
use crate::named_enum;

/// The settings of a SQL destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlTarget {
    /// A `postgres` or `mysql` URL without a password.
    pub url: String,
    /// The packs whose statements run without an admin's approval.
    pub trusted_packs: Vec<PackName>,
    /// For how long the database keeps the receipts that make writes apply once. With `None`, they are at-least-once.
    pub receipts: Option<Duration>,
    /// Maximum number of connections from each host.
    pub connections: u16,
}

/// A statement that flows can call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StatementSpec {
    /// One statement, with parameters such as `:id`. The host binds `:tenant` to the name of the run's tenant.
    #[schemars(length(min = 1, max = 16_384), example = &"DELETE FROM issue WHERE tenant = :tenant AND id = :id")]
    pub sql: String,
    // A receipt covers the attempts of one call. A business key, such as a payment's ID, covers all calls of all runs.
    // It is *spent* once a row of arguments with that key has been applied.
    /// The parameters whose values, in this order, form a business key. A row with a spent key is never applied again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key: Vec<String>,
    /// What the business key identifies. Statements with the same scope share their keys, so it must never change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = &"stripe-payment")]
    pub key_scope: Option<String>,
    /// Whether a call is rolled back and fails if one of its rows changes nothing. Its keys are then not spent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_change: bool,
    /// For the MySQL family: the type of each parameter, and of the result columns that are `json` or `boolean`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, ValueType>,
}

/// The type of a statement's parameter, which determines its form in JSON.
#[apply(named_enum!)]
#[derive(schemars::JsonSchema)]
pub enum ValueType {
    /// A string.
    Text,
    /// A string with a UUID, which is sent in lower case and with hyphens.
    Uuid,
    /// A whole number, or a string of its digits.
    Integer,
    /// A number, or a string of its digits.
    Decimal,
    /// A number.
    Float,
    /// `true` or `false`.
    Boolean,
    /// An RFC 3339 string with an offset, and at most microseconds.
    Timestamp,
    /// A string such as `2027-01-31`.
    Date,
    /// A string in base64.
    Bytes,
    /// Any value.
    Json,
}
