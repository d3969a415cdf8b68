//! Reports a GitHub push to an API, in as many steps as the push asks for.
//!
//! `tests/packs/ts-steps` and `tests/bench/peers/flow.js` are the same flow. Keep them alike.

use forebay_sdk::{Connector, Context, Failure, try_join_all};
use serde::{Deserialize, Serialize};

struct Steps;

forebay_sdk::export!(Steps);

impl Connector for Steps {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let push: Push = ctx.event().json()?;
        if push.record {
            ctx.records().put(&push.key, &push.after).await?;
        }
        if push.parallel {
            try_join_all((0..push.steps).map(|step| send(ctx, &push, step, None))).await?;
            return Ok(());
        }
        let mut token = String::new();
        for step in 0..push.steps {
            let mut created = send(ctx, &push, step, Some(&token)).await?;
            token = created.items.pop().unwrap_or(created).token;
        }
        Ok(())
    }
}

async fn send(ctx: &Context, push: &Push, step: u32, token: Option<&str>) -> Result<Created, Failure> {
    let Push { id, key, steps, after, repository, .. } = push;
    let status = Status { id, key, steps: *steps, step, commit: after, repository: &repository.full_name, token };
    ctx.destination("api").post("/statuses").json(&status).await?.json()
}

#[derive(Deserialize)]
struct Push {
    id: String,
    key: String,
    steps: u32,
    #[serde(default)]
    parallel: bool,
    /// Set only by `forebay-bench scale-out`, which has no peers.
    #[serde(default)]
    record: bool,
    after: String,
    repository: Repository,
}

#[derive(Deserialize)]
struct Repository {
    full_name: String,
}

#[derive(Serialize)]
struct Status<'a> {
    id: &'a str,
    key: &'a str,
    steps: u32,
    step: u32,
    commit: &'a str,
    repository: &'a str,
    /// From the previous response, unless the steps are parallel.
    token: Option<&'a str>,
}

/// Has the token for the next request, or a list whose last item has it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Created {
    token: String,
    items: Vec<Created>,
}
