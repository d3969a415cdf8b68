//! Runs the unit tests of a JavaScript pack, which are a guest of their own.
//!
//! The tests are built as a separate pack with one flow, and so cannot do any I/O. To reach its simulated host, a test
//! starts a step whose body is the request. This module answers that step and resumes the guest. `forebay pack test`
//! calls it once to list the tests, and then once for each test.

use std::time::Duration;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use forebay_api::fixture::Scenario;
use forebay_core::model::journal::Completion;
use forebay_core::model::step::StepResponse;
use forebay_wasm::{Command, Deadline, Invocation, RunOutcome, SegmentEnd};

use super::TestHosts;
use crate::fixture::scenario::{LoadedPack, Player};

/// Number of requests that one test may make to its hosts. Each renews the test's limits.
const REQUESTS_MAX: u32 = 10_000;

/// Calls the flow of `tests` and returns its result. Each of its steps is a request to the [`TestHosts`] of `pack`.
///
/// # Errors
///
/// Fails if the guest traps or exceeds a limit. A failed assertion is part of the result.
pub async fn call(tests: &LoadedPack, pack: &LoadedPack, input: Bytes) -> anyhow::Result<Bytes> {
    let mut hosts = TestHosts::new(pack);
    let event = Player::new(tests, &Scenario::default())?.event(&"test".parse()?, None, input);
    let limit = tests.flow.manifest().limits.deadline;
    let mut segment = tests.flow.run(Invocation::new(&event, 1), &[], Deadline::after(limit)).await;
    for number in 0..REQUESTS_MAX {
        let guest = match segment.end {
            SegmentEnd::Awaits(guest) => guest,
            SegmentEnd::Ended(outcome) => match outcome.map_err(|failure| anyhow!("{failure}"))? {
                RunOutcome::Completed(output) => return Ok(output.result.unwrap_or_default()),
                other => bail!("the test has ended unexpectedly: {other:?}"),
            },
        };
        let [Command::Start(request)] = &segment.commands[..] else { bail!("only a flow can start steps") };
        let outcome = Some(Ok(StepResponse::ok(hosts.answer(request.body()).await)));
        let completion = Completion { number, outcome, at: event.received_at, elapsed: Duration::ZERO };
        let is_replaying_journal = false;
        segment = guest.resume(completion, is_replaying_journal, Deadline::after(limit)).await;
    }
    bail!("the test has called its hosts more than {REQUESTS_MAX} times: does it have an endless loop?")
}
