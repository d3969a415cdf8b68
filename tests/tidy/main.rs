//! Repository checks that the compiler and Clippy do not cover: documentation, dependencies and releases.
//!
//! The checks scan the working tree as text and assume that the source is formatted with rustfmt.

mod cycles;
mod dependencies;
mod documents;
mod early_returns;
mod features;
mod lifetimes;
mod metrics;
mod patches;
mod probes;
mod providers;
mod readme;
mod releases;
mod source;
mod statements;
mod vocabulary;
