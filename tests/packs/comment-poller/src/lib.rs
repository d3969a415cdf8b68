//! Polls a GitHub or Gitea repository and sends each new issue comment to an archive.
//!
//! The cursor is committed together with the messages, so a crash neither skips nor repeats a comment.

use forebay_sdk::{Connector, Context, Failure, Message, config};
use serde::{Deserialize, Serialize};

/// Keeps a tick within `limits.messages`. The next tick continues a longer backlog.
const PAGES_PER_TICK: usize = 5;

struct Poller;

forebay_sdk::export!(Poller);

/// The position after the last archived comment.
#[derive(Serialize, Deserialize)]
struct Cursor {
    id: u64,
    /// The comment's creation time. The API's filter includes that second, and older comments that were edited since.
    since: String,
    /// Above 1 only while whole pages leave `since` unchanged.
    page: u32,
}

#[derive(Serialize, Deserialize)]
struct Comment {
    id: u64,
    created_at: String,
    html_url: String,
    body: String,
}

impl Connector for Poller {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let repository = config::get("repository").ok_or_else(|| Failure::reject("`repository` is not set"))?;
        let page_size: usize = config::parse_or("page_size", 50)?;
        let mut cursor = ctx.state()?.unwrap_or(Cursor { id: 0, since: "2000-01-01T00:00:00Z".to_owned(), page: 1 });
        for _ in 0..PAGES_PER_TICK {
            let request = ctx.destination("forge").get(format!("/repos/{repository}/issues/comments"));
            let request = request.query("since", &cursor.since).query("page", cursor.page);
            // GitHub and Gitea name the page size differently. Both list the oldest comment first.
            let comments: Vec<Comment> =
                request.query("per_page", page_size).query("limit", page_size).await?.json()?;

            let archived = cursor.id;
            cursor.page += 1;
            for comment in comments.iter().filter(|comment| comment.id > archived) {
                ctx.send(Message::json("archive", comment)?.idempotency_key(format!("comment-{}", comment.id)));
                let page = if comment.created_at == cursor.since { cursor.page } else { 1 };
                cursor = Cursor { id: cursor.id.max(comment.id), since: comment.created_at.clone(), page };
            }
            if comments.len() < page_size {
                cursor.page = 1;
                break;
            }
        }
        ctx.set_state(&cursor)
    }
}
