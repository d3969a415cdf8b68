//! What a flow adds to its run's *feed*, and the token with which a browser reads that.
//!
//! A feed has *emitted* values, and *streams*: the bodies of responses, as they arrive. Both are stored outside the
//! journal, so no digest or journal replay depends on them.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use super::ids::{EventId, WorkItemId};
use super::keys::digest_parts;
use super::names::{FeedName, ParseNameError};
use super::time::Timestamp;
use crate::json;

/// The header with which a flow names the stream of a request. It is not sent.
pub const STREAM_HEADER: &str = "forebay-stream";

/// Maximum size of an emitted value.
pub const VALUE_BYTES_MAX: usize = 16 * 1_024;
/// Maximum size of all that one execution emits.
pub const EMITTED_BYTES_MAX: u64 = 4 << 20;
/// What an entry of a feed counts besides its value, so that limits on bytes also bound the number of rows.
pub const ENTRY_OVERHEAD_BYTES: u64 = 256;

/// Why a flow cannot emit a value. The messages do not quote it, because it may be a provider's data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EmitError {
    /// Its name is invalid.
    #[error(transparent)]
    Name(#[from] ParseNameError),
    /// It has this many bytes.
    #[error("the emitted value is {0} bytes, which exceeds {VALUE_BYTES_MAX}: emit it in parts, or return it")]
    TooLarge(usize),
    /// It is not JSON, or is nested too deeply.
    #[error("the emitted value is not valid JSON, or is nested more than {} levels deep", json::LEVELS_MAX)]
    NotJson,
    /// The execution has emitted too much.
    #[error("the flow has emitted more than {EMITTED_BYTES_MAX} bytes: emit less, or continue as a new execution")]
    Exhausted,
}

/// A value that a flow has emitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Emitted {
    /// Number of values that its execution has emitted before it. A journal replay counts them again.
    pub index: u32,
    /// Number of steps that the flow had started, which orders the value among the streams.
    pub steps_started: u32,
    /// Its name.
    pub name: FeedName,
    /// JSON of at most [`VALUE_BYTES_MAX`] bytes.
    pub value: Bytes,
}

impl Emitted {
    /// Returns what it counts towards [`EMITTED_BYTES_MAX`] and the tenant's quota.
    pub fn bytes(&self) -> u64 {
        self.value.len() as u64 + ENTRY_OVERHEAD_BYTES
    }

    /// Returns what a retry or an operator's replay has in common with the original, if it emits the same again. Those
    /// keep their Event, whereas a successor has a new one. Feeds store it, so it must never change.
    pub fn digest(&self, chain: WorkItemId, event: EventId) -> [u8; 32] {
        let index = self.index.to_be_bytes();
        digest_parts([
            chain.as_bytes().as_slice(),
            event.as_bytes(),
            &index,
            self.name.as_str().as_bytes(),
            &self.value,
        ])
    }
}

/// Checks and numbers the values that one guest emits.
#[derive(Debug, Default)]
pub struct EmitCounter {
    count: u32,
    bytes: u64,
}

impl EmitCounter {
    /// Accepts the guest's next value.
    ///
    /// # Errors
    ///
    /// Fails if the name or the value is invalid, or a limit is exceeded.
    pub fn accept(&mut self, name: &str, value: Vec<u8>, steps_started: u32) -> Result<Emitted, EmitError> {
        let name = name.parse()?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(EmitError::TooLarge(value.len()));
        }
        json::check(&value).map_err(|_| EmitError::NotJson)?;
        let emitted = Emitted { index: self.count, steps_started, name, value: value.into() };
        self.count += 1;
        self.bytes += emitted.bytes();
        if self.bytes > EMITTED_BYTES_MAX { Err(EmitError::Exhausted) } else { Ok(emitted) }
    }
}

/// The right to read the feeds of one run and its descendants, as whoever has issued it would see them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedGrant {
    /// The run's chain.
    pub run: WorkItemId,
    /// When it ends.
    pub expires_at: Timestamp,
    /// Whether the issuer may see what the flow has computed, rather than only its status.
    pub sees_payloads: bool,
    /// Whether the issuer is limited to the run's tenant.
    pub is_limited: bool,
    /// Whether it excludes the descendants, of which the issuer may see less.
    pub is_run_only: bool,
}

/// A signed [`FeedGrant`]. Nothing is stored for it, so any host can check it without a read.
#[derive(Clone, Copy)]
pub struct FeedToken {
    grant: FeedGrant,
    signature: [u128; 2],
}

const TOKEN_PREFIX: &str = "fbr";

