//! The history of a chaos test or a simulation: what its clients and its receiver (the server that the hosts send to)
//! observed, and which faults were injected. This module defines the records, and writes and reads them.
//!
//! It is stored as JSON Lines, and is the only input of the checker, which gives the verdict. Times are Unix
//! milliseconds on the clock of the driver (the test's own process), which no fault affects.
//!
//! An *operation* is a client's request, and an *effect* is a request that a host sends because of it. A *report* is
//! the message that a test flow emits at its end. A *canary* is a client that no fault is aimed at, and the *rules of
//! progress* limit how long it may wait.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use anyhow::Context;
use clap::ValueEnum;
use forebay_platform::env::Env;
use forebay_testkit::database::Product;
use forebay_testkit::database::cluster::{Replication, Topology};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// The database that a test uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Engine {
    Sqlite,
    Postgres,
    Mariadb,
    Mysql,
    Oceanbase,
    Patroni,
    MariadbReplication,
    Galera,
    GroupReplication,
}

/// What happens to the hosts during a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Campaign {
    /// They suffer faults, of which each kind must be confirmed.
    Chaos,
    /// They run for a long time, with all features in use.
    Soak,
    /// They are replaced by another binary, and back.
    Upgrade,
    /// They have default leases, and are restarted, removed and added as an operator would.
    Deploy,
    /// One host suffers the faults that a seed has chosen, on a simulated machine.
    Simulation,
}

impl Campaign {
    pub(crate) fn has_faults(self) -> bool {
        matches!(self, Self::Chaos | Self::Simulation)
    }
}

/// One line of the history.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) at: i64,
    #[serde(flatten)]
    pub(crate) entry: Entry,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Entry {
    /// The test began.
    Started {
        engine: Engine,
        seed: u64,
        campaign: Campaign,
    },
    /// The hosts are ready, and the rules of progress apply from now on.
    Watching(Terms),
    /// A client is about to send an operation for the first time.
    Submitted(Operation),
    /// A host acknowledged an operation.
    Acknowledged(OperationId),
    /// A host that the load balancer had chosen did not accept a request. Only a deploy records this.
    TurnedAway(String),
    /// A cancellation is about to be sent.
    Cancelling(OperationId),
    /// A host acknowledged a cancellation. If it was retried, an earlier attempt may still be on its way.
    Cancelled {
        id: OperationId,
        was_retried: bool,
    },
    /// Every attempt at a cancellation was refused, so none can still take effect.
    NotCancelled(OperationId),
    /// The cancellation of a run is about to be sent.
    CancellingRun(OperationId),
    /// A host acknowledged the cancellation of a run.
    RunCancelled(OperationId),
    /// The replay of a finished run is about to be requested.
    Replaying(OperationId),
    /// A host acknowledged a replay.
    Replayed(OperationId),
    /// A host acknowledged a later due time.
    Postponed {
        id: OperationId,
        due: i64,
    },
    /// A host did not find the message of an acknowledged operation.
    NotFound(OperationId),
    /// A request reached the receiver.
    Received(Receipt),
    /// The operator is about to resolve a held write: as carried out with `answer`, or else by asking for a retry.
    Resolving {
        effect: Effect,
        answer: Option<u64>,
    },
    /// A request of the pack `chains` reached the receiver.
    FamilyRequest(FamilyRequest),
    /// An activation or a drain of that pack is about to be requested.
    Deploying(Deploy),
    /// A host acknowledged it. If it was retried, an earlier attempt may still be on its way.
    Deployed {
        was_retried: bool,
    },
    /// The receiver got a batch read for the events with these IDs.
    Read {
        events: Vec<String>,
    },
    /// The receiver got the operational event that the database went back in time.
    RewindReported {
        key: String,
    },
    /// Asynchronous replication is about to be cut. The standby will have everything that was committed so far.
    CuttingReplication {},
    /// The primary is dead, all its effects have been recorded, and the standby is about to be promoted.
    RolledBack(Loss),
    /// No host can be unaware of that rewind any more, so the work that it has brought back must stand still.
    Holding {},
    /// The operator is about to release that work.
    Releasing {},
    /// During a recovery, the driver asked whether all hosts are ready.
    Probed {
        are_ready: bool,
    },
    /// Time has passed. Without this, a wait would be judged only when it ends.
    Waited {},
    /// Work has failed for good, according to a notification or to the database of a simulation.
    RunsFailed(String),
    OutageBegan(Outage),
    OutageEnded(Outage),
    FaultStarted(Fault),
    /// `evidence` shows that the fault took effect. Without it, the fault does not count.
    FaultEnded {
        fault: Fault,
        evidence: Option<String>,
    },
    /// A host exited, panicked, failed to recover or responded in a way that no fault excuses.
    Malfunction(String),
    /// A simulated host used more of a resource than its limit allows.
    OverLimit(String),
    /// Something left a simulated host while its cause was not yet on the disk.
    NotDurable(String),
    /// All faults were healed, and the driver waited for everything that was acknowledged before `since`.
    Settled {
        since: i64,
    },
    /// The driver counted something that the test must exercise. If the sum for a name is zero, the test proves
    /// nothing.
    Counted {
        name: String,
        count: usize,
    },
    /// A measurement of a soak has left its limit.
    Degraded(String),
    /// The operations that began before `before` have ended, and the checker need not remember them.
    Expired {
        before: i64,
    },
    /// The test ended normally.
    Finished {},
}

