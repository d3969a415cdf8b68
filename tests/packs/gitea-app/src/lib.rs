//! Registers a hook for each Gitea user who connects, comments on their new issues, and removes the hook again.

use forebay_sdk::{Connector, Context, Failure, config};
use serde_json::{Value, json};

struct GiteaApp;

forebay_sdk::export!(GiteaApp);

impl Connector for GiteaApp {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let (gitea, input) = (ctx.destination("gitea"), ctx.event().json::<Value>()?);
        match (ctx.flow(), ctx.state::<u64>()?) {
            (Some("subscribe"), None) => {
                let (url, secret) = (&input["routes"]["issues"], config::get("hook_secret"));
                let config = json!({ "url": url, "content_type": "json", "secret": secret });
                let hook = json!({ "type": "gitea", "active": true, "events": ["issues"], "config": config });
                ctx.set_state(&gitea.post("/user/hooks").json(&hook).await?.json::<Value>()?["id"])?;
            }
            (Some("unsubscribe"), Some(hook)) => {
                gitea.delete(format!("/user/hooks/{hook}")).await?;
                ctx.delete_state();
            }
            (None, _) if input["action"] == "opened" => {
                let repository = input["repository"]["full_name"].as_str().unwrap_or_default();
                let comments = format!("/repos/{repository}/issues/{}/comments", input["number"]);
                gitea.post(comments).json(&json!({ "body": ctx.event().tenant })).await?;
            }
            _ => {}
        }
        Ok(())
    }
}
