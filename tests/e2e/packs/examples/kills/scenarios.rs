//! One scenario for each example pack: the requests that it gets, and the effects that it must have, no matter when the
//! parent module kills its host.

use anyhow::Context;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::providers::Provider;
use serde_json::{Value, json};

use super::services::{CUSTOMERS, INVALID_EVERY, KNOWN_CALLER};
use super::{Client, PUBLIC_URL, form};
use crate::support::wait;

const CARDS: &str = "/slack/chat.postMessage";
const PAYOUTS: &str = "/payments/payouts";

/// Runs all scenarios concurrently. No name that a round uses is part of another.
pub(super) async fn run_all(client: &Client<'_>, round: u32) -> anyhow::Result<()> {
    let name = |case: &str| format!("r{round}-{case}");
    client.services.begin_round(round);
    let typescript = async {
        tokio::try_join!(
            expense_is_rejected_at_once(client, name("rejected")),
            expense_is_approved_after(client, name("approved"), 1),
            expense_is_approved_after(client, name("escalated"), 2),
            expense_expires(client, name("expired")),
            call_is_connected_and_logged(client, name("known")),
            unknown_caller_gets_the_front_desk(client, name("stranger")),
        )?;
        Ok(())
    };
    tokio::try_join!(
        invoice_is_chased(client, name("unpaid"), "unpaid", 3),
        invoice_is_chased(client, name("prompt"), "settled", 1),
        invoice_is_settled_by_its_webhook(client, name("settled")),
        export_is_copied(client, name("export")),
        cancelled_export_aborts_its_job(client, name("endless")),
        backfill_copies_each_customer(client, round),
        typescript,
    )?;
    Ok(())
}

async fn report_invoice(client: &Client<'_>, invoice: &str, kind: &str) -> anyhow::Result<String> {
    let id = format!("{invoice}-{kind}");
    let body = json!({"id": id, "type": kind, "data": {"object": {"id": invoice, "attempt_count": 1}}});
    client.deliver("dunning", Provider::Stripe, &id, body.to_string()).await?;
    Ok(id)
}

async fn invoice_is_chased(client: &Client<'_>, invoice: String, result: &str, reminders: usize) -> anyhow::Result<()> {
    let failure = report_invoice(client, &invoice, "invoice.payment_failed").await?;
    assert_eq!(client.result_of_webhook("dunning", &failure).await?, result);
    assert_eq!(client.services.writes("/mail", &invoice).len(), reminders);
    Ok(())
}

/// Stripe's API goes on calling this invoice open, so only the signal can stop the reminders.
async fn invoice_is_settled_by_its_webhook(client: &Client<'_>, invoice: String) -> anyhow::Result<()> {
    client.result_of_webhook("dunning", &report_invoice(client, &invoice, "invoice.paid").await?).await?;
    invoice_is_chased(client, invoice, "settled", 0).await
}

/// Starts the flow that has the name of its pack, and returns the run's ID.
async fn start(client: &Client<'_>, pack: &str, key: &str, input: Value) -> anyhow::Result<Value> {
    let request = json!({"pack": pack, "flow": pack, "input": input, "idempotency_key": key});
    Ok(client.command(&format!("runs?tenant={TENANT}"), request).await?["id"].take())
}

async fn export_is_copied(client: &Client<'_>, job: String) -> anyhow::Result<()> {
    let run = start(client, "export", &job, json!({"query": job})).await?;
    assert_eq!(client.result(&run, "succeeded").await?, json!({"job": job, "pages": 2}));
    assert_eq!(client.services.writes(&format!("/warehouse/{job}/"), ""), ["first", "second"]);
    Ok(())
}

async fn cancelled_export_aborts_its_job(client: &Client<'_>, job: String) -> anyhow::Result<()> {
    let run = start(client, "export", &job, json!({"query": job})).await?;
    let path = format!("runs/{}", run.as_str().context("no run ID")?);
    client.get(&path, |run| run["waiting"]["reason"] == "sleep").await?;
    client.command(&format!("{path}/cancel"), json!({})).await?;
    client.result(&run, "cancelled").await?;
    let aborts = client.services.writes(&format!("/salesforce/services/data/v62.0/jobs/query/{job}"), "Aborted");
    assert_eq!(aborts.len(), 1);
    Ok(())
}

async fn backfill_copies_each_customer(client: &Client<'_>, round: u32) -> anyhow::Result<()> {
    let run = start(client, "backfill", &round.to_string(), Value::Null).await?;
    let rejected = CUSTOMERS.div_ceil(INVALID_EVERY);
    assert_eq!(client.result(&run, "succeeded").await?, json!({"copied": CUSTOMERS - rejected, "rejected": rejected}));
    assert_eq!(client.services.writes(&format!("/crm/contacts/cus_{round}_"), "").len(), CUSTOMERS);
    Ok(())
}

