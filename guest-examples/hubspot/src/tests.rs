use forebay_sdk::testing::{TestHost, event};
use forebay_sdk::{Event, Output};

use super::*;

fn change(kind: &str, id: u64) -> Event {
    let body = json!({
        "eventId": 1, "subscriptionId": 2, "portalId": 3, "appId": 4, "occurredAt": 1_700_000_000_000_i64,
        "subscriptionType": kind, "attemptNumber": 0, "objectId": id, "propertyName": "lifecyclestage",
    });
    event(&[], body.to_string())
}

fn payload(output: &Output) -> Value {
    serde_json::from_slice(&output.messages[0].body).unwrap()
}

/// Mock HubSpot API in which only contact 501 exists.
fn provider(reader: &str, request: &HttpRequest) -> HttpResponse {
    assert_eq!((reader, request.method.as_str()), ("contacts", "POST"));
    let body: Value = serde_json::from_slice(&request.body).unwrap();
    assert_eq!(body["properties"], json!(["email", "lastname"]));
    let found = body["inputs"].as_array().unwrap().contains(&json!({ "id": "501" }));
    let contact = json!({ "id": "501", "properties": { "email": "ada@example.com" }, "archived": false });
    let results = if found { vec![contact] } else { Vec::new() };
    HttpResponse::json_body(if found { 200 } else { 207 }, &json!({ "results": results })).unwrap()
}

fn host() -> TestHost {
    TestHost::new().setting("properties", "email, lastname").provider(provider)
}

#[test]
fn change_includes_current_contact() {
    let output = host().flow::<HubSpot>(&change("contact.propertyChange", 501)).unwrap().unwrap();
    let body = payload(&output);
    assert_eq!(body["properties"], json!({ "email": "ada@example.com" }));
    assert_eq!((&body["state"], &body["reason"]), (&json!("present"), &json!("propertyChange lifecyclestage")));
    assert_eq!(output.messages[0].ordering_key.as_deref(), Some("501"));
}

#[test]
fn missing_contact_is_reported_as_gone() {
    let output = host().flow::<HubSpot>(&change("contact.propertyChange", 502)).unwrap().unwrap();
    assert_eq!(payload(&output)["state"], "gone");
}

#[test]
fn deleted_contact_is_not_read() {
    let output = TestHost::new().flow::<HubSpot>(&change("contact.deletion", 501)).unwrap().unwrap();
    assert_eq!(payload(&output)["state"], "gone");
}

#[test]
fn deal_event_is_ignored() {
    assert_eq!(TestHost::new().flow::<HubSpot>(&change("deal.creation", 1)).unwrap(), None);
}
