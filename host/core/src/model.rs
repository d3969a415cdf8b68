//! Domain types: identifiers, time, Events, WorkItems, messages and packs.
//!
//! This module contains only values and pure transitions of the form `transition(state, input, now) -> next state`.
//! Other crates perform the I/O.
//!
//! It must not depend on tokio, sqlx, rocksdb, wasmtime or axum. Values that appear in the API define their JSON form
//! here. Storage formats are defined at their own boundaries.

pub mod account;
pub mod anomaly;
pub mod blob;
pub mod cancellation;
pub mod change_log;
pub mod clock_history;
pub mod connection;
pub mod destination;
pub mod destination_lane;
pub mod erasure_key;
pub mod escape;
pub mod event;
pub mod failure;
pub mod flow;
pub mod form_lists;
pub mod generation;
pub mod handshake;
pub mod hash;
pub mod header;
pub mod headroom;
pub mod idempotence;
pub mod ids;
pub mod journal;
pub mod keys;
pub mod lane;
pub mod lineage;
pub mod message;
pub mod names;
pub mod operational_events;
pub mod origin;
pub mod pack;
pub mod parking;
pub mod progress;
pub mod query;
pub mod queue;
pub mod rate_limit;
pub mod reading;
pub mod record;
pub mod redact;
pub mod redraw;
pub mod response_rule;
pub mod restored;
pub mod retention;
pub mod retry;
pub mod role;
pub mod run_feed;
pub mod run_log;
pub mod run_status;
pub mod same_request;
pub mod signal;
pub mod source_rules;
pub mod sql;
pub mod statements;
pub mod step;
pub mod storage;
pub mod tags;
pub mod tenant;
pub mod time;
pub mod trace;
pub mod url;
pub mod url_mapping;
pub mod verification;
pub mod work_item;
