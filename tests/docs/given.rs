//! The names that a Rust fragment in the documentation may use without declaring them.

pub use std::time::Duration;

pub use forebay_sdk::stream::{StreamExt, TryStreamExt};
pub use forebay_sdk::testing::{TestHost, event, start_event};
pub use forebay_sdk::*;
pub use serde_json::{Value, json};

pub const HOUR: Duration = Duration::from_secs(3_600);
pub const DAY: Duration = Duration::from_secs(86_400);

/// The variables of a fragment that consists of statements.
pub struct Variables<'a> {
    pub ctx: &'a Context,
    pub billing: Destination<'a>,
    pub crm: Destination<'a>,
    pub mail: Destination<'a>,
    pub mirror: Destination<'a>,
    pub primary: Destination<'a>,
    pub storage: Destination<'a>,
    pub stripe: Destination<'a>,
    pub cart: Cart,
    pub charge: Value,
    pub deals: Vec<u64>,
    pub expense: Expense,
    pub id: String,
    pub images: Vec<String>,
    pub invoice: Invoice,
    pub repository: Value,
    pub won: Value,
}

macro_rules! payloads {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {
        $(#[derive(serde::Serialize, serde::Deserialize)] pub struct $name { $(pub $field: $type),* })*
    };
}

payloads! {
    Cart { ordered: bool }
    Change { contact: String }
    Charge {}
    Contact { id: u64 }
    Decline {}
    Expense { id: String }
    Invoice { id: String }
    Page { contacts: Vec<Contact>, next: Option<String> }
    Payout {}
    Rates {}
    User { deals: Vec<u64> }
}

pub struct Given;
pub use self::{Given as Expenses, Given as Orders, Given as Stars};

impl Connector for Given {
    async fn run(_: &Context) -> Result<(), Failure> {
        Ok(())
    }
}

pub async fn remind(_: &Context, _: Cart) -> Result<(), Failure> {
    Ok(())
}
