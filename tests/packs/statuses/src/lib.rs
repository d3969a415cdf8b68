//! A benchmark guest that reports commit statuses for a GitHub push. The event type selects how:
//!
//! - `message` sends one as a message.
//! - A number sends that many as sequential steps, and parses each response.
//! - `waiting` awaits a step that is never sent.

use forebay_sdk::{Connector, Context, Failure, Message};
use serde::{Deserialize, Serialize};

struct Statuses;

forebay_sdk::export!(Statuses);

impl Connector for Statuses {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let Push { after, compare, repository } = ctx.event().json()?;
        let path = format!("/repos/{}/statuses/{after}", repository.full_name);
        let mut status = Status { state: "pending", target_url: compare, replaces: None };
        match ctx.event().header("x-github-event").unwrap_or_default() {
            "message" => ctx.send(Message::json("api", &status)?),
            "waiting" => drop(ctx.destination("unconfigured").post(path).json(&status).await?),
            steps => {
                for _ in 0..serde_json::from_str::<u32>(steps)? {
                    let created: Created = ctx.destination("api").post(&path).json(&status).await?.json()?;
                    status.replaces = Some(created.id);
                }
            }
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct Push {
    after: String,
    compare: String,
    repository: Repository,
}

#[derive(Deserialize)]
struct Repository {
    full_name: String,
}

#[derive(Serialize)]
struct Status {
    state: &'static str,
    target_url: String,
    replaces: Option<u64>,
}

#[derive(Deserialize)]
struct Created {
    id: u64,
}
