//! `forebay message send`: a client of the send API, through which an application queues outgoing messages without a
//! flow.
//!
//! A message goes either to one destination, or as a copy to each destination that subscribes to its type.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use forebay_api as api;
use forebay_core::model::names::{DestinationName, MessageType, TenantName};
use forebay_core::model::time::Timestamp;

use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::input::{json_text, parse_header, read};
use crate::output::{NONE, Table};
use forebay_authoring::duration::parse_delay_ms;

const HELP: &str = r#"Examples:
  forebay message send --to crm --body '{"order":7}' --in 2h --idempotency-key order-7
  forebay message send --tenant acme --type invoice.paid --file invoice.json
  forebay message send --batch messages.json

Exit code 4: an idempotency key was already used for a different message."#;

#[derive(Debug, Args)]
#[command(after_help = HELP)]
#[command(group = ArgGroup::new("content").required(true).args(["body", "file", "batch"]))]
#[command(group = ArgGroup::new("target").required(true).multiple(true).args(["to", "event_type", "batch"]))]
pub(crate) struct Arguments {
    /// Tenant; defaults to the token's, or else to `default`
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    #[command(flatten)]
    message: MessageArguments,
    /// File with a request body of the API, {"messages":[…]}; `-` reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "MessageArguments")]
    batch: Option<PathBuf>,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
struct MessageArguments {
    /// Destination; if omitted, every subscriber of --type gets a copy
    #[arg(long, value_name = "DESTINATION", alias = "destination")]
    to: Option<DestinationName>,
    /// Message type
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<MessageType>,
    /// Connection to send it with; required if the tenant has several to the app
    #[arg(long, value_name = "NAME|ID")]
    connection: Option<String>,
    /// The body
    #[arg(long, value_name = "TEXT")]
    body: Option<String>,
    /// File with the body; `-` reads standard input
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Content type; required unless the body is JSON
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// Additional request header; can be repeated
    #[arg(long = "header", value_name = "NAME:VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// Due time (RFC 3339); defaults to now
    #[arg(long, value_name = "TIME")]
    at: Option<Timestamp>,
    /// Delay from now, measured by the host's clock
    #[arg(long = "in", value_name = "DURATION", value_parser = parse_delay_ms, conflicts_with = "at")]
    delay_ms: Option<u64>,
    /// Time from which the message is no longer sent (RFC 3339)
    #[arg(long, value_name = "TIME")]
    expire_at: Option<Timestamp>,
    /// Messages with the same key are delivered in order
    #[arg(long, value_name = "KEY")]
    ordering_key: Option<String>,
    /// Makes the command safe to repeat
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let client = Client::new(&args.host)?;
    let query = Query::new("/api/v1/messages").param("tenant", args.tenant);
    let response = match args.batch {
        Some(file) => client.post_file(query.as_str(), read(&file)?).await?,
        None => client.post_json(query.as_str(), &args.message.into_request()?).await?,
    };
    response.print(&args.host, |response: api::SendResponse| {
        let mut table = Table::new(["MESSAGE", "DESTINATION", "RESULT"]);
        // Each item is one message of the request, with the copies that it has become. It is a duplicate if its
        // idempotency key was already used, in which case nothing new was stored.
        for item in &response.items {
            if item.messages.is_empty() {
                table.row([&NONE, &NONE, &"no subscribers"]);
            }
            for message in &item.messages {
                table.row([&message.id, &message.destination, &if item.duplicate { "duplicate" } else { "stored" }]);
            }
        }
        table.render()
    })
}

impl MessageArguments {
    fn into_request(self) -> Result<api::SendMessage, CliError> {
        let mut body = match self.file {
            Some(file) => read(&file)?,
            None => self.body.unwrap_or_default().into_bytes(),
        };
        // With a content type, the bytes are sent as they are.
        if self.content_type.is_none() {
            let invalid =
                |cause| CliError::Usage(format!("the body is not JSON ({cause}): correct it, or pass --content-type"));
            body = json_text(&body).map_err(invalid)?.into_bytes();
        }
        Ok(api::SendMessage {
            destination: self.to,
            event_type: self.event_type,
            body_base64: Some(data_encoding::BASE64.encode(&body)),
            content_type: Some(self.content_type.unwrap_or_else(|| "application/json".to_owned())),
            headers: self.headers.into_iter().collect(),
            due_at: self.at,
            delay_ms: self.delay_ms,
            expire_at: self.expire_at,
            ordering_key: self.ordering_key,
            idempotency_key: self.idempotency_key,
            connection: self.connection,
            ..api::SendMessage::default()
        })
    }
}
