//! A test guest for `make simulate`. Each event reads the record that has its own ID as the key, so the receiver can tell
//! which events a batch read is for. It then reports like a run of `ledger`.

use forebay_sdk::{Connector, Context, Failure, HttpRequest, HttpResponse, Message, Read};
use serde_json::{Value, json};

const READER: &str = "events";

struct Lookup;

forebay_sdk::export!(Lookup);

impl Connector for Lookup {
    fn prepare(ctx: &Context) -> Result<Vec<Read>, Failure> {
        Ok(vec![Read::one(READER, ctx.event().id.clone())])
    }

    fn encode_read(_: &str, keys: &[String]) -> Result<HttpRequest, Failure> {
        HttpRequest::post_json("/lookup", &json!(keys))
    }

    /// The response lists the keys, and each is its own record.
    fn decode_read(_: &str, _: &[String], response: &HttpResponse) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let keys: Vec<String> = response.json()?;
        keys.into_iter().map(|key| Ok((key.clone(), serde_json::to_vec(&key)?))).collect()
    }

    async fn run(ctx: &Context) -> Result<(), Failure> {
        let event = ctx.event();
        assert_eq!(ctx.reading::<String>(READER, &event.id)?.as_ref(), Some(&event.id));
        let operation: Value = event.json()?;
        ctx.send(Message::json("ordered", &json!({"stream": operation["stream"], "seq": operation["seq"]}))?);
        Ok(())
    }
}