impl Entry {
    /// Returns whether the entry shows that a host is working.
    pub(crate) fn is_traffic(&self) -> bool {
        matches!(self, Self::Acknowledged(_) | Self::Received(_))
    }

    /// Returns whether the entry shows that a run is about to continue.
    pub(crate) fn is_step(&self) -> bool {
        matches!(self, Self::Received(receipt) if receipt.effect.cause.is_step())
    }
}

/// What the rules of progress need to know about a deployment.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Terms {
    pub(crate) hosts: usize,
    pub(crate) shutdown_timeout_ms: i64,
    /// Multiplies the registered bounds and the time that a fault may cost. It is 1 unless the machine is overloaded.
    pub(crate) slowdown: i64,
}

/// An outage of the API behind a destination, which has the default policies.
///
/// It concerns the operations with that [`Target`], except canaries, whose tenant has an API of its own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Outage {
    pub(crate) trouble: Trouble,
    pub(crate) destination: String,
}

/// What goes wrong during an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Trouble {
    /// Requests are never answered, not even after the outage.
    Hang,
    /// Nothing listens, and the open connections are closed.
    Refusal,
    Status(u16),
    /// Connections are closed without a response.
    Reset,
    /// A step gets `200` and a part of the body. The status alone would deliver a message, which gets a part of that.
    Cut,
    /// Two requests in three get `500`.
    Partial,
    /// Each request fails in one of the ways above, other than a refusal.
    Mixture,
    /// The API works, but the tenant has stored a wrong key.
    BadKey,
    /// The API works, but its token endpoint answers with `503`.
    NoTokens,
}

/// What was observed since the cut of replication, and is missing from the standby's tables.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// Acknowledged operations.
    pub(crate) operations: BTreeSet<OperationId>,
    /// Operations with an acknowledged cancellation or postponement. None has both.
    pub(crate) changes: BTreeSet<OperationId>,
    /// Keys of messages and steps that reached the receiver.
    pub(crate) keys: BTreeSet<String>,
}

/// Identifies an operation. Each client has a stream, and submits an operation once the previous one is acknowledged.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct OperationId {
    pub(crate) stream: String,
    pub(crate) seq: u64,
}

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.stream, self.seq)
    }
}

