//! Fair scheduling and admission control, as pure state machines.
//!
//! The timeline and the publisher use them to decide which message is sent next, and the claim scheduler to decide
//! which run executes next. Here, a lane is a [Destination Lane](crate::model::destination_lane).
//!
//! An [endpoint](crate::model::destination_lane::EndpointName) can have many lanes: *ordered* ones, which send one
//! message at a time, and unordered ones.
//!
//! - [`Drr`] (deficit round robin) shares service over a tree of weighted keys; [`FairShare`] applies it to executors.
//! - [`PermitAllocator`] shares the in-flight limits of a host and its shards between tenants and destinations.
//! - [`DestinationLane`] decides whether a lane may send; [`Endpoint`] holds the circuit breaker and backoff that lanes
//!   share.
//! - [`SharedLimits`] bound the unordered lanes of an endpoint together. Unless a limit is configured, they adapt to
//!   the load that its API can take.
//! - [`WriteGuard`] stops the writes that an outage would leave uncertain; [`Withholding`] says for how long.
//! - [`Layout`] assigns executors to queue classes.
//! - [`assign_shards`] assigns shards to hosts; [`ShardEpoch`] identifies one host's lease of a shard, so that an
//!   attempt in flight stays with its sender when the shard moves.
//! - [`WorkScheduler`] picks a shard's next work class; [`ResourcePressure`] limits its claims when resources run low.
//!
//! Invariants:
//! - There is no I/O, clock or randomness: the same calls produce the same decisions.
//! - The cost of a decision is independent of the number of lanes, except for choosing where a round robin starts
//!   and for shard placement.

mod adaptive;
mod block_reason;
mod circuit;
mod drr;
mod endpoint;
mod envelope;
mod fair_share;
mod handover;
mod health;
mod lane;
mod permits;
mod placement;
mod pressure;
mod shape;
mod shared_limits;
#[cfg(any(test, feature = "test-util"))]
mod testing;
mod turn;
mod withholding;
mod work;
mod write_guard;

pub use adaptive::{LimitReason, Load};
pub use block_reason::BlockReason;
pub use circuit::{AttemptHealth, AttemptKind, Circuit, CircuitPolicy, CircuitRejection};
pub use drr::{Drr, DrrOptions, DrrStart, MESSAGE_DRR_OPTIONS, WEIGHT_MAX};
pub use endpoint::{Endpoint, Pick};
pub use envelope::{Envelope, HostLoad};
pub use fair_share::FairShare;
pub use handover::{Liveness, ShardEpoch};
pub use health::{DeliveryError, LaneHealth};
pub use lane::{DestinationLane, InheritedPermit, Permit};
pub use permits::{InFlightLimits, POLL_INTERVAL, PermitAllocator, StreamId, StreamSpec};
pub use placement::assign_shards;
pub use pressure::{
    DESCRIPTORS_FLOOR, DISK_FLOOR, PressureLevel, RESOURCE_COUNT, Resource, ResourcePressure, unrecorded_attempts_level,
};
pub use shape::{Layout, Profile, Rotation, Shape};
pub use shared_limits::{Demand, SharedLimits};
#[cfg(any(test, feature = "test-util"))]
pub use testing::{Share, work_until};
pub use turn::{MESSAGE_COST_MAX, Offer, Turn, TurnLimits, message_cost};
pub use withholding::Withholding;
pub use work::{Amount, WORK_CLASS_COUNT, WorkClass, WorkPlan, WorkPlanError, WorkScheduler, WorkShare};
pub use write_guard::{
    GuardChange, GuardEvent, GuardId, GuardTicket, GuardUpdate, GuardWatch, Passage, Witness, WriteGuard,
};
