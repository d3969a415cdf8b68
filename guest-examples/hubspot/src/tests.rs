use forebay_sdk::testing::{TestHost, event};
use forebay_sdk::{Event, Output};

use super::*;

fn change(kind: &str, id: u64) -> Event {
    let body = json!({
        "eventId": 1, "subscriptionId": 2, "portalId": 3, "appId": 4, "occurredAt": 1_700_000_000_000_i64,
        "subscriptionType": kind, "attemptNumber": 0, "objectId": id, "propertyName": "lifecyclestage",
    });
    event(&[], json!([body]).to_string())
}

fn payload(output: &Output) -> Value {
    serde_json::from_slice(&output.messages[0].body).unwrap()
}

#[test]
fn change_includes_current_contact() {
    let found =
        json!({ "results": [{ "id": "501", "properties": { "email": "ada@example.com" }, "archived": false }] });
    let mut host = TestHost::new().setting("properties", "email, lastname").respond("contacts", 200, &found);
    let output = host.flow(&change("contact.propertyChange", 501)).unwrap().unwrap();
    let read: Value = host.requests()[0].json();
    assert_eq!((&read["properties"], &read["inputs"]), (&json!(["email", "lastname"]), &json!([{ "id": "501" }])));
    let body = payload(&output);
    assert_eq!(body["properties"], json!({ "email": "ada@example.com" }));
    assert_eq!((&body["state"], &body["reason"]), (&json!("present"), &json!("propertyChange lifecyclestage")));
    assert_eq!(output.messages[0].ordering_key.as_deref(), Some("501"));
}

#[test]
fn missing_contact_is_reported_as_gone() {
    let mut host = TestHost::new().respond("contacts", 207, &json!({ "results": [] }));
    let output = host.flow(&change("contact.propertyChange", 502)).unwrap().unwrap();
    assert_eq!(payload(&output)["state"], "gone");
}

#[test]
fn deleted_contact_is_not_read() {
    let output = TestHost::new().flow(&change("contact.deletion", 501)).unwrap().unwrap();
    assert_eq!(payload(&output)["state"], "gone");
}

#[test]
fn deal_event_is_ignored() {
    assert_eq!(TestHost::new().flow(&change("deal.creation", 1)).unwrap(), None);
}
