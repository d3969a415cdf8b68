use forebay_sdk::Event;
use forebay_sdk::testing::{TestHost, event};

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

fn webhook(kind: &str, attempt_count: u32) -> Event {
    let invoice = json!({ "id": "in_1", "attempt_count": attempt_count });
    event(&[], json!({ "type": kind, "data": { "object": invoice } }).to_string())
}

/// Returns a host on which the invoice is open for this many reminders.
fn host(reminders: usize) -> TestHost {
    let invoice = json!({ "status": "open", "customer_email": "ada@example.com" });
    (0..reminders).fold(TestHost::new(), |host, _| host.respond("stripe", 200, &invoice).respond("mail", 202, &()))
}

fn fail_payment(host: &mut TestHost) -> String {
    host.flow(&webhook("invoice.payment_failed", 1)).unwrap().unwrap().result().unwrap()
}

#[test]
fn unpaid_invoice_gets_three_reminders() {
    let mut host = host(3);
    assert_eq!(fail_payment(&mut host), "unpaid");
    assert_eq!((host.requests().len(), host.elapsed()), (6, DAY * 11));
}

#[test]
fn payment_stops_the_reminders_at_once() {
    let mut host = host(2).signal("settled", "in_1", &()).after(DAY * 5);
    assert_eq!(fail_payment(&mut host), "settled");
    assert_eq!((host.requests().len(), host.elapsed()), (4, DAY * 5));
}

#[test]
fn payment_may_be_reported_before_the_failure() {
    let mut host = host(0);
    host.flow(&webhook("invoice.paid", 2)).unwrap();
    assert_eq!(fail_payment(&mut host), "settled");
}

#[test]
fn payment_is_noticed_without_its_webhook() {
    assert_eq!(fail_payment(&mut host(0).respond("stripe", 200, &json!({ "status": "paid" }))), "settled");
}

#[test]
fn later_failures_are_ignored() {
    assert_eq!(host(0).flow(&webhook("invoice.payment_failed", 2)), Ok(None));
}
