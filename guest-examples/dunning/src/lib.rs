//! Reminds the customer of a failed Stripe invoice three times, and stops as soon as it is settled.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, Message, escape};
use serde::{Deserialize, Serialize};
use serde_json::json;

const DAY: Duration = Duration::from_secs(86_400);
/// Each reminder's mail template, and the days to wait before it.
const REMINDERS: [(&str, u32); 3] = [("payment-failed", 1), ("payment-overdue", 3), ("final-notice", 7)];

struct Dunning;

forebay_sdk::export!(Dunning);

/// The state of an invoice. Stripe does not order events, so `Settled` is kept in case a failure arrives late.
#[derive(Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "snake_case")]
enum Phase {
    Reminding,
    Settled,
}

impl Connector for Dunning {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        if ctx.timer() == Some("remind") {
            return remind(ctx, ctx.event().json()?).await;
        }
        match (ctx.event().json::<Webhook>()?.r#type.as_str(), ctx.state()?) {
            ("invoice.payment_failed", None) => {
                ctx.set_state(&Phase::Reminding)?;
                schedule(ctx, 0)
            }
            ("invoice.payment_failed", Some(Phase::Reminding)) => ctx.ignore("reminders have already started"),
            ("invoice.payment_failed", Some(Phase::Settled)) => ctx.ignore("the invoice is settled"),
            ("invoice.paid" | "invoice.voided" | "invoice.marked_uncollectible", _) => {
                ctx.cancel_timer("remind");
                ctx.set_state(&Phase::Settled)
            }
            (other, _) => ctx.ignore(format!("`{other}` is not handled")),
        }
    }
}

fn schedule(ctx: &Context, reminder: usize) -> Result<(), Failure> {
    match REMINDERS.get(reminder) {
        Some((_, days)) => ctx.set_timer("remind", DAY * *days, &reminder),
        None => Ok(()),
    }
}

async fn remind(ctx: &Context, reminder: usize) -> Result<(), Failure> {
    let id = ctx.event().source_key.as_ref().ok_or_else(|| Failure::invalid_input("the invoice has no ID"))?;
    // Ask Stripe first, because the webhook for a payment can be delayed.
    let invoice: Invoice = ctx.destination("stripe").get(format!("/v1/invoices/{}", escape(id))).await?.json()?;
    if invoice.status != "open" {
        return ctx.set_state(&Phase::Settled);
    }
    let (template, _) = REMINDERS[reminder];
    let mail = json!({
        "to": invoice.customer_email.ok_or_else(|| Failure::reject("the customer has no email address"))?,
        "template": template,
        "amount": invoice.amount_remaining,
        "currency": invoice.currency,
        "link": invoice.hosted_invoice_url,
    });
    ctx.send(Message::json("mail", &mail)?.idempotency_key(format!("{id}:{template}")));
    schedule(ctx, reminder + 1)
}

#[derive(Deserialize)]
struct Webhook {
    r#type: String,
}

#[derive(Deserialize)]
struct Invoice {
    status: String,
    customer_email: Option<String>,
    /// In the currency's smallest unit.
    amount_remaining: u64,
    currency: String,
    hosted_invoice_url: Option<String>,
}
