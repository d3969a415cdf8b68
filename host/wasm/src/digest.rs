//! Computes the digest of a flow's output, which is stored with its run.
//!
//! A *verification* later executes the flow again from its recorded steps, and compares the digests to find out whether
//! the flow is deterministic. Stored digests outlive upgrades, so the encoding must never change.

use forebay_core::model::time::Due;
use sha2::{Digest, Sha256};

use super::{EmittedMessage, FlowOutput, RunOutcome, StateChange, TimerChange};

impl RunOutcome {
    /// Returns the digest of the output, or `None` if the flow has no output.
    pub fn digest(&self) -> Option<[u8; 32]> {
        match self {
            Self::Ignored { reason } => Some(ignored_digest(reason)),
            Self::Completed(output) => Some(output.digest()),
            Self::Cancelled { .. } | Self::Unanswered | Self::RetryStep { .. } => None,
        }
    }
}

/// Returns the output digest of an event that was ignored for `reason`.
pub fn ignored_digest(reason: &str) -> [u8; 32] {
    let mut digest = OutputDigest::new("ignored");
    digest.text(reason);
    digest.finish()
}

impl FlowOutput {
    /// Returns a digest of the output that is stable across machines and host versions.
    pub fn digest(&self) -> [u8; 32] {
        let Self { note, result, messages, timers, state, steps } = self;
        let mut digest = OutputDigest::new("ran");
        digest.optional(note.as_deref().map(str::as_bytes));
        digest.number(messages.len() as u64);
        for message in messages {
            digest.message(message);
        }
        digest.number(timers.len() as u64);
        for timer in timers {
            digest.timer(timer);
        }
        digest.number((*steps).into());
        match state {
            // The encoding of an unchanged state is empty. That is unambiguous, since only a tagged result can follow.
            StateChange::Keep => {}
            StateChange::Set(state) => digest.optional(Some(state)),
            StateChange::Delete => digest.optional(None),
        }
        if let Some(result) = result {
            // The tag differs from those of a state change.
            digest.0.update([2]);
            digest.bytes(result);
        }
        digest.finish()
    }
}

/// SHA-256 over length-prefixed values, so that different sequences never share an encoding.
struct OutputDigest(Sha256);

impl OutputDigest {
    fn new(kind: &str) -> Self {
        let mut digest = Self(Sha256::new_with_prefix("forebay output 1"));
        digest.text(kind);
        digest
    }

    fn finish(self) -> [u8; 32] {
        self.0.finalize().into()
    }

    fn number(&mut self, number: u64) {
        self.0.update(number.to_be_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.update(bytes);
    }

    fn text(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    fn optional(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            None => self.0.update([0]),
            Some(bytes) => {
                self.0.update([1]);
                self.bytes(bytes);
            }
        }
    }

    fn time(&mut self, kind: u8, millis: u64) {
        self.0.update([kind]);
        self.number(millis);
    }

    fn message(&mut self, message: &EmittedMessage) {
        let EmittedMessage { destination, body, content_type, headers, ordering_key, idempotency_key, due, expire_at } =
            message;
        self.text(destination.as_str());
        self.bytes(body);
        self.text(content_type);
        self.number(headers.len() as u64);
        for header in headers {
            self.text(&header.name);
            self.bytes(&header.value);
        }
        self.optional(ordering_key.as_deref().map(str::as_bytes));
        self.optional(idempotency_key.as_deref().map(str::as_bytes));
        self.due(*due);
        match expire_at {
            None => self.0.update([0]),
            Some(at) => self.time(1, at.as_millis().cast_unsigned()),
        }
    }

    fn timer(&mut self, timer: &TimerChange) {
        match timer {
            TimerChange::Set { name, body, due } => {
                self.text(name);
                self.optional(Some(body));
                self.due(*due);
            }
            TimerChange::Cancel { name } => {
                self.text(name);
                self.optional(None);
            }
        }
    }

    fn due(&mut self, due: Due) {
        match due {
            Due::Now => self.time(0, 0),
            Due::After(delay) => self.time(1, u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
            Due::At(at) => self.time(2, at.as_millis().cast_unsigned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forebay_core::model::header::Header;
    use forebay_core::model::time::Timestamp;
    use forebay_core::testing::{assert_changes_matter, assert_parts_matter};

    use super::*;

    fn output(message: EmittedMessage) -> FlowOutput {
        FlowOutput {
            note: None,
            result: None,
            messages: vec![message],
            timers: Vec::new(),
            state: StateChange::Keep,
            steps: 0,
        }
    }

    fn message([destination, body, content_type, name, value, ordering, idempotency]: [&str; 7]) -> EmittedMessage {
        EmittedMessage {
            destination: destination.parse().unwrap(),
            body: body.to_owned().into(),
            content_type: content_type.to_owned(),
            headers: vec![Header { name: name.to_owned(), value: value.to_owned().into() }],
            ordering_key: Some(ordering.to_owned()),
            idempotency_key: Some(idempotency.to_owned()),
            due: Due::Now,
            expire_at: None,
        }
    }

    fn timer(name: &str, body: &'static str, due: Due) -> TimerChange {
        TimerChange::Set { name: name.to_owned(), body: body.into(), due }
    }

    #[test]
    fn digest_covers_the_whole_output() {
        assert_ne!(ignored_digest("a"), ignored_digest("b"));
        assert_parts_matter(|parts| output(message(parts)).digest());
        assert_changes_matter(
            &output(message(["a"; 7])),
            FlowOutput::digest,
            &[
                |output| output.note = Some("a".into()),
                |output| output.note = Some("b".into()),
                |output| output.result = Some("a".into()),
                |output| output.result = Some("b".into()),
                |output| output.state = StateChange::Set("a".into()),
                |output| output.state = StateChange::Set("b".into()),
                |output| output.state = StateChange::Delete,
                |output| output.steps = 1,
                |output| output.messages.clear(),
                |output| output.messages[0].due = Due::After(Duration::from_millis(1)),
                |output| output.messages[0].due = Due::After(Duration::from_millis(2)),
                |output| output.messages[0].due = Due::At(Timestamp::from_millis(1)),
                |output| output.messages[0].due = Due::At(Timestamp::from_millis(2)),
                |output| output.messages[0].expire_at = Some(Timestamp::from_millis(1)),
                |output| output.messages[0].expire_at = Some(Timestamp::from_millis(2)),
                |output| output.timers.push(timer("a", "", Due::Now)),
                |output| output.timers.push(timer("b", "", Due::Now)),
                |output| output.timers.push(timer("a", "a", Due::Now)),
                |output| output.timers.push(timer("a", "", Due::After(Duration::from_millis(1)))),
                |output| output.timers.push(TimerChange::Cancel { name: "a".into() }),
                |output| output.timers.push(TimerChange::Cancel { name: "b".into() }),
            ],
        );
    }
}