impl FeedGrant {
    /// Signs the grant with a secret that all hosts have, and that may have other uses too.
    pub fn sign(self, secret: &[u8; 32]) -> FeedToken {
        let signature: [u8; 32] = self.mac(secret).finalize().into_bytes().into();
        let halves = signature.as_chunks::<16>().0;
        FeedToken { grant: self, signature: [u128::from_be_bytes(halves[0]), u128::from_be_bytes(halves[1])] }
    }

    fn mac(&self, secret: &[u8; 32]) -> Hmac<Sha256> {
        let mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC accepts a key of any length");
        let expiry = self.expires_at.as_millis().to_be_bytes();
        mac.chain_update(digest_parts([b"feed token".as_slice(), self.run.as_bytes(), &expiry, &[self.flags()]]))
    }

    fn flags(&self) -> u8 {
        u8::from(self.sees_payloads) | (u8::from(self.is_limited) << 1) | (u8::from(self.is_run_only) << 2)
    }
}

impl FeedToken {
    /// Returns the grant if the signature is genuine, even if it has expired.
    pub fn verify(&self, secret: &[u8; 32]) -> Option<FeedGrant> {
        let signature = self.signature.map(u128::to_be_bytes);
        self.grant.mac(secret).verify_slice(signature.as_flattened()).ok().map(|()| self.grant)
    }
}

impl fmt::Display for FeedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { grant, signature: [high, low] } = self;
        let expiry = grant.expires_at.as_millis();
        write!(f, "{TOKEN_PREFIX}.{}.{expiry}.{}.{high:032x}{low:032x}", grant.run, grant.flags())
    }
}

/// A text is not a [`FeedToken`].
#[derive(Debug, thiserror::Error)]
#[error("not the token of a run")]
pub struct InvalidFeedToken;

impl FromStr for FeedToken {
    type Err = InvalidFeedToken;

    fn from_str(text: &str) -> Result<Self, InvalidFeedToken> {
        let parse = || {
            let [TOKEN_PREFIX, run, expiry, flags, signature] = Vec::from_iter(text.splitn(5, '.'))[..] else {
                return None;
            };
            let flags = flags.parse::<u8>().ok().filter(|flags| *flags < 8)?;
            let grant = FeedGrant {
                run: run.parse().ok()?,
                expires_at: Timestamp::from_millis(expiry.parse().ok()?),
                sees_payloads: flags & 1 != 0,
                is_limited: flags & 2 != 0,
                is_run_only: flags & 4 != 0,
            };
            let (high, low) = signature.split_at_checked(32)?;
            Some(Self { grant, signature: [u128::from_str_radix(high, 16).ok()?, u128::from_str_radix(low, 16).ok()?] })
        };
        parse().ok_or(InvalidFeedToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_grants_only_what_was_signed() {
        let run = WorkItemId::from_bytes([1; 16]);
        let grant = FeedGrant {
            run,
            expires_at: Timestamp::from_millis(5),
            sees_payloads: false,
            is_limited: true,
            is_run_only: false,
        };
        let text = grant.sign(&[7; 32]).to_string();
        let verify = |text: &str, secret| text.parse::<FeedToken>().ok()?.verify(&[secret; 32]);
        assert_eq!(verify(&text, 7), Some(grant));
        assert_eq!(verify(&text, 8), None);
        for (from, to) in [(".5.2.", ".6.2."), (".5.2.", ".5.3."), (".5.2.", ".5.6."), ("_01", "_02"), ("fbr", "fbt")] {
            assert_eq!(verify(&text.replacen(from, to, 1), 7), None, "{to}");
        }
        assert_eq!(verify(&text[..text.len() - 40], 7), None);
    }

    #[test]
    fn emitted_values_are_checked_and_bounded() {
        let mut counter = EmitCounter::default();
        let mut accept = |name, value: &[u8]| counter.accept(name, value.to_vec(), 0).map(|emitted| emitted.index);
        assert!(matches!(accept("Draft", b"1"), Err(EmitError::Name(_))));
        assert_eq!(accept("draft", b"{"), Err(EmitError::NotJson));
        assert_eq!(accept("draft", &[b'1'; VALUE_BYTES_MAX + 1]), Err(EmitError::TooLarge(VALUE_BYTES_MAX + 1)));
        for index in 0..EMITTED_BYTES_MAX / (ENTRY_OVERHEAD_BYTES + 1) {
            assert_eq!(accept("draft", b"1"), Ok(index as u32));
        }
        assert_eq!(accept("draft", b"1"), Err(EmitError::Exhausted));
    }
}
