//! Answers a flow's steps from its journal.
//!
//! Every execution starts the guest from the beginning. Each request is compared with the next journal entry, and the
//! guest is stopped at the first one that has none. The comparison does not rely on the guest or its SDK.

use std::ops::Range;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_core::model::event::Header;
use forebay_core::model::failure::{Failure, FailureClass, truncate_message};
use forebay_core::model::pack::Manifest;
use forebay_core::model::step::{JournalEntry, StepRequest};
use sha2::{Digest, Sha256};

use crate::contract::{GuestResult, steps, types};
use crate::output::{bad_output, convert_failure, validate_output, validate_step};
use crate::{Invocation, RunOutcome};

/// Longest delay for which a guest can throttle a destination.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(86_400);

/// The error with which `steps.perform` stops the guest. It carries the result of the execution.
#[derive(Debug, thiserror::Error)]
#[error("the guest was stopped at a step")]
pub(super) struct Stop(pub(super) Result<RunOutcome, Failure>);

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self(Err(failure))
    }
}

/// A guest's position in its journal.
#[derive(Default)]
pub(super) struct JournalCursor {
    entries: Vec<JournalEntry>,
    /// The entries that the guest received last.
    latest: Range<usize>,
    /// Size of the requests and responses so far.
    bytes: usize,
}

impl JournalCursor {
    pub(super) fn new(entries: &[JournalEntry]) -> Self {
        Self { entries: entries.to_vec(), ..Self::default() }
    }

    /// Returns whether an earlier execution of this flow has already passed the current position.
    pub(super) fn is_replaying(&self) -> bool {
        self.has_own_entries_from(self.latest.end)
    }

    /// Inherited entries always precede the flow's own.
    fn has_own_entries_from(&self, index: usize) -> bool {
        self.entries[index..].last().is_some_and(|entry| !entry.inherited)
    }

    /// Returns the entries for `steps`, or stops the guest.
    pub(super) fn advance(&mut self, steps: Vec<steps::Step>, manifest: &Manifest) -> Result<&[JournalEntry], Stop> {
        let (start, limits) = (self.latest.end, &manifest.limits);
        let end = start + steps.len();
        if end > limits.steps as usize {
            return Err(bad_output(format!("requested {end} steps: `limits.steps` is {}", limits.steps)).into());
        }
        let mut requests =
            steps.into_iter().map(|step| validate_step(step, manifest)).collect::<Result<Vec<_>, _>>()?;
        let pairs = self.entries[start..].iter().zip(&requests);
        let matched = pairs.take_while(|(entry, request)| entry.request == **request).count();
        let first = start + matched;

        let responses = self.entries[start..first].iter().filter_map(|entry| entry.outcome.as_ref().ok());
        self.bytes += responses.map(|response| size(&response.headers, &response.body)).sum::<usize>();
        self.bytes += requests.iter().map(|step| step.path.len() + size(&step.headers, &step.body)).sum::<usize>();
        if self.bytes as u64 > limits.journal_bytes {
            let (bytes, limit) = (self.bytes, limits.journal_bytes);
            return Err(
                bad_output(format!("the steps total {bytes} bytes: `limits.journal_kib` allows {limit}")).into()
            );
        }

        let steps = requests.split_off(matched);
        match steps.first() {
            None => {
                self.latest = start..end;
                Ok(&self.entries[start..end])
            }
            Some(request) if self.has_own_entries_from(first) => {
                Err(self.divergence(first, &format!("requests {}", describe(request))).into())
            }
            Some(_) => Err(Stop(Ok(RunOutcome::Suspended { first: first as u32, steps }))),
        }
    }

    /// Validates the result that `run` returned at this position.
    pub(super) fn conclude(
        &self,
        result: GuestResult<types::Output>,
        manifest: &Manifest,
        invocation: Invocation<'_>,
    ) -> Result<RunOutcome, Failure> {
        match result {
            Ok(output) => validate_output(output, self.finish()?, manifest, invocation),
            Err(types::Failure::RetryStep((index, retry))) => self.retry(index, retry),
            Err(failure) => Err(convert_failure(failure)),
        }
    }

    /// Checks that a finished flow used all of its own entries, and returns the number of its steps.
    fn finish(&self) -> Result<u32, Failure> {
        if self.is_replaying() {
            return Err(self.divergence(self.latest.end, "finishes without it"));
        }
        Ok(self.latest.end as u32)
    }

    /// Validates a request to repeat a step. Earlier steps are final, because later ones may depend on their responses.
    fn retry(&self, index: u32, retry: types::Retry) -> Result<RunOutcome, Failure> {
        self.finish()?;
        if !self.latest.contains(&(index as usize)) {
            return Err(bad_output(format!(
                "cannot retry step {index}: check a response before awaiting another step"
            )));
        }
        let delay = retry.delay.map(|millis| Duration::from_millis(millis).min(RETRY_DELAY_MAX));
        Ok(RunOutcome::RetryStep { index, delay, reason: truncate_message(retry.reason) })
    }

    fn divergence(&self, index: usize, actual: &str) -> Failure {
        let recorded = describe(&self.entries[index].request);
        let message = format!(
            "step {index} was {recorded}, but the resumed flow {actual}. Steps must not depend on the attempt number"
        );
        Failure::new(FailureClass::NonDeterministic, message)
    }
}

fn size(headers: &[Header], body: &[u8]) -> usize {
    body.len() + headers.iter().map(|header| header.name.len() + header.value.len()).sum::<usize>()
}

/// Formats a request for an error message. The parts that carry payload data appear only as digests.
fn describe(request: &StepRequest) -> String {
    let StepRequest { destination, method, path, content_type, headers, body, report_uncertain } = request;
    let digest = |bytes: &[u8]| HEXLOWER.encode(&Sha256::digest(bytes)[..4]);
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let options = format!("{content_type}{headers:?}{report_uncertain}");
    let (query, options, body) = (digest(query.as_bytes()), digest(options.as_bytes()), digest(body));
    format!("`{method} {path:.200}` to `{destination}` (query {query}, headers {options}, body {body})")
}
