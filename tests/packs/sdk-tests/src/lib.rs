//! The tests of the Rust SDK's flows.
//!
//! Each test contains its flow, in `run!`. The build of the pack therefore compiles the tests too, as functions that
//! nothing calls, and each flow registers itself under its place in the source.
#![cfg_attr(not(test), allow(dead_code, reason = "the pack needs only the flows within the tests"))]

use std::time::Duration;

use forebay_sdk::future::{FutureExt, LocalBoxFuture};
use forebay_sdk::stream::{StreamExt, TryStreamExt};
use forebay_sdk::testing::{RunFailure, TestHost, event, start_event};
use forebay_sdk::*;

const SECOND: Duration = Duration::from_secs(1);

struct Flow {
    place: &'static str,
    run: fn(&Context) -> LocalBoxFuture<'_, Result<(), Failure>>,
}

inventory::collect!(Flow);

/// Runs the body as a flow of the pack, and returns its output.
macro_rules! flow {
    ($host:expr, $input:expr, |$ctx:ident| $body:expr) => {{
        const PLACE: &str = concat!(module_path!(), ":", line!(), ":", column!());
        inventory::submit!(Flow { place: PLACE, run: |$ctx| Box::pin(async move { $body }) });
        start(&mut $host, PLACE, &$input)
    }};
}

/// Runs the body as a flow of the pack, and returns its value as JSON.
macro_rules! run {
    ($host:expr, |$ctx:ident| $body:expr) => {
        flow!($host, (), |$ctx| $ctx.set_result(&$body)).map(|output| String::from_utf8(output.value.unwrap()).unwrap())
    };
}

mod requests;
mod rules;
mod tasks;
mod waiting;

#[track_caller]
fn start(host: &mut TestHost, place: &str, input: &impl serde::Serialize) -> Result<Output, RunFailure> {
    *host = std::mem::take(host).setting("flow", place);
    host.flow(&Event { source_key: Some("source".to_owned()), ..start_event("test", input) }).map(Option::unwrap)
}

struct Tests;

export!(Tests);

impl Connector for Tests {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        if ctx.event().route != "test" {
            return ctx.ignore("a child");
        }
        let place = config::get("flow").unwrap();
        (inventory::iter::<Flow>().find(|flow| flow.place == place).unwrap().run)(ctx).await
    }
}
