//! Calls of SQL statements, for a destination that is a database.
//!
//! `pack.toml` defines each statement by name. A call is an ordinary [`Request`] to the path `/NAME`, with the values
//! as JSON. The host commits a write together with a *receipt*, a row by which it recognizes a repeated call. A retry
//! after a lost response therefore does not apply the write twice.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Destination, Failure, Request, Response, StepErrorKind};

/// The result of a statement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rows<T> {
    /// The rows that it has returned, for all rows of values in their order.
    pub rows: Vec<T>,
    /// The number of rows that it has changed, or else returned.
    pub count: u64,
    /// The indexes of the rows of values whose business key (the statement's `key` in pack.toml) an earlier row has
    /// already used. They were not applied, and their part of the result is that of the earlier row.
    #[serde(default)]
    pub duplicates: Vec<usize>,
}

/// Why a database has refused a call. See [`Failure::refusal`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The SQLSTATE. It is `07001` if the values do not have the statement's parameters.
    pub code: String,
    /// The index of a row of values that is to blame. It is unknown for a deferred constraint, for example.
    pub row: Option<usize>,
    /// Names the statement, the row and the parameter or constraint, but no value.
    pub reason: String,
    /// The server's own words. They may quote a value, so keep them out of failures and logs.
    #[serde(default)]
    pub message: String,
}

impl<'a> Destination<'a> {
    /// Executes a statement that pack.toml defines for this database, exactly once unless it keeps no receipts.
    ///
    /// `values` has a field for each parameter, or is a sequence of up to 1,000 such rows, which share a transaction.
    /// A violated constraint fails with the status 409, and an invalid value with 422. Nothing has then changed.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure};
    /// # use serde_json::{Value, json};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let database = ctx.destination("app");
    /// database.execute("save_issue", &json!({"id": 7, "title": "Crash"})).await?;
    /// let open = database.query("open_issues", &json!({})).await?.rows::<Value>()?.rows;
    /// # Ok(())
    /// # }
    /// ```
    pub fn execute(self, statement: &str, values: &impl Serialize) -> Request<'a> {
        self.post(format!("/{statement}")).json(values).for_statement()
    }

    /// Like [`Self::execute`], for a statement that only reads. It needs no receipt.
    pub fn query(self, statement: &str, values: &impl Serialize) -> Request<'a> {
        self.get(format!("/{statement}")).json(values).for_statement()
    }
}

impl Failure {
    /// Returns the details, if this is a call of a statement that has failed with the status 409 or 422.
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Step { kind: StepErrorKind::Status(409 | 422), response: Some(response), .. } => response.json().ok(),
            _ => None,
        }
    }
}

impl Response {
    /// Parses the response to a statement.
    ///
    /// # Errors
    ///
    /// Fails if a row does not fit `T`. Decimals, times and bytes are strings.
    pub fn rows<T: DeserializeOwned>(&self) -> Result<Rows<T>, Failure> {
        self.json()
    }
}
