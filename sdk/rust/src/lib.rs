//! Write a connector for Forebay.
//!
//! Implement [`Connector`], pass the type to [`export!`], and build the crate with `forebay pack build`.
//!
//! ```no_run
//! use forebay_sdk::{Connector, Context, Failure};
//! use serde_json::{Value, json};
//!
//! struct Orders;
//!
//! impl Connector for Orders {
//!     async fn run(ctx: &Context) -> Result<(), Failure> {
//!         let order: Value = ctx.event().json()?;
//!         let warehouse = ctx.destination("warehouse");
//!         let pick: Value = warehouse.post("/picks").json(&json!({ "order": order["id"] })).await?.json()?;
//!         ctx.set_state(&pick["id"])
//!     }
//! }
//!
//! forebay_sdk::export!(Orders);
//!
//! // Under `cargo test`, this builds the pack and runs it against stubbed responses.
//! use forebay_sdk::testing::{TestHost, event};
//!
//! let mut host = TestHost::new().respond("warehouse", 201, &json!({ "id": 42 }));
//! host.flow(&event(&[], r#"{"id":7}"#)).unwrap();
//! assert_eq!(host.requests()[0].body, br#"{"order":7}"#);
//! assert_eq!(host.state(), Some(42));
//! ```
//!
//! # Execution model
//!
//! - Each of the operations below is a *step*. The host carries it out and records its outcome. After a restart or a long
//!   wait, it may run the flow again from the start, answering finished steps from the record.
//! - Steps are ordinary futures: they start when they are first awaited, and complete one by one, in a recorded order. Use
//!   [`join`] and [`try_join_all`] to await several, [`race`] for the first of two, and
//!   [`buffer_unordered`](stream::StreamExt::buffer_unordered) to bound the number in flight. They implement
//!   [`FusedFuture`](future::FusedFuture), so `futures::select_biased!` works too.
//! - Dropping a future gives up its steps: a request is aborted, and a sleep, wait or call is withdrawn. That happens
//!   to the loser of a [`race`], at a [timeout](Context::timeout), and to the other futures when [`try_join_all`] or
//!   `?` returns an error. A child that has started goes on, and so does a [detached](Request::detach) request.
//! - Once a run is cancelled, its steps fail. Propagate that with `?`, and clean up in [`Context::compensate`].
//! - The limits on fuel (computation) and time apply between two awaits, so a loop can make thousands of steps.
//! - Messages, timers and state take effect together, when the flow returns `Ok`.
//! - Each call has a fresh instance. Statics are reset, and a panic affects no other run.
//! - The standard library's clocks, random numbers and [`config`] have the same values when the flow is run again.
//! - `println!`, `log` and `tracing` write to the run's log. There are no files, sockets or threads: use
//!   [`Context::client`] and [`spawn`].
//! - A panic or an error that `?` converts fails the run at once, with its line. Return [`Failure::retry`] to have it
//!   retried.
//!
//! # Steps
//!
//! | To | Await | It returns |
//! |---|---|---|
//! | Call an API | [`ctx.destination(name).get(path)`](Context::destination) | [`Response`] |
//! | Request an absolute URL | [`ctx.request(method, url)`](Context::request) | [`Response`] |
//! | Send an [`http::Request`] | [`ctx.fetch(request)`](Context::fetch) | [`http::Response`] |
//! | Sleep | [`ctx.sleep(duration)`](Context::sleep), [`ctx.sleep_until(time)`](Context::sleep_until) | `()` |
//! | Wait for a signal | [`ctx.wait_for(name, key)`](Context::wait_for) | [`Signal`] |
//! | Wait with a timeout | [`ctx.wait_for(name, key).timeout(duration)`](Wait::timeout) | `Option<Signal>` |
//! | Create a one-time URL | [`ctx.callback()`](Context::callback) | [`Callback`] |
//! | Send a signal | [`ctx.signal(name, key, &body)`](Context::signal) | `()` |
//! | Start a child | [`ctx.start(flow, &input)`](Context::start) | Its run ID |
//! | Wait for a child | [`ctx.call::<T>(flow, &input)`](Context::call) | Its [result](Context::set_result) |
//! | Read or change records | [`ctx.records().get::<T>(key)`](Records) and others | `Option<Record<T>>` |
//! | Answer the request | [`ctx.respond(response)`](Context::respond) | `()` |
//!
//! [`Context::flow`] and [`Context::handle`] dispatch the runs that the API or a parent has started.
//! [`Context::continue_as`] goes on in a new execution, without recorded steps. [`Context::sync`] builds a paged sync
//! from these steps.
//!
//! # Numbers
//!
//! JSON numbers are exact in a field of an integer type, up to 128 bits. A `serde_json::Value` is exact for 64-bit integers,
//! and keeps any other number as the nearest `f64`. To pass on a longer decimal unchanged, use a `Box<RawValue>` field.
//! Writing NaN or an infinity fails, unless `serde_json::json!` has already turned it into `null`.

