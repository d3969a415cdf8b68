//! Keeps one summary comment on each GitHub or Gitea pull request, and nudges the team when one goes quiet.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Destination, Failure, Message, Request, Response};
use serde::Deserialize;
use serde_json::{Value, json};

const DAY: Duration = Duration::from_secs(86_400);
/// Identifies the bot's comment. It is invisible when rendered.
const MARKER: &str = "<!-- pr-bot -->";

struct Bot;

forebay_sdk::export!(Bot);

impl Connector for Bot {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        if ctx.timer() == Some("nudge") {
            let url: String = ctx.event().json()?;
            ctx.send(Message::json("chat", &json!({ "text": format!("{url} has not changed for a day") }))?);
            return Ok(());
        }
        if ctx.event().header("x-github-event") != Some("pull_request") {
            return ctx.ignore("not a pull request event");
        }
        let Webhook { pull_request: pr, repository } = ctx.event().json()?;
        if pr.state == "closed" {
            ctx.cancel_timer("nudge");
            return Ok(());
        }

        let forge = ctx.destination("forge");
        let repo = format!("/repos/{}", repository.full_name);
        let files: Vec<File> = call(forge.get(format!("{repo}/pulls/{}/files", pr.number))).await?.json()?;
        let comment = json!({ "body": summarize(&pr, &files) });
        let edited = match ctx.state::<u64>()? {
            Some(id) => {
                // Somebody may have deleted the comment.
                let edit = forge.patch(format!("{repo}/issues/comments/{id}")).json(&comment).allow(404);
                call(edit).await?.status() != 404
            }
            None => false,
        };
        if !edited {
            ctx.set_state(&post_once(forge, &repo, &pr, &comment).await?)?;
        }
        ctx.set_timer("nudge", DAY, &pr.html_url)
    }
}

/// Posts a comment and returns its ID. The API has no idempotency keys, so if the response is lost, this looks for the
/// comment before posting again.
async fn post_once(forge: Destination<'_>, repo: &str, pr: &PullRequest, comment: &Value) -> Result<u64, Failure> {
    let path = format!("{repo}/issues/{}/comments", pr.number);
    loop {
        match call(forge.post(&path).json(comment).report_uncertain()).await {
            Err(failure) if failure.is_uncertain() => {}
            posted => return Ok(posted?.json::<Comment>()?.id),
        }
        let recent = forge.get(&path).query("since", &pr.updated_at).query("per_page", 100);
        let recent: Vec<Comment> = call(recent).await?.json()?;
        if let Some(ours) = recent.iter().find(|comment| comment.body.starts_with(MARKER)) {
            return Ok(ours.id);
        }
    }
}

/// Sends a request, waiting out GitHub's rate limits, which can arrive with status 403.
async fn call(request: Request<'_>) -> Result<Response, Failure> {
    request.await.map_err(|failure| {
        let Some(response) = failure.response().filter(|response| response.status() == 403) else { return failure };
        if response.header("x-ratelimit-remaining") == Some("0") || response.header("retry-after").is_some() {
            return response.retry_after(Duration::from_secs(300), "rate limited");
        }
        Failure::reject("status 403: the token needs write access to pull requests")
    })
}

fn summarize(pr: &PullRequest, files: &[File]) -> String {
    let line = |file: &File| format!("- `{}` +{} -{}\n", file.filename, file.additions, file.deletions);
    format!("{MARKER}\nChanges up to {} include:\n{}", pr.head.sha, files.iter().map(line).collect::<String>())
}

#[derive(Deserialize)]
struct Webhook {
    pull_request: PullRequest,
    repository: Repository,
}

#[derive(Deserialize)]
struct Repository {
    full_name: String,
}

#[derive(Deserialize)]
struct PullRequest {
    number: u64,
    state: String,
    html_url: String,
    updated_at: String,
    head: Commit,
}

#[derive(Deserialize)]
struct Commit {
    sha: String,
}

#[derive(Deserialize)]
struct File {
    filename: String,
    additions: u64,
    deletions: u64,
}

#[derive(Deserialize)]
struct Comment {
    id: u64,
    body: String,
}