/// How an operation reaches the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Feature {
    /// A webhook for the `ledger` pack.
    Flow,
    /// Like `Flow`, in the queue class `bulk`.
    Bulk,
    /// One of a burst of webhooks, whose flow makes no steps.
    Plain,
    /// Like `Plain`, on a route that runs only the latest of the webhooks that wait.
    Coalesced,
    /// A webhook whose run is replayed once it has finished.
    Replayed,
    /// A webhook that is forwarded.
    Forward,
    /// A message of the send API.
    Send,
    /// A message of the send API with a due time.
    Delayed,
    /// A message to the subscribed destination of a tenant that was created at runtime.
    Tenant,
    /// A signal. Whichever flow consumes it reports it.
    Signal,
    /// A run that is started through the API. It and its child each make a step, and then wait to be cancelled.
    Cancellable,
    /// A message to a destination that has a rate limit.
    Limited,
    /// A message to a destination that takes seconds to respond.
    Slow,
    /// A message to a destination that has regular outages.
    Flaky,
    /// A webhook whose flow gives the response.
    Answer,
    /// A webhook whose flow copies a file that is too large for its journal.
    Blob,
    /// A webhook whose flow needs records from a batch read.
    Read,
    /// A webhook whose flow calls an API with an OAuth2 token that expires within seconds.
    Authorized,
    /// A webhook of an app, for an account that connects later or has just done so.
    App,
    /// A canary's flow with sequential steps on an idle lane.
    DirectCanary,
    /// A canary's flow with more concurrent steps than its lane sends at once.
    QueuedCanary,
    /// A canary's ordered message.
    OrderedCanary,
    /// A canary's flow that writes to a SQL destination.
    SqlCanary,
    /// A canary's flow that sleeps.
    SleepCanary,
    /// A flow whose step takes up to minutes.
    LongCall,
    /// A message, or a flow with one step, that must outlast each [`Outage`] of its API.
    Patient,
    /// A flow whose steps are writes that are not safe to repeat, to an API that ignores idempotency keys.
    Mail,
}

/// The pack that runs the flow of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Language {
    /// The pack `ledger`.
    Rust,
    /// The pack `ts-ledger`.
    TypeScript,
}

impl Language {
    /// Returns the name that a pack or route has in this language.
    pub(crate) fn name(self, name: &str) -> String {
        match self {
            Self::Rust => name.to_owned(),
            Self::TypeScript => format!("ts-{name}"),
        }
    }
}

impl Feature {
    /// Returns whether the operations of a stream must arrive in order.
    pub(crate) fn is_ordered(self) -> bool {
        matches!(self, Self::Flow | Self::Bulk | Self::Plain | Self::Forward | Self::Send | Self::Tenant | Self::App)
            || matches!(self, Self::Patient | Self::Mail)
            || self.is_canary()
    }

    pub(crate) fn is_canary(self) -> bool {
        matches!(
            self,
            Self::DirectCanary | Self::QueuedCanary | Self::OrderedCanary | Self::SqlCanary | Self::SleepCanary
        )
    }
}

/// A client's request. It is also the body of the webhook or message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Operation {
    #[serde(flatten)]
    pub(crate) id: OperationId,
    pub(crate) feature: Feature,
    /// `None` if no pack's code is involved.
    pub(crate) language: Option<Language>,
    /// The time before which it must have no effect. A flow sleeps until then.
    pub(crate) due: Option<i64>,
    /// Instead of sleeping, the flow consumes signals until one of its waits times out at `due`.
    pub(crate) takes_signals: bool,
    /// The flow's steps. Each stage begins when the previous one has ended.
    pub(crate) stages: Vec<Stage>,
    /// The timeout of the steps of `Single` and `Join`. Only some faults can make one attempt take as long.
    pub(crate) timeout_ms: Option<i64>,
    pub(crate) timer: Option<Timer>,
    pub(crate) target: Option<Target>,
}

/// The destination of a message, or of the steps of `Single` and `Join`, that fails only during an [`Outage`].
///
/// The checker measures the waits of the operations that have one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) destination: String,
    /// Time that the receiver takes to answer a step.
    pub(crate) call_ms: i64,
}

impl Target {
    pub(crate) fn new(destination: &str) -> Self {
        Self { destination: destination.to_owned(), call_ms: 0 }
    }
}

impl Operation {
    pub(crate) fn new(feature: Feature, stream: &str, seq: u64) -> Self {
        let id = OperationId { stream: stream.to_owned(), seq };
        let stages = Vec::new();
        Self {
            id,
            feature,
            language: None,
            due: None,
            takes_signals: false,
            stages,
            timeout_ms: None,
            timer: None,
            target: None,
        }
    }