#[doc(hidden)]
pub mod bindings;
mod blob;
mod body;
mod child;
mod client;
mod collect;
mod combinators;
mod context;
mod decode;
mod encode;
mod event;
#[doc(hidden)]
pub mod export;
mod failure;
mod form;
mod host;
mod multipart;
mod output;
mod reads;
mod records;
mod request;
mod respond;
mod response;
mod runtime;
mod scope;
mod sql;
mod step;
mod sync;
mod task;
#[cfg(any(not(target_arch = "wasm32"), feature = "testing"))]
pub mod testing;
mod time;
mod wait;

pub use futures_util::future::{Either, join, join_all, try_join};
#[doc(no_inline)]
pub use futures_util::{future, stream};
#[doc(no_inline)]
pub use http;
// Only for its feature `log`.
use tracing as _;

pub use self::blob::{Blob, BlobReader};
pub use self::body::Body;
pub use self::child::{Call, Start};
pub use self::client::{Client, ClientError, ResponseFuture};
pub use self::collect::{Collect, WhenRunning};
pub use self::combinators::{race, try_join_all};
pub use self::context::Context;
pub use self::event::{Event, Header, Trigger};
pub use self::failure::Failure;
pub use self::form::{Form, escape};
pub use self::host::{clock, config, log, random};
pub use self::multipart::Multipart;
pub use self::output::{Due, Message, Output, StateChange, Successor, Timer};
pub use self::reads::{HttpRequest, HttpResponse, Read, Reading};
pub use self::records::{DeleteRecords, ListRecords, Record, RecordPage, Records, Round, WriteRecords};
pub use self::request::{Destination, Detached, ROUTE_SECRET, Request};
pub use self::respond::Respond;
pub use self::response::{RedirectedTo, Response};
pub use self::scope::Elapsed;
pub use self::sql::{Refusal, Rows};
pub use self::step::StepErrorKind;
pub use self::sync::{PagedSync, SkippedRecord, SyncPage, SyncProgress, SyncReport, Syncer};
pub use self::task::{JoinHandle, TaskOutput, spawn};
pub use self::time::Timestamp;
pub use self::wait::{Callback, SendSignal, Signal, Sleep, Timeout, Wait};

/// The event-handling logic of a pack. The implementing type is never instantiated.
pub trait Connector {
    /// Handles a webhook, a timer, a tick of a schedule or a started flow. Implement it as an `async fn`.
    fn run(ctx: &Context) -> impl Future<Output = Result<(), Failure>>;

    /// Returns the records to fetch in a batch with those of other events. `run` gets them from [`Context::reading`].
    ///
    /// Called only if `pack.toml` declares readers. Changes made through `ctx` are discarded. A *reader* is an API from
    /// which the host fetches many keys with one request.
    fn prepare(ctx: &Context) -> Result<Vec<Read>, Failure> {
        let _ = ctx;
        Ok(Vec::new())
    }

    /// Builds the batch read request for `keys`. Required only if `prepare` requests reads.
    fn encode_read(reader: &str, keys: &[String]) -> Result<HttpRequest, Failure> {
        let _ = keys;
        Err(Failure::reject(format!("this connector has no reader `{reader}`")))
    }

    /// Parses a batch read response into key-record pairs, omitting keys that were not found.
    fn decode_read(reader: &str, keys: &[String], response: &HttpResponse) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let _ = (keys, response);
        Err(Failure::reject(format!("this connector has no reader `{reader}`")))
    }
}

/// Exports a [`Connector`] as the component's entry point. Invoke it once, at the crate root.
// rustfmt does not know `with_types_in` and would undo the indentation.
#[rustfmt::skip]
#[macro_export]
macro_rules! export {
    ($connector:ty) => {
        const _: fn() = $crate::export::assert_connector::<$connector>;
        // A native linker does not accept the export names of the component model.
        #[cfg(target_arch = "wasm32")]
        const _: () = {
            type Exported = $crate::export::Exported<$connector>;
            $crate::bindings::export_component!(Exported with_types_in $crate::bindings);
        };
    };
}
