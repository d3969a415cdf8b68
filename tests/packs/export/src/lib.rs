//! Starts a Salesforce bulk query, polls it until it is complete, and copies its results to a warehouse.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, escape};
use serde_json::{Value, json};

const JOBS: &str = "/services/data/v62.0/jobs/query";
/// With the pauses below, this gives a job about a day.
const POLLS_MAX: u32 = 300;

struct Export;

forebay_sdk::export!(Export);

impl Connector for Export {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let input: Value = ctx.event().json()?;
        let query = input["query"].as_str().ok_or_else(|| Failure::invalid_input("the input has no `query`"))?;
        let salesforce = ctx.destination("salesforce");
        let job: Value = salesforce.post(JOBS).json(&json!({ "operation": "query", "query": query })).await?.json()?;
        let id = escape(job["id"].as_str().ok_or_else(|| Failure::reject("the job has no ID"))?);
        let job = format!("{JOBS}/{id}");

        let completed = await_completion(ctx, &job).await;
        if completed.as_ref().is_err_and(Failure::is_cancelled) {
            // Salesforce answers 400 if the job has ended in the meantime.
            ctx.compensate(salesforce.patch(&job).json(&json!({ "state": "Aborted" })).allow(400)).await?;
        }
        completed?;

        let mut path = format!("{job}/results?maxRecords=1000");
        let mut pages = 0;
        loop {
            let page = salesforce.get(&path).await?;
            pages += 1;
            let locator = page.header("sforce-locator").map(str::to_owned);
            // A large page is a blob, and does not pass through the flow's memory.
            ctx.destination("warehouse").put(format!("/{id}/{pages}.csv")).body("text/csv", page.into_body()).await?;
            match locator.as_deref() {
                None | Some("null") => return ctx.set_result(&json!({ "job": id, "pages": pages })),
                Some(next) => path = format!("{job}/results?maxRecords=1000&locator={}", escape(next)),
            }
        }
    }
}

async fn await_completion(ctx: &Context, job: &str) -> Result<(), Failure> {
    for poll in 0..POLLS_MAX {
        ctx.sleep(Duration::from_secs(2_u64.saturating_pow(poll).min(300))).await?;
        match ctx.destination("salesforce").get(job).await?.json::<Value>()?["state"].as_str() {
            Some("JobComplete") => return Ok(()),
            Some(state @ ("Failed" | "Aborted")) => return Err(Failure::reject(format!("the job ended as {state}"))),
            _ => {}
        }
    }
    Err(Failure::reject("the job did not complete within a day"))
}

#[cfg(test)]
mod tests;
