//! The WorkItem lifecycle: enqueue, claim, finish, replay, drain and sweep.
//!
//! The main operations have one module for the public types (`enqueue`, `claim`, `finish`) and one for the batched
//! transaction (`materialize`, `claiming`, `finalize`).

pub(super) mod create;
pub(super) mod duplicates;
pub(super) mod enqueue;
pub(super) mod erased;
pub(super) mod events;
pub(super) mod keys;
pub(super) mod materialize;
pub(super) mod ordinal;

mod budget;
pub(super) mod candidate;
pub(super) mod claim;
pub(super) mod claiming;
mod crashes;
pub(super) mod fairness;
pub(super) mod followers;
pub(super) mod holds;
pub(super) mod shares;
pub(super) mod survey;

pub(super) mod finalize;
pub(super) mod finish;
pub(super) mod readings;
pub(super) mod tags;

pub(super) mod contention;
pub(super) mod handoff;
pub(super) mod kinship;
pub(super) mod lane;
pub(super) mod projection;
pub(super) mod promotion;
pub(super) mod supersede;

pub(super) mod dead_heads;
pub(super) mod drain;
pub(super) mod moves;
pub(super) mod rebind;
pub(super) mod replay;
pub(super) mod sweep;
pub(super) mod unfinished;
