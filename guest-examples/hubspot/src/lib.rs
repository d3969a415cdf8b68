//! HubSpot connector. Forwards contact changes to a CRM, with the contact's current properties.
//!
//! HubSpot events do not include the contact, so `prepare` requests it. The host fetches the contacts of up to 100
//! events in one request.

use std::collections::BTreeMap;

use forebay_sdk::{Connector, Context, Failure, HttpRequest, HttpResponse, Message, Read, config};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const DESTINATION: &str = "crm";
const READER: &str = "contacts";
const PROPERTIES: &str = "email";

struct HubSpot;

forebay_sdk::export!(HubSpot);

/// A HubSpot webhook event: <https://developers.hubspot.com/docs/api-reference/webhooks-webhooks-v3/guide>.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Change {
    subscription_type: String,
    /// Absent from association events.
    object_id: Option<u64>,
    occurred_at: i64,
    property_name: Option<String>,
}

/// A contact in a batch read response.
#[derive(Serialize, Deserialize)]
struct Contact {
    id: String,
    #[serde(default)]
    properties: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct Batch {
    results: Vec<Contact>,
}

impl Connector for HubSpot {
    fn prepare(ctx: &Context) -> Result<Vec<Read>, Failure> {
        let change: Change = ctx.event().json()?;
        Ok(match (change.subscription_type.strip_prefix("contact."), change.object_id) {
            // A deleted contact cannot be read.
            (None | Some("deletion" | "privacyDeletion"), _) | (_, None) => Vec::new(),
            (Some(_), Some(contact)) => vec![Read::one(READER, contact.to_string())],
        })
    }

    /// <https://developers.hubspot.com/docs/api-reference/crm-contacts-v3/batch/post-crm-v3-objects-contacts-batch-read>
    fn encode_read(_: &str, keys: &[String]) -> Result<HttpRequest, Failure> {
        let properties = config::get("properties").unwrap_or_else(|| PROPERTIES.to_owned());
        let properties: Vec<&str> = properties.split(',').map(str::trim).collect();
        let inputs: Vec<Value> = keys.iter().map(|id| json!({ "id": id })).collect();
        let body = json!({ "properties": properties, "inputs": inputs });
        HttpRequest::post_json("/crm/v3/objects/contacts/batch/read", &body)
    }

    /// Contacts that do not exist are omitted from the response, which then has status 207.
    fn decode_read(_: &str, _: &[String], response: &HttpResponse) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let batch: Batch = response.json()?;
        batch.results.into_iter().map(|contact| Ok((contact.id.clone(), serde_json::to_vec(&contact)?))).collect()
    }

    async fn run(ctx: &Context) -> Result<(), Failure> {
        let Change { subscription_type, object_id, occurred_at, property_name } = ctx.event().json()?;
        let Some(kind) = subscription_type.strip_prefix("contact.") else {
            return ctx.ignore(format!("`{subscription_type}` is not about a contact"));
        };
        let Some(id) = object_id.map(|id| id.to_string()) else {
            return ctx.ignore(format!("`{subscription_type}` changes no properties"));
        };
        let reason = property_name.map_or_else(|| kind.to_owned(), |property| format!("{kind} {property}"));
        let contact: Option<Contact> = ctx.reading(READER, &id)?;
        let (state, properties) = match contact {
            Some(contact) => ("present", contact.properties),
            None => ("gone", BTreeMap::new()),
        };
        let body = json!({
            "contact": id, "state": state, "reason": reason, "occurred_at": occurred_at, "properties": properties,
        });
        ctx.send(Message::json(DESTINATION, &body)?.ordering_key(id));
        ctx.note(format!("contact is {state}: {reason}"));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