    /// Returns the stage of each step.
    pub(crate) fn steps(&self) -> Vec<usize> {
        let steps = |(index, stage): (usize, &Stage)| vec![index; stage.steps()];
        self.stages.iter().enumerate().flat_map(steps).collect()
    }

    /// Returns the stage of each answer that the flow awaits before the stage `end`.
    pub(crate) fn answers_before(&self, end: usize) -> Vec<usize> {
        let answers = |(index, stage): (usize, &Stage)| vec![index; stage.answers()];
        self.stages.iter().enumerate().take(end).flat_map(answers).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// One step.
    Single,
    /// Two concurrent steps, both of which are awaited.
    Join,
    /// Two concurrent steps. The flow goes on after the first response, and its run ends only after the other.
    Race,
    /// Like `Race`, but the second request hangs, and the loser is aborted.
    Abort,
    /// One step, which hangs and has a short timeout.
    Timeout,
    /// Two concurrent children, both of which are awaited. Each makes one step, and returns the response. One of them
    /// first continues as a new run twice.
    Children,
    /// No step. Two concurrent children each increment a counter in a record, on condition of its version.
    Increments,
    /// No step. The flow continues as a new run, which takes over the remaining stages and the responses so far.
    Continue,
    /// No step. The flow waits for the signal `release`, whose key is the stream.
    Hold,
    /// No step that the receiver sees. The flow inserts a row through a SQL destination.
    Sql,
}

impl Stage {
    fn steps(self) -> usize {
        match self {
            Self::Increments | Self::Continue | Self::Hold | Self::Sql => 0,
            Self::Single | Self::Timeout => 1,
            Self::Join | Self::Race | Self::Abort | Self::Children => 2,
        }
    }

    /// Returns the number of steps whose response the flow uses.
    fn answers(self) -> usize {
        if matches!(self, Self::Race | Self::Abort) { 1 } else { self.steps() }
    }
}

/// A timer that a flow sets or, without a due time, cancels.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Timer {
    pub(crate) name: String,
    pub(crate) due: Option<i64>,
}

/// A request from a host, and the receiver's response.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) effect: Effect,
    /// The `webhook-id`, or a step's idempotency key.
    pub(crate) key: String,
    pub(crate) response: Response,
}

/// A request of the pack `chains`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FamilyRequest {
    pub(crate) family: u64,
    pub(crate) round: u64,
    pub(crate) role: Role,
    /// Identifies the code that has made it. Unlike the number of a generation, it is not used again after a rewind.
    pub(crate) release: u64,
    pub(crate) key: String,
    pub(crate) is_accepted: bool,
}

/// Which of a round's requests a [`FamilyRequest`] is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Role {
    /// The write with which the round begins.
    Round,
    /// Its read, which a drain may repeat.
    Read,
    /// The write of its child's successor.
    Child,
}

/// An activation of `release`, or a drain to it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Deploy {
    pub(crate) release: u64,
    /// The release whose runs are moved, if this is a drain.
    pub(crate) drains: Option<u64>,
}

/// The body of a request from a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Effect {
    /// For a timer, the operation that set it. For a tick, the schedule and the tick's time. For an increment, the
    /// counter and its new value.
    #[serde(flatten)]
    pub(crate) id: OperationId,
    #[serde(default)]
    pub(crate) cause: Cause,
    /// Number of flows of the source up to this one, according to its state.
    pub(crate) count: Option<u64>,
    /// Responses to the flow's earlier steps, in the order in which it saw them.
    #[serde(default)]
    pub(crate) answers: Vec<Answer>,
}

/// The number of a step, and the response to it.
pub(crate) type Answer = (usize, u64);

