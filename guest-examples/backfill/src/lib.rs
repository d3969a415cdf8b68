//! Copies every Stripe customer to a CRM, page by page, with ten requests in flight.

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

#[derive(Default, Serialize)]
struct Summary {
    copied: u32,
    rejected: u32,
}

impl Connector for Backfill {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let stripe = ctx.destination("stripe");
        let crm = ctx.destination("crm");
        let mut summary = Summary::default();
        let mut request = stripe.get("/v1/customers");
        loop {
            let page: Page = request.query("limit", 100).await?.json()?;
            // One customer that the CRM finds invalid should not stop the others.
            let put = |it: &Customer| crm.put(format!("/contacts/{}", escape(&it.id))).json(it).allow(422);
            let mut responses = stream::iter(&page.data).map(put).buffer_unordered(IN_FLIGHT_MAX);
            while let Some(response) = responses.try_next().await? {
                match response.status().as_u16() {
                    422 => summary.rejected += 1,
                    _ => summary.copied += 1,
                }
            }
            let Some(last) = page.data.last().filter(|_| page.has_more) else { return ctx.set_result(&summary) };
            request = stripe.get("/v1/customers").query("starting_after", &last.id);
        }
    }
}

#[cfg(test)]
mod tests;
