//! The rules of outbound HTTP that steps, messages and batch reads share.
//!
//! These are the three kinds of outgoing request. A flow awaits a step, the host queues and delivers a message, and a
//! batch read fetches data for several runs before their flows begin.
//!
//! [`Scope`] decides where a request and its redirects may go, and [`Verdict`] what a response means, unless one of
//! the destination's [rules](crate::model::response_rule) matches it. The loop that applies them is
//! `forebay_tenants::exchange`.

mod delay;
mod rule;
mod scope;
mod verdict;

pub use self::delay::{parse_time, retry_after, server_time};
pub use self::scope::{Hop, REDIRECTS_MAX, RedirectError, Redirects, Scope, TargetError, sibling_base};
pub use self::verdict::Verdict;
