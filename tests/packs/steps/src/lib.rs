//! Reports a GitHub push to an API, in as many sequential steps as the push asks for.
//!
//! `tests/packs/ts-steps` and `tests/bench/peers/flow.js` are the same flow. Keep them alike.

use forebay_sdk::{Connector, Context, Failure};
use serde::{Deserialize, Serialize};

struct Steps;

forebay_sdk::export!(Steps);

impl Connector for Steps {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let Push { id, key, steps, after, repository } = ctx.event().json()?;
        let mut status =
            Status { id, key, steps, step: 0, commit: after, repository: repository.full_name, token: String::new() };
        for step in 0..steps {
            status.step = step;
            let created: Created = ctx.destination("api").post("/statuses").json(&status).await?.json()?;
            status.token = created.token;
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct Push {
    id: String,
    key: String,
    steps: u32,
    after: String,
    repository: Repository,
}

#[derive(Deserialize)]
struct Repository {
    full_name: String,
}

#[derive(Serialize)]
struct Status {
    id: String,
    key: String,
    steps: u32,
    step: u32,
    commit: String,
    repository: String,
    /// From the previous response.
    token: String,
}

#[derive(Deserialize)]
struct Created {
    token: String,
}
