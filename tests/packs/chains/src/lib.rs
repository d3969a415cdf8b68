//! A test guest for `make simulate`: a chain that ends only if it is cancelled, and whose descendants pile up.
//!
//! Each request names the release of its code in `user-agent`, which does not keep a drain from moving the run.
//! Pauses count from the receiver's time, which is in each response. A sleep for a duration would last for hours if it
//! began while the host's clock was ahead.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, Timestamp, config};

const PAUSE_MS: i64 = 300;
/// Longer than any simulation.
const FOREVER: Duration = Duration::from_secs(30 * 86_400);

struct Chains;

forebay_sdk::export!(Chains);

/// The family, the round, the round in which the chain falls asleep, and for descendants the time of the parent's write.
type Input = (u64, u64, Option<u64>, i64);

impl Connector for Chains {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let input @ (family, round, last_round, written_at): Input = ctx.event().json()?;
        let release = config::get("release").unwrap_or_default();
        let api = ctx.destination("api");
        let path = format!("/family/{family}/{round}");
        match ctx.flow() {
            Some("round") => {
                let written_at = api.post(format!("{path}/round")).header("user-agent", &release).await?.json()?;
                try_start(ctx, "relay", &(family, round, last_round, written_at)).await?;
                // This differs between releases, so a drain has to repeat it.
                let read = api.get(format!("{path}/read?release={release}")).header("user-agent", &release).await?;
                if last_round == Some(round) {
                    ctx.sleep(FOREVER).await?;
                }
                ctx.sleep_until(Timestamp::from_millis(read.json::<i64>()? + PAUSE_MS)).await?;
                ctx.continue_as("round", &(family, round + 1, last_round, 0))
            }
            Some("relay") => {
                ctx.sleep_until(Timestamp::from_millis(written_at + PAUSE_MS)).await?;
                ctx.continue_as("child", &input)
            }
            Some("child") => {
                api.post(format!("{path}/child")).header("user-agent", &release).await?;
                try_start(ctx, "sleeper", &input).await
            }
            _ => ctx.sleep(FOREVER).await,
        }
    }
}

/// Starts a child, unless the family is full.
async fn try_start(ctx: &Context, flow: &str, input: &Input) -> Result<(), Failure> {
    match ctx.start(flow, input).await {
        Err(Failure::Step { reason, .. }) if reason.contains("limits.children") => Ok(()),
        started => started.map(drop),
    }
}
