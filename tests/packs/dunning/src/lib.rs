//! Reminds the customer of a failed Stripe invoice three times, and stops as soon as it is settled.

use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, config, escape};
use serde_json::{Value, json};

/// Each reminder's mail template, and the wait before it as a multiple of the first.
const REMINDERS: [(&str, u32); 3] = [("payment-failed", 1), ("payment-overdue", 3), ("final-notice", 7)];

struct Dunning;

forebay_sdk::export!(Dunning);

impl Connector for Dunning {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let webhook: Value = ctx.event().json()?;
        let invoice = &webhook["data"]["object"];
        match (webhook["type"].as_str(), invoice["id"].as_str()) {
            // Stripe tries a payment several times, and reports each failure.
            (Some("invoice.payment_failed"), Some(id)) if invoice["attempt_count"] == 1 => {
                ctx.set_result(&chase(ctx, id).await?)
            }
            (Some("invoice.paid" | "invoice.voided" | "invoice.marked_uncollectible"), Some(id)) => {
                ctx.signal("settled", id, &()).await
            }
            _ => ctx.ignore("neither a first failure nor a settlement"),
        }
    }
}

async fn chase(ctx: &Context, id: &str) -> Result<&'static str, Failure> {
    let first_wait = Duration::from_secs(config::parse_or("first_wait_seconds", 86_400)?);
    for (template, multiple) in REMINDERS {
        if ctx.wait_for("settled", id).timeout(first_wait * multiple).await?.is_some() {
            return Ok("settled");
        }
        // Ask Stripe too, because the webhook for a payment can be delayed.
        let invoice: Value = ctx.destination("stripe").get(format!("/v1/invoices/{}", escape(id))).await?.json()?;
        if invoice["status"] != "open" {
            return Ok("settled");
        }
        let to = invoice["customer_email"].as_str().ok_or_else(|| Failure::reject("the customer has no email"))?;
        let mail = json!({
            "id": format!("{id}:{template}"),
            "to": to,
            "template": template,
            "amount": invoice["amount_remaining"],
            "currency": invoice["currency"],
            "link": invoice["hosted_invoice_url"],
        });
        ctx.destination("mail").post("").json(&mail).await?;
    }
    Ok("unpaid")
}

#[cfg(test)]
mod tests;
