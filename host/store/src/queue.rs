//! The queue of Events and their WorkItems: enqueue, claim, finish, replay, drain and sweep.
//!
//! An *Event* is the immutable record of a webhook or another input, and a *WorkItem* is the queue row of one execution
//! of it. WorkItems with the same source or route can share an *ordering lane*, in which they execute one after another
//! (`lane`, `promotion`). A run can take the events behind it, or replace the run ahead (`collecting`).
//!
//! The main operations have one module for the public types (`enqueue`, `claim`, `finish`) and one for the batched
//! transaction (`materialize`, `claiming`, `finalize`).
//!
//! Operators can execute an Event again (`replay`), and move unfinished runs to another version of their pack
//! (`drain`). `sweep` repairs ordering lanes whose next run was not made ready, and `owners` ends a connection's runs.
//!
//! An app's route first ties a request to the customer's account at the provider (`signatures`), and keeps the events
//! that no tenant can take yet (`parked`). `compat` shares the queue with legacy workers, and `mirrors` decides
//! which side runs an Event.

pub(crate) mod create;
pub(crate) mod duplicates;
pub(crate) mod enqueue;
pub(crate) mod erased;
mod event_key;
pub(crate) mod events;
pub(crate) mod keys;
pub(crate) mod materialize;
pub(crate) mod ordinal;
pub(crate) mod parked;
mod signatures;

mod budget;
pub(crate) mod candidate;
pub(crate) mod claim;
pub(crate) mod claiming;
mod crashes;
pub(crate) mod fairness;
pub(crate) mod followers;
pub(crate) mod postponements;
pub(crate) mod shares;
pub(crate) mod survey;

pub(crate) mod finalize;
pub(crate) mod finish;
pub(crate) mod readings;
pub(crate) mod tags;

pub(crate) mod collecting;
pub(crate) mod contention;
pub(crate) mod handoff;
pub(crate) mod kinship;
pub(crate) mod lane;
pub(crate) mod projection;
pub(crate) mod promotion;
pub(crate) mod supersede;

pub(crate) mod dead_heads;
mod deadlocks;
pub(crate) mod drain;
pub(crate) mod moves;
pub(crate) mod owners;
pub(crate) mod rebind;
pub(crate) mod replay;
pub(crate) mod sweep;
pub(crate) mod unfinished;

pub(crate) mod compat;
pub(crate) mod mirrors;
