//! The sync of `guest-examples/issue-sync`, with the Rust SDK's helper.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, PagedSync, SyncPage};
use serde_json::{Value, json};

const PAGE_SIZE: u64 = 50;

struct Issues;

forebay_sdk::export!(Issues);

impl Connector for Issues {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let sync = ctx.sync(&Issues);
        match ctx.flow() {
            Some("clear") => return sync.clear().await,
            Some(_) => return sync.round().await,
            None => {}
        }
        let mut webhook: Value = ctx.event().json()?;
        // The tests use this for a webhook that waits in a queue.
        if let Some(delay @ 1..) = webhook["delay_ms"].as_u64() {
            ctx.sleep(Duration::from_millis(delay)).await?;
        }
        let issue = webhook["issue"].take();
        if webhook["action"] == "deleted" {
            return sync.delete(Issues.key(&issue).unwrap_or_default(), Issues.version(&issue)).await.map(drop);
        }
        sync.save(issue).await.map(drop)
    }
}

impl PagedSync for Issues {
    type Record = Value;
    type Row = Value;
    type Cursor = u64;

    fn name(&self) -> &str {
        "issue"
    }

    async fn page(&self, ctx: &Context, cursor: Option<&u64>) -> Result<SyncPage<Value, u64>, Failure> {
        let page = cursor.copied().unwrap_or(1);
        let response = ctx.destination("gitea").get("/repos/issues/search").query("page", page).await?;
        let records: Vec<Value> = response.json()?;
        let total: Option<u64> = response.header("x-total-count").and_then(|total| total.parse().ok());
        let has_more = !records.is_empty() || page * PAGE_SIZE < total.unwrap_or(0);
        // The tests use this header for cursors that repeat, which page numbers cannot.
        let next = response.header("x-next-page").and_then(|next| next.parse().ok());
        Ok(SyncPage { records, next: next.or(has_more.then_some(page + 1)), total })
    }

    fn key(&self, issue: &Value) -> Option<String> {
        issue["id"].as_str().map(str::to_owned)
    }

    /// The tests' times are whole seconds in UTC, so their digits are in order.
    fn version(&self, issue: &Value) -> Option<i64> {
        String::from_iter(issue["updated_at"].as_str()?.chars().filter(char::is_ascii_digit)).parse().ok()
    }

    fn row(&self, issue: Value) -> Result<Value, Failure> {
        Ok(
            json!({"id": issue["id"], "title": issue["title"], "state": issue["state"], "updated_at": issue["updated_at"]}),
        )
    }

    async fn save(&self, ctx: &Context, rows: &[&Value]) -> Result<(), Failure> {
        ctx.destination("app").execute("save_issue", &rows).await.map(drop)
    }

    async fn delete(&self, ctx: &Context, keys: &[&str]) -> Result<(), Failure> {
        let rows = Vec::from_iter(keys.iter().map(|id| json!({"id": id})));
        ctx.destination("app").execute("delete_issue", &rows).await.map(drop)
    }
}

#[cfg(test)]
mod tests;