/// Takes the place of the response to a step that has timed out.
pub(crate) const TIMED_OUT: u64 = 0;
/// Time for which the receiver holds back its response to a request that hangs.
pub(crate) const HANG_MS: i64 = 2_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cause {
    /// The operation itself.
    #[default]
    Request,
    Step(usize),
    /// The step that undoes the step with this number after a cancellation.
    Undo(usize),
    Timer,
    Tick,
    Increment,
    /// The report of a replay. A run cannot tell that it is one, so only the checker assigns this.
    Replay,
}

impl Cause {
    /// Returns whether a run awaits the response.
    pub(crate) fn is_step(self) -> bool {
        matches!(self, Self::Step(_) | Self::Undo(_))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Response {
    /// It took effect. A step gets the number as its answer, which differs for each request. Only the mailer may then
    /// fail to respond with `200`.
    Accepted(u64),
    /// An error status. From the mailer, it is one that rules out an effect.
    Refused,
    /// It had no effect, but the host cannot know that, usually because the response never came in full.
    Dropped,
}

impl Response {
    pub(crate) fn is_accepted(self) -> bool {
        matches!(self, Self::Accepted(_))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    /// The affected host, for the kinds that have one.
    pub(crate) host: usize,
    /// Time from the start of its round.
    pub(crate) delay_ms: u64,
    /// Duration, for the kinds that last.
    pub(crate) duration_ms: u64,
    /// Size of a clock jump.
    pub(crate) jump_ms: i64,
}

impl Fault {
    /// Returns `true` for a jump of a clock that a running host does not follow.
    pub(crate) fn is_large_step(&self) -> bool {
        self.jump_ms.abs() > 2_000
    }
}

/// A kind of fault. An injected one counts only once there is evidence that it took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FaultKind {
    Kill,
    IndexLoss,
    Restart,
    Pause,
    FullDisk,
    ClockJump,
    Rollout,
    ReceiverOutage,
    Partition,
    UnconfirmedCommit,
    DatabaseCrash,
    DatabaseFullDisk,
    DatabaseClockJump,
    HostileTenant,
    Switchover,
    SynchronousFailover,
    AsynchronousFailover,
    WriterLoss,
    NodeLoss,
    RollingRestart,
    HostLeaves,
    HostJoins,
    DatabaseOutage,
    PowerLoss,
    Stall,
    FailedSync,
    FailedCommit,
    Rewind,
    Pressure,
    Drain,
    PausedLanes,
    SlowReceiver,
    SilentReceiver,
    RefusingReceiver,
    QueueingReceiver,
    BrokenConnections,
}

impl Engine {
    /// Returns the topology of a replicated database.
    pub(crate) fn topology(self) -> Option<Topology> {
        match self {
            Self::Sqlite | Self::Postgres | Self::Mariadb | Self::Mysql | Self::Oceanbase => None,
            Self::Patroni => Some(Topology::Patroni(Replication::Asynchronous)),
            Self::MariadbReplication => Some(Topology::MariaDb(Replication::Asynchronous)),
            Self::Galera => Some(Topology::Galera),
            Self::GroupReplication => Some(Topology::GroupReplication),
        }
    }

    pub(crate) fn nodes(self) -> usize {
        match self {
            Self::Sqlite | Self::Postgres | Self::Mariadb | Self::Mysql | Self::Oceanbase => 1,
            Self::Patroni | Self::MariadbReplication => 2,
            Self::Galera | Self::GroupReplication => 3,
        }
    }

    /// Returns the server of a database that is not replicated.
    pub(crate) fn product(self) -> Option<Product> {
        match self {
            Self::Postgres => Some(Product::Postgres),
            Self::Mariadb => Some(Product::MariaDb),
            Self::Mysql => Some(Product::MySql),
            Self::Oceanbase => Some(Product::OceanBase),
            _ => None,
        }
    }

    pub(crate) fn is_installed(self) -> bool {
        self.product().is_none_or(Product::is_installed) && self.topology().is_none_or(|it| it.is_installed())
    }

    /// Returns the faults that must each take effect at least once in a test.
    pub(crate) fn required_faults(self) -> Vec<FaultKind> {
        if self.topology().is_some() { self.replication_faults() } else { self.overlapping_faults() }
    }

    /// Returns the faults of a replicated database, which can only occur one at a time.
    pub(crate) fn replication_faults(self) -> Vec<FaultKind> {
        use FaultKind::*;
        match self {
            Self::Sqlite | Self::Postgres | Self::Mariadb | Self::Mysql | Self::Oceanbase => Vec::new(),
            Self::Patroni | Self::MariadbReplication => vec![Switchover, SynchronousFailover, AsynchronousFailover],
            Self::Galera | Self::GroupReplication => vec![WriterLoss, NodeLoss],
        }
    }

    /// Returns the other faults that apply to this engine.
    pub(crate) fn overlapping_faults(self) -> Vec<FaultKind> {
        use FaultKind::*;
        let mut kinds = vec![Kill, IndexLoss, Restart, Pause, FullDisk, ClockJump, Rollout, ReceiverOutage];
        if self != Self::Sqlite {
            kinds.extend([Partition, UnconfirmedCommit]);
        }
        if self.topology().is_none() {
            kinds.push(HostileTenant);
        }
        if matches!(self, Self::Postgres | Self::Mariadb | Self::Mysql | Self::Oceanbase) {
            kinds.extend([DatabaseCrash, DatabaseClockJump]);
        }
        // InnoDB preallocates so much space that this workload rarely grows a file.
        if self == Self::Postgres {
            kinds.push(DatabaseFullDisk);
        }
        kinds
    }

    /// Returns the fault that steps the clock which decides when a message is due.
    pub(crate) fn trusted_clock_jump(self) -> FaultKind {
        if self == Self::Sqlite { FaultKind::ClockJump } else { FaultKind::DatabaseClockJump }
    }
}

/// A history that is being written.
pub(crate) struct History {
    file: File,
    tail: Mutex<Tail>,
    appended: Notify,
}

/// The part of a history that is in memory.
#[derive(Default)]
struct Tail {
    /// Position of the first record.
    start: usize,
    records: Vec<Record>,
}

impl History {
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        Ok(Self { file: File::create(path)?, tail: Mutex::default(), appended: Notify::new() })
    }

    pub(crate) fn record(&self, entry: Entry) {
        let mut tail = self.tail.lock();
        let record = Record { at: now(), entry };
        let line = serde_json::to_string(&record).expect("records are serializable") + "\n";
        (&self.file).write_all(line.as_bytes()).expect("failed to write the history");
        tail.records.push(record);
        self.appended.notify_waiters();
    }

    /// Returns the records at and after `position` that are still in memory.
    pub(crate) fn since(&self, position: usize) -> MappedMutexGuard<'_, [Record]> {
        MutexGuard::map(self.tail.lock(), |tail| &mut tail.records[position.saturating_sub(tail.start)..])
    }

