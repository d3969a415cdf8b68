//! GitHub connector. Sends notifications for repository events and a delayed reminder for new pull requests.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, Message, config};
use serde::{Deserialize, Serialize};

const DESTINATION: &str = "notifications";
const REMINDER_DELAY_SECONDS: u64 = 86_400;

struct GitHub;

forebay_sdk::export!(GitHub);

impl Connector for GitHub {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let event = ctx.event();
        let kind = event.header("x-github-event").ok_or_else(|| Failure::invalid_input("no x-github-event header"))?;
        let notification: Notification = match kind {
            "push" => event.json::<Push>()?.into(),
            "pull_request" => event.json::<PullRequestEvent>()?.into(),
            "issues" => event.json::<IssueEvent>()?.into(),
            "ping" => event.json::<Ping>()?.into(),
            other => return ctx.ignore(format!("`{other}` is not handled")),
        };
        let message = |suffix: &str, body: &Notification| -> Result<Message, Failure> {
            let message = Message::json(DESTINATION, body)?.idempotency_key(format!("{}{suffix}", event.dedup_key));
            Ok(match &event.source_key {
                Some(repository) => message.ordering_key(repository.as_str()),
                None => message,
            })
        };
        if let Notification::Ping { zen } = &notification {
            ctx.note(format!("the webhook works: {zen}"));
            return Ok(());
        }
        ctx.note(notification.summary());
        ctx.send(message("", &notification)?);
        let Some(reminder) = notification.reminder() else { return Ok(()) };
        let delay = config::parse_or("reminder_delay_seconds", REMINDER_DELAY_SECONDS)?;
        // Use a separate ordering key, so that the delayed reminder does not block later notifications.
        let reminder = message(":reminder", &reminder)?.ordering_key(format!("reminder:{}", event.id));
        ctx.send(reminder.after(Duration::from_secs(delay)));
        Ok(())
    }
}

/// Outgoing message body.
#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Notification {
    Push { repository: String, r#ref: String, head: String, commits: usize, by: String },
    PullRequest { repository: String, action: String, number: u64, title: String, url: String, by: String },
    Issue { repository: String, action: String, number: u64, title: String, url: String, by: String },
    Reminder { repository: String, number: u64, title: String, url: String },
    Ping { zen: String },
}

impl Notification {
    fn summary(&self) -> String {
        match self {
            Self::Push { r#ref, commits, .. } => format!("push of {commits} commits to {}", r#ref),
            Self::PullRequest { action, number, .. } => format!("pull request {number} {action}"),
            Self::Issue { action, number, .. } => format!("issue {number} {action}"),
            Self::Reminder { number, .. } => format!("reminder for pull request {number}"),
            Self::Ping { zen } => zen.clone(),
        }
    }

    /// Returns a reminder if this is an opened or reopened pull request.
    fn reminder(&self) -> Option<Self> {
        match self {
            Self::PullRequest { repository, action, number, title, url, .. }
                if matches!(action.as_str(), "opened" | "reopened") =>
            {
                let repository = repository.clone();
                let title = title.clone();
                let url = url.clone();
                Some(Self::Reminder { repository, number: *number, title, url })
            }
            _ => None,
        }
    }
}

#[derive(Deserialize)]
struct Repository {
    full_name: String,
}

#[derive(Deserialize)]
struct User {
    login: String,
}

#[derive(Deserialize)]
struct Subject {
    number: u64,
    title: String,
    html_url: String,
}

#[derive(Deserialize)]
struct Push {
    r#ref: String,
    after: String,
    commits: Vec<serde::de::IgnoredAny>,
    repository: Repository,
    sender: User,
}

impl From<Push> for Notification {
    fn from(push: Push) -> Self {
        Self::Push {
            repository: push.repository.full_name,
            r#ref: push.r#ref,
            head: push.after,
            commits: push.commits.len(),
            by: push.sender.login,
        }
    }
}

#[derive(Deserialize)]
struct PullRequestEvent {
    action: String,
    pull_request: Subject,
    repository: Repository,
    sender: User,
}

impl From<PullRequestEvent> for Notification {
    fn from(event: PullRequestEvent) -> Self {
        let Subject { number, title, html_url: url } = event.pull_request;
        let repository = event.repository.full_name;
        let by = event.sender.login;
        Self::PullRequest { repository, action: event.action, number, title, url, by }
    }
}

#[derive(Deserialize)]
struct IssueEvent {
    action: String,
    issue: Subject,
    repository: Repository,
    sender: User,
}

impl From<IssueEvent> for Notification {
    fn from(event: IssueEvent) -> Self {
        let Subject { number, title, html_url: url } = event.issue;
        let repository = event.repository.full_name;
        let by = event.sender.login;
        Self::Issue { repository, action: event.action, number, title, url, by }
    }
}

#[derive(Deserialize)]
struct Ping {
    zen: String,
}

impl From<Ping> for Notification {
    fn from(ping: Ping) -> Self {
        Self::Ping { zen: ping.zen }
    }
}

#[cfg(test)]
mod tests;
