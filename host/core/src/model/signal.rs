//! Signals, which a run can wait for, and the callback URLs that send them.
//!
//! A *signal* is an event that starts no flow, but ends one wait with the same [`SignalAddress`]. A flow can also
//! create a secret callback URL and give it to a provider. A request to that URL becomes a signal whose key derives
//! from the URL's [`CallbackToken`]. A token's secret comes from the host's generator. The guest's random numbers would
//! not do, because an exported fixture reveals them.

use std::fmt;
use std::str::FromStr;

use sha2::{Digest, Sha256};

use super::ids::WorkItemId;
use super::names::{PackName, SignalName, TenantName};

/// The name of the signals that callback URLs send. Nothing else may use it.
pub const CALLBACK_SIGNAL: &str = "callback";

/// The path of a callback URL, up to its token.
pub const CALLBACK_PATH: &str = "/callbacks/";

/// Where a signal goes within a tenant and pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignalAddress {
    /// What the signal means, such as `decision`.
    pub name: SignalName,
    /// What it is about, such as the ID of an expense.
    pub key: String,
}

impl SignalAddress {
    /// Returns the address of the request to the callback URL that ends with `token`. It does not reveal the token.
    pub fn for_callback(token: &CallbackToken) -> Self {
        let digest = Sha256::digest(token.to_string());
        let key = format!("{:032x}", u128::from_be_bytes(std::array::from_fn(|index| digest[index])));
        Self { name: CALLBACK_SIGNAL.parse().expect("the name is valid"), key }
    }

    /// Returns a digest that identifies the address among those of all tenants and packs.
    pub fn digest(&self, tenant: &TenantName, pack: &PackName) -> [u8; 32] {
        // Names contain no slash.
        Sha256::digest(format!("{tenant}/{pack}/{}/{}", self.name, self.key)).into()
    }
}

/// The last segment of a callback URL.
///
/// It names the step that created the URL. The run's journal records the URL as the result of that step, so the host
/// checks a token by comparing it with the recorded one.
#[derive(Clone, Copy)]
pub struct CallbackToken {
    /// The run that created the URL.
    pub run: WorkItemId,
    /// The number of its step.
    pub step: u32,
    secret: u128,
}

/// The error for text that is not a [`CallbackToken`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a callback URL")]
pub struct ParseCallbackError;

impl CallbackToken {
    /// Length of the text form, in hexadecimal digits.
    pub const LENGTH: usize = 72;

    /// Creates the token of a step from unpredictable `entropy`, which other steps may share.
    pub fn new(run: WorkItemId, step: u32, entropy: &[u8]) -> Self {
        let digest = Sha256::new_with_prefix(entropy).chain_update(step.to_be_bytes()).finalize();
        Self { run, step, secret: u128::from_be_bytes(std::array::from_fn(|index| digest[index])) }
    }

    /// Returns the token that `url` ends with.
    ///
    /// # Errors
    ///
    /// Fails unless `url` ends with the callback path and a well-formed token.
    pub fn from_url(url: &str) -> Result<Self, ParseCallbackError> {
        let (_base, token) = url.rsplit_once(CALLBACK_PATH).ok_or(ParseCallbackError)?;
        token.parse()
    }

    /// Returns the URL on a host whose public URL is `base`.
    pub fn url(&self, base: &str) -> String {
        format!("{}{CALLBACK_PATH}{self}", base.trim_end_matches('/'))
    }

    /// Compares two tokens through their digests, so that the time taken reveals nothing about the secret.
    pub fn matches(&self, other: &Self) -> bool {
        SignalAddress::for_callback(self) == SignalAddress::for_callback(other)
    }
}

impl fmt::Display for CallbackToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}{:08x}{:032x}", u128::from_be_bytes(*self.run.as_bytes()), self.step, self.secret)
    }
}

impl fmt::Debug for CallbackToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallbackToken").field("run", &self.run).field("step", &self.step).finish_non_exhaustive()
    }
}

impl FromStr for CallbackToken {
    type Err = ParseCallbackError;

    fn from_str(text: &str) -> Result<Self, ParseCallbackError> {
        if text.len() != Self::LENGTH || !text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(ParseCallbackError);
        }
        let wide = |digits| u128::from_str_radix(digits, 16).map_err(|_| ParseCallbackError);
        Ok(Self {
            run: WorkItemId::from_bytes(wide(&text[..32])?.to_be_bytes()),
            step: u32::from_str_radix(&text[32..40], 16).map_err(|_| ParseCallbackError)?,
            secret: wide(&text[40..])?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{assert_changes_matter, assert_parts_matter};

    const RUN: WorkItemId = WorkItemId::from_bytes([1; 16]);

    #[test]
    fn callback_url_round_trips() {
        let token = CallbackToken::new(RUN, 7, b"entropy");
        let parsed = CallbackToken::from_url(&token.url("https://hooks.example/")).unwrap();
        assert!(parsed.matches(&token) && (parsed.run, parsed.step) == (RUN, 7));
        assert!(!token.matches(&CallbackToken::new(RUN, 7, b"other")));
        assert!(!format!("{token:?}").contains(&token.to_string()[40..]));
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        let token = CallbackToken::new(RUN, 7, b"entropy").to_string();
        for text in ["", &token[1..], &format!("+{}", &token[1..]), &"é".repeat(36), &token.to_uppercase()] {
            assert!(text.parse::<CallbackToken>().is_err(), "{text}");
        }
    }

    #[test]
    fn address_is_scoped_to_its_tenant_and_pack() {
        assert_parts_matter(|[tenant, pack, name, key]| {
            SignalAddress { name: name.parse().unwrap(), key: key.to_owned() }
                .digest(&tenant.parse().unwrap(), &pack.parse().unwrap())
        });
    }

    #[test]
    fn steps_that_share_entropy_have_their_own_secrets_and_addresses() {
        let token = CallbackToken::new(RUN, 7, b"entropy");
        assert_ne!(token.secret, CallbackToken::new(RUN, 8, b"entropy").secret);
        assert_changes_matter(
            &token,
            SignalAddress::for_callback,
            &[|token| token.run = WorkItemId::from_bytes([2; 16]), |token| token.step += 1, |token| token.secret ^= 1],
        );
    }
}