    /// Frees the memory of the records from before `time`.
    pub(crate) fn discard_before(&self, time: i64) {
        let mut tail = self.tail.lock();
        let count = tail.records.partition_point(|record| record.at < time);
        tail.records.drain(..count);
        tail.start += count;
    }

    /// Returns the index of the next record.
    pub(crate) fn position(&self) -> usize {
        let tail = self.tail.lock();
        tail.start + tail.records.len()
    }

    /// Waits until an entry at or after `position` satisfies `condition`.
    pub(crate) async fn wait_for(&self, mut position: usize, condition: impl Fn(&Entry) -> bool) {
        loop {
            let (appended, end) = (self.appended.notified(), self.position());
            if self.since(position).iter().any(|record| condition(&record.entry)) {
                return;
            }
            position = end;
            appended.await;
        }
    }
}

/// Passes each record of a history file to `consume`.
pub(crate) fn read(path: &Path, mut consume: impl FnMut(Record)) -> anyhow::Result<()> {
    let file = File::open(path).with_context(|| format!("reading {}", path.display()))?;
    for (line, number) in BufReader::new(file).lines().zip(1..) {
        consume(serde_json::from_str(&line?).with_context(|| format!("{}:{number}", path.display()))?);
    }
    Ok(())
}

pub(crate) fn now() -> i64 {
    Env::system().now().as_millis()
}
