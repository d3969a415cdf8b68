//! The settings of SQL destinations, and the statements that packs define and their flows call by name.
//!
//! A SQL destination is one of the operator's own databases. If the connection breaks during a commit, the host may
//! retry a write that has been applied. The write's transaction can therefore also insert a *receipt*: a row with its
//! idempotency key and result. A repeated attempt finds the receipt, and does not apply the write again.

pub mod tokens;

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

/// A family of database servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// PostgreSQL.
    Postgres,
    /// MySQL, MariaDB and the servers that speak their protocol.
    MySql,
}

impl Family {
    /// Returns the family that the scheme of `url` names, if any.
    pub fn of_url(url: &str) -> Option<Self> {
        match url.split_once("://")?.0 {
            "postgres" | "postgresql" => Some(Self::Postgres),
            "mysql" | "mariadb" => Some(Self::MySql),
            _ => None,
        }
    }
}

/// A statement that flows can call.
// The manifest's defaults have been applied to this. It is stored with its generation, which therefore keeps them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StatementSpec {
    /// One statement, with parameters such as `:id`. The host binds `:tenant` to the name of the run's tenant, and
    /// `:connection` to the ID of its connection.
    pub sql: String,
    /// Whether the statement may lack `:tenant`, and so reach the rows of all tenants.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_tenants: bool,
    // In a generation that was stored without this, a parameter of that name is the flow's own.
    /// Whether the statement has `:connection`, which the host binds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub binds_connection: bool,
    // A receipt covers the attempts of one call. A business key, such as a payment's ID, covers all calls of all runs.
    // It is *spent* once a row of arguments with that key has been applied.
    /// The parameters whose values, in this order, form a business key. A row with a spent key is never applied again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key: Vec<String>,
    /// What the business key identifies. Statements with the same scope share their keys, so it must never change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_scope: Option<String>,
    /// Whether a call is rolled back and fails if one of its rows changes nothing. Its keys are then not spent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_change: bool,
    /// For the MySQL family: the type of each parameter, and of the result columns that are `json` or `boolean`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, ValueType>,
}

impl StatementSpec {
    /// Returns `true` if the statement has `parameter`, such as `:tenant`, outside its quotations and comments.
    pub fn has_parameter(&self, parameter: &str) -> bool {
        // The MySQL family needs the type of every parameter, and PostgreSQL takes none.
        let family = if self.types.is_empty() { Family::Postgres } else { Family::MySql };
        let mut rest = self.sql.as_str();
        while let Some(bytes) = tokens::token_bytes(rest, family) {
            let token;
            (token, rest) = rest.split_at(bytes);
            match token {
                _ if token == parameter => return true,
                // A statement without parameters may still be for the MySQL family, where this begins a comment.
                // PostgreSQL's operators for JSON do not.
                "#" if !rest.starts_with(['>', '-']) => rest = rest.split_once('\n').map_or("", |(_, next)| next),
                _ => {}
            }
        }
        false
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_counts_only_as_a_parameter() {
        let has_tenant =
            |sql: &str| StatementSpec { sql: sql.to_owned(), ..StatementSpec::default() }.has_parameter(":tenant");
        for sql in ["SELECT :tenant::int", "SELECT j #> '{a}', :tenant", "SELECT 1 -- it's\n, :tenant;"] {
            assert!(has_tenant(sql), "{sql}");
        }
        for rest in
            ["", "-- :tenant", "/* :tenant */", "# :tenant", "':tenant'", "$$:tenant$$", ":tenant_id", "::tenant"]
        {
            assert!(!has_tenant(&format!("SELECT 1 {rest}")), "{rest}");
        }
        let types = BTreeMap::from([("tenant".to_owned(), ValueType::Text)]);
        assert!(
            StatementSpec { sql: r"SELECT '\'', :tenant".to_owned(), types, ..Default::default() }
                .has_parameter(":tenant")
        );
    }
}
