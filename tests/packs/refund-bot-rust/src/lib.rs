//! Refunds the Stripe charge that a GitHub issue names, once a maintainer labels the issue.

mod clients;

use forebay_sdk::{Connector, Context, Failure};
use serde::Deserialize;
use serde_json::{Value, json};
use stripe_core::refund::CreateRefund;

use self::clients::{Stripe, StripeError};

struct RefundBot;

forebay_sdk::export!(RefundBot);

/// The parts of GitHub's `issues` event that the flow reads.
#[derive(Deserialize)]
struct IssueEvent {
    action: String,
    label: Option<Label>,
    issue: Issue,
    repository: Repository,
}

#[derive(Deserialize)]
struct Label {
    name: String,
}

#[derive(Deserialize)]
struct Issue {
    number: u64,
    title: String,
}

#[derive(Deserialize)]
struct Repository {
    full_name: String,
}

impl Connector for RefundBot {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let IssueEvent { action, label, issue, repository } = ctx.event().json()?;
        if action != "labeled" || label.is_none_or(|label| label.name != "refund") {
            return ctx.ignore("not a refund");
        }
        let mut words = issue.title.split(|c: char| !c.is_alphanumeric() && c != '_');
        let Some(charge) = words.find(|word| word.starts_with("ch_")) else {
            return ctx.ignore("the title names no charge");
        };

        let github = clients::github(ctx);
        let ticket = format!("/repos/{}/issues/{}", repository.full_name, issue.number);
        let request = CreateRefund::new().charge(charge).metadata([("issue".to_owned(), issue.number.to_string())]);
        // octocrab's types for issues require fields that Gitea lacks, so the responses stay untyped.
        let _: Value = match request.send(&Stripe(ctx.client())).await {
            Ok(refund) => {
                let update = json!({ "title": format!("{} ({})", issue.title, refund.id), "state": "closed" });
                github.patch(ticket, Some(&update)).await?
            }
            Err(StripeError::Invalid(reason)) => {
                let comment = json!({ "body": format!("Stripe refused the refund: {reason}") });
                github.post(format!("{ticket}/comments"), Some(&comment)).await?
            }
            Err(StripeError::Failed(failure)) => return Err(failure),
        };
        Ok(())
    }
}
