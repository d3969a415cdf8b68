use std::ops::Range;
use std::time::Duration;

use forebay_sdk::testing::{RunFailure, TestHost, start_event};
use serde_json::{Value, json};

const LATENCY: Duration = Duration::from_secs(1);

fn page(ids: Range<u32>) -> Value {
    json!({ "has_more": ids.end < 130, "data": Vec::from_iter(ids.map(|id| json!({ "id": format!("cus_{id}") }))) })
}

fn run(host: &mut TestHost) -> Result<Value, RunFailure> {
    Ok(host.flow(&start_event("backfill", &()))?.unwrap().result().unwrap())
}

#[test]
fn all_pages_are_copied_ten_customers_at_a_time() {
    let host = TestHost::new().respond("stripe", 200, &page(0..100)).respond("stripe", 200, &page(100..130));
    let status = |index| if index == 7 { 422 } else { 200 };
    let mut host = (0..130).fold(host, |host, index| host.respond("crm", status(index), &()).after(LATENCY));
    assert_eq!(run(&mut host), Ok(json!({ "copied": 129, "rejected": 1 })));
    assert_eq!(host.requests()[101].path, "/v1/customers?starting_after=cus_99&limit=100");
    assert_eq!(host.elapsed(), LATENCY * 13);
}

#[test]
fn unexpected_status_fails_the_run() {
    let mut host = TestHost::new().respond("stripe", 200, &page(0..1)).respond("crm", 403, &());
    assert!(run(&mut host).unwrap_err().message.ends_with("status 403"));
}