async fn submit_expense(client: &Client<'_>, id: &str) -> anyhow::Result<()> {
    let expense = json!({"id": id, "employee": "Ada", "amount": 120, "currency": "EUR", "purpose": "a train"});
    client.deliver("expenses", Provider::StandardWebhooks, id, expense.to_string()).await
}

async fn click(client: &Client<'_>, id: &str, action: &str) -> anyhow::Result<()> {
    let actions = json!([{"action_id": action, "value": id}]);
    let payload = json!({"type": "block_actions", "trigger_id": id, "user": {"id": "U1"}, "actions": actions});
    client.deliver("expense-decisions", Provider::Slack, id, form(&[("payload", &payload.to_string())])).await
}

/// Returns the numbers of cards and payouts.
fn effects(client: &Client<'_>, id: &str) -> [usize; 2] {
    [CARDS, PAYOUTS].map(|path| client.services.writes(path, id).len())
}

async fn expense_is_rejected_at_once(client: &Client<'_>, id: String) -> anyhow::Result<()> {
    click(client, &id, "reject").await?;
    submit_expense(client, &id).await?;
    assert_eq!(client.result_of_webhook("expenses", &id).await?, json!({"status": "rejected", "by": "U1"}));
    assert_eq!(effects(client, &id), [1, 0]);
    Ok(())
}

/// Approves once this many channels have been asked. An outage can make the click too late, but not lose it.
async fn expense_is_approved_after(client: &Client<'_>, id: String, cards: usize) -> anyhow::Result<()> {
    submit_expense(client, &id).await?;
    client.services.await_writes(CARDS, &id, cards).await?;
    click(client, &id, "approve").await?;
    let result = client.result_of_webhook("expenses", &id).await?;
    let clicks = client.events("expense-decisions").await?;
    if clicks.iter().any(|click| click["source_key"] == id && click["signal"]["state"] == "kept") {
        assert_eq!((result, effects(client, &id)), (json!({"status": "expired"}), [2, 0]));
    } else {
        assert_eq!((result, effects(client, &id)[1]), (json!({"status": "paid", "by": "U1", "payout": id}), 1));
    }
    Ok(())
}

async fn expense_expires(client: &Client<'_>, id: String) -> anyhow::Result<()> {
    submit_expense(client, &id).await?;
    assert_eq!(client.result_of_webhook("expenses", &id).await?, json!({"status": "expired"}));
    assert_eq!(effects(client, &id), [2, 0]);
    Ok(())
}

/// Returns the TwiML for an incoming call.
async fn ring(client: &Client<'_>, call: &str, from: &str) -> anyhow::Result<String> {
    let path = format!("/in/{TENANT}/twilio-call");
    let response = client.post_as_twilio(&path, call, &[("CallSid", call), ("From", from)]).await?;
    assert!(response.status == 200 && response.headers["content-type"] == "text/xml", "{response:?}");
    Ok(String::from_utf8(response.body.into())?)
}

async fn call_is_connected_and_logged(client: &Client<'_>, call: String) -> anyhow::Result<()> {
    // After an outage, the first response may be the fallback.
    let answer = async || ring(client, &call, KNOWN_CALLER).await;
    let twiml = wait::until("the flow answers", answer, |twiml| !twiml.contains("front desk")).await?;
    assert!(twiml.contains("Hello Ada &#38; Co") && twiml.contains("+15005550001"), "{twiml}");
    let path = twiml.split('"').find_map(|part| part.strip_prefix(PUBLIC_URL)).context("no callback URL")?;
    let report = client.post_as_twilio(path, &call, &[("CallStatus", "completed"), ("CallDuration", "42")]).await?;
    // A kill may have swallowed the response to the request that used the URL.
    assert!(report.status == 202 || report.status == 409, "{report:?}");

    assert_eq!(client.result_of_webhook("twilio-call", &call).await?, json!({"status": "completed"}));
    let logged = format!(r#"{{"call":"{call}","status":"completed","seconds":42}}"#);
    assert_eq!(client.services.writes("/crm/contacts/ada/calls", &call), [logged]);
    Ok(())
}

async fn unknown_caller_gets_the_front_desk(client: &Client<'_>, call: String) -> anyhow::Result<()> {
    assert!(ring(client, &call, "+15005550009").await?.contains("front desk"));
    assert_eq!(client.result_of_webhook("twilio-call", &call).await?, json!({"status": "unknown-caller"}));
    Ok(())
}
