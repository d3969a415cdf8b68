//! Copies every Stripe customer to a CRM, with one run per page and ten requests in flight.

use forebay_sdk::stream::{self, StreamExt, TryStreamExt};
use forebay_sdk::{Connector, Context, Failure, escape};
use serde::{Deserialize, Serialize};

const IN_FLIGHT_MAX: usize = 10;

struct Backfill;

forebay_sdk::export!(Backfill);

#[derive(Deserialize)]
struct Page {
    data: Vec<Customer>,
    has_more: bool,
}

#[derive(Serialize, Deserialize)]
struct Customer {
    id: String,
    name: Option<String>,
    email: Option<String>,
}

/// The input of a run. The first has none.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    after: Option<String>,
    summary: Summary,
}

#[derive(Default, Serialize, Deserialize)]
struct Summary {
    copied: u32,
    rejected: u32,
}

impl Connector for Backfill {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let Progress { after, mut summary } = ctx.event().json::<Option<_>>()?.unwrap_or_default();
        let request = ctx.destination("stripe").get("/v1/customers").query("starting_after", after);
        let page: Page = request.query("limit", 100).await?.json()?;
        let crm = ctx.destination("crm");
        // One customer that the CRM finds invalid should not stop the others.
        let put = |it: &Customer| crm.put(format!("/contacts/{}", escape(&it.id))).json(it).allow(422);
        let mut responses = stream::iter(&page.data).map(put).buffer_unordered(IN_FLIGHT_MAX);
        while let Some(response) = responses.try_next().await? {
            match response.status().as_u16() {
                422 => summary.rejected += 1,
                _ => summary.copied += 1,
            }
        }
        match page.data.last().filter(|_| page.has_more) {
            Some(last) => ctx.continue_as("backfill", &Progress { after: Some(last.id.clone()), summary }),
            None => ctx.set_result(&summary),
        }
    }
}

#[cfg(test)]
mod tests;
