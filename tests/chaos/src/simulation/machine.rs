//! The simulated machine: it decides when each task of the host runs, how long its work takes and what its clock shows.
//!
//! Everything runs on one tokio runtime with a paused clock, which jumps to the next timer whenever no task is ready.
//! Tokio's order of tasks is fixed, so the machine varies it: before a poll, it may send a task to the back of the queue,
//! or let it sleep. The sleeps of the threads that commit and sync stand for the time that those take.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::Thread;
use std::time::Duration;

use forebay_core::model::headroom::Headroom;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Clock, Env, SeededEntropy, Simulator, Work};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use super::allocator::IS_OUTSIDE_HOST;
use super::hash_keys;
use super::network::Network;
use super::scenario::{Scenario, Timing};
use super::trace::Trace;

/// The wall-clock time at which every simulation begins: 2030-01-01.
const START: Timestamp = Timestamp::from_millis(1_893_456_000_000);
/// The memory and the disk of a machine that is under no pressure.
pub(super) const AMPLE: Headroom = Headroom { free: 32 << 30, total: 64 << 30 };
/// Longest sleep of a task that has lost its core for a moment, and of one that is [stalled](Machine::stalled).
const PREEMPTION_MS_MAX: u64 = 20;
const STALL_MS_MAX: u64 = 700;
/// Most turns of a millisecond that a long computation takes. Simulated time stands still while a guest is polled.
const LONG_TURNS_MAX: usize = 100;
/// A few take longer than a response may stay unrecorded.
const OVERLONG_TURNS: usize = 1_100;
/// Number of polls at one instant from which the host counts as spinning. Time would never advance.
const POLLS_PER_INSTANT_MAX: u64 = 200_000;

/// The names of the host's threads that commit and sync.
pub(super) const WRITER: &str = "store-writer";
pub(super) const SYNCER: &str = "store-sync";

static MACHINE: OnceLock<Machine> = OnceLock::new();

thread_local! {
    /// The process and the name of the task that is running. The driver's tasks have neither.
    static CURRENT: RefCell<Option<(Arc<Process>, Arc<str>)>> = const { RefCell::new(None) };
    static IS_BLOCKED: Cell<bool> = const { Cell::new(false) };
}

/// Called after each poll of a task, with its name.
type Observer = Box<dyn Fn(&str) + Send + Sync>;

pub(super) struct Machine {
    pub(super) network: Network,
    pub(super) trace: Trace,
    /// What the host's wall clock is ahead of the driver's.
    pub(super) clock_jump_ms: Arc<AtomicI64>,
    pub(super) headroom: Mutex<Headroom>,
    /// The tasks whose names begin with this are slow.
    pub(super) stalled: Mutex<Option<&'static str>>,
    pub(super) observer: OnceLock<Observer>,
    started_at: Instant,
    cores: usize,
    timing: Timing,
    rng: Mutex<StdRng>,
    entropy: Arc<SeededEntropy>,
    last_task: AtomicU64,
    /// The instant of the latest poll, and the number of polls at that instant.
    polls: Mutex<(Duration, u64)>,
}

/// The tasks of one start of the host.
#[derive(Default)]
pub(super) struct Process(Mutex<ProcessState>);

#[derive(Default)]
struct ProcessState {
    status: Status,
    /// A task has no waker before its first poll.
    tasks: BTreeMap<u64, Option<Waker>>,
    /// Pauses the process after the next poll of a task whose name begins with this.
    breakpoint: Option<(&'static str, oneshot::Sender<()>)>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Status {
    #[default]
    Running,
    Paused,
    Killed,
}

impl Machine {
    /// Creates the machine, and puts this process on it. Must be called on the simulation's runtime.
    pub(super) fn install(scenario: &Scenario, trace: Trace, rng: &mut StdRng) -> &'static Self {
        let machine = MACHINE.get_or_init(|| Self {
            network: Network::new(scenario, StdRng::from_rng(rng)),
            trace,
            clock_jump_ms: Arc::default(),
            headroom: Mutex::new(AMPLE),
            stalled: Mutex::default(),
            observer: OnceLock::new(),
            started_at: env::instant(),
            cores: scenario.cores,
            timing: scenario.timing,
            rng: Mutex::new(StdRng::from_rng(rng)),
            entropy: Arc::new(SeededEntropy::new(rng.random())),
            last_task: AtomicU64::new(0),
            polls: Mutex::default(),
        });
        env::simulate(machine);
        IS_OUTSIDE_HOST.set(true);
        machine
    }

    /// Returns the simulated time since the start.
    pub(super) fn elapsed(&self) -> Duration {
        env::instant() - self.started_at
    }

    /// Runs a future of the driver, and calls the observer after each of its polls.
    pub(super) async fn observe<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        std::future::poll_fn(|context| {
            let poll = future.as_mut().poll(context);
            self.after_poll("driver");
            poll
        })
        .await
    }

    fn after_poll(&self, name: &str) {
        let now = self.elapsed();
        self.trace.record_poll(now, name);
        let mut polls = self.polls.lock();
        *polls = (now, if polls.0 == now { polls.1 + 1 } else { 0 });
        assert!(polls.1 < POLLS_PER_INSTANT_MAX, "`{name}` and others keep running without waiting for anything");
        drop(polls);
        if let Some(observer) = self.observer.get() {
            observer(name);
        }
    }

    fn is_stalled(&self, name: &str) -> bool {
        self.stalled.lock().is_some_and(|prefix| name.starts_with(prefix))
    }

    /// Decides what the task `name` has to wait for before its next poll.
    fn hold(&self, name: &str) -> Option<BoxFuture<'static, ()>> {
        let Timing { commit_ms_max, sync_ms_max, reordering, preemption, .. } = self.timing;
        let mut rng = self.rng.lock();
        let sleep_ms_max = match name {
            _ if self.is_stalled(name) => STALL_MS_MAX,
            WRITER => commit_ms_max,
            SYNCER => sync_ms_max,
            _ if rng.random_bool(preemption) => PREEMPTION_MS_MAX,
            _ => 0,
        };
        match rng.random_range(0..=sleep_ms_max) {
            0 => rng.random_bool(reordering).then(|| tokio::task::yield_now().boxed()),
            millis => Some(env::sleep(Duration::from_millis(millis)).boxed()),
        }
    }
}

impl Simulator for Machine {
    fn env(&self) -> Env {
        let jump_ms = if current_task().is_some() { Arc::clone(&self.clock_jump_ms) } else { Arc::default() };
        let clock = SimulatedClock { started_at: self.started_at, jump_ms };
        Env::new(Arc::new(clock), Arc::clone(&self.entropy) as _)
    }

    fn cores(&self) -> usize {
        self.cores
    }

    fn headroom(&self) -> Headroom {
        *self.headroom.lock()
    }

    fn schedule(&self, name: &str, future: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let machine = MACHINE.get().expect("the machine is installed");
        let Some((process, _)) = CURRENT.with_borrow(Clone::clone) else { return machine.observe(future).boxed() };
        let id = self.last_task.fetch_add(1, Ordering::Relaxed);
        process.0.lock().tasks.insert(id, None);
        Task { machine, process, id, name: name.into(), future: Some(future), hold: None }.boxed()
    }

    fn delay(&self, work: Work) -> BoxFuture<'static, ()> {
        let millis_max = match work {
            _ if IS_BLOCKED.get() => return async {}.boxed(),
            Work::Guest if current_task().is_some_and(|name| self.is_stalled(&name)) => STALL_MS_MAX,
            Work::Guest if self.rng.lock().random_bool(self.timing.preemption) => {
                let mut rng = self.rng.lock();
                let turns = if rng.random_ratio(1, 8) { OVERLONG_TURNS } else { rng.random_range(1..=LONG_TURNS_MAX) };
                return stream::iter(0..turns).for_each(|_| env::sleep(Duration::from_millis(1))).boxed();
            }
            Work::Guest => self.timing.guest_ms_max,
            Work::Handoff => self.timing.handoff_ms_max,
        };
        match self.rng.lock().random_range(0..=millis_max) {
            0 => async {}.boxed(),
            millis => env::sleep(Duration::from_millis(millis)).boxed(),
        }
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        let was_blocked = IS_BLOCKED.replace(true);
        let signal = Arc::new(Signal { is_set: AtomicBool::new(false), thread: std::thread::current() });
        let waker = Waker::from(Arc::clone(&signal));
        let mut future = pin!(unconstrained(future));
        let mut complete = || {
            while future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                while !signal.is_set.swap(false, Ordering::Acquire) {
                    std::thread::park();
                }
            }
        };
        if was_blocked {
            complete()
        } else {
            hash_keys::in_fixed_range(complete)
        }
        IS_BLOCKED.set(was_blocked);
    }

    fn connect(&self, address: SocketAddr) -> io::Result<DuplexStream> {
        // The network outlives the process that connects.
        as_task(None, || self.network.connect(address))
    }

    fn listen(&self, address: SocketAddr) -> (SocketAddr, mpsc::UnboundedReceiver<DuplexStream>) {
        self.network.listen(address)
    }
}

/// Returns the name of the host's task that is running.
pub(super) fn current_task() -> Option<Arc<str>> {
    CURRENT.with_borrow(|current| current.as_ref().map(|(_, name)| Arc::clone(name)))
}

fn as_task<T>(task: Option<(Arc<Process>, Arc<str>)>, action: impl FnOnce() -> T) -> T {
    let was_outside = IS_OUTSIDE_HOST.replace(task.is_none());
    let previous = CURRENT.replace(task);
    let output = action();
    CURRENT.set(previous);
    IS_OUTSIDE_HOST.set(was_outside);
    output
}

impl Process {
    /// Starts a process. All tasks that `main` spawns belong to it.
    pub(super) fn start(main: impl Future<Output = ()> + Send + 'static) -> Arc<Self> {
        let process = Arc::<Self>::default();
        as_task(Some((Arc::clone(&process), "main".into())), || env::spawn("main", main));
        process
    }

    /// Stops all tasks, as SIGSTOP does.
    pub(super) fn pause(&self) {
        self.set_status(Status::Paused);
    }

    /// Pauses right after the next poll of a task whose name begins with `name`, or else after `timeout`.
    pub(super) async fn pause_after(&self, name: &'static str, timeout: Duration) {
        let (sender, reached) = oneshot::channel();
        self.0.lock().breakpoint = Some((name, sender));
        let _ = tokio::time::timeout(timeout, reached).await;
        self.pause();
    }

    pub(super) fn resume(&self) {
        self.set_status(Status::Running);
    }

    /// Drops all tasks without polling them again. Their destructors do run, so the disk must be copied first.
    pub(super) async fn kill(&self) {
        self.set_status(Status::Killed);
        while !self.0.lock().tasks.is_empty() {
            tokio::task::yield_now().await;
        }
    }

    fn set_status(&self, status: Status) {
        let mut state = self.0.lock();
        state.status = status;
        state.breakpoint = None;
        if status != Status::Paused {
            state.tasks.values().flatten().for_each(Waker::wake_by_ref);
        }
    }
}

/// A task or a thread of the host.
struct Task {
    machine: &'static Machine,
    process: Arc<Process>,
    id: u64,
    name: Arc<str>,
    /// Only taken on drop.
    future: Option<BoxFuture<'static, ()>>,
    /// What precedes the next poll of `future`, once that has been decided.
    hold: Option<BoxFuture<'static, ()>>,
}

impl Task {
    fn identity(&self) -> Option<(Arc<Process>, Arc<str>)> {
        Some((Arc::clone(&self.process), Arc::clone(&self.name)))
    }
}

impl Future for Task {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        {
            let mut state = self.process.0.lock();
            state.tasks.insert(self.id, Some(context.waker().clone()));
            match state.status {
                Status::Running => {}
                Status::Paused => return Poll::Pending,
                Status::Killed => return Poll::Ready(()),
            }
        }
        if self.hold.is_none() {
            self.hold = self.machine.hold(&self.name);
        }
        if let Some(hold) = &mut self.hold {
            ready!(hold.poll_unpin(context));
            self.hold = None;
        }
        let poll = as_task(self.identity(), || self.future.as_mut().expect("only taken on drop").poll_unpin(context));
        let breakpoint = self.process.0.lock().breakpoint.take_if(|(name, _)| self.name.starts_with(*name));
        if let Some((_, reached)) = breakpoint {
            self.process.pause();
            let _ = reached.send(());
        }
        self.machine.after_poll(&self.name);
        poll
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // A destructor may spawn a task, which must belong to the same process.
        as_task(self.identity(), || self.future = None);
        self.process.0.lock().tasks.remove(&self.id);
    }
}

struct SimulatedClock {
    started_at: Instant,
    jump_ms: Arc<AtomicI64>,
}

impl Clock for SimulatedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(START.as_millis() + self.jump_ms.load(Ordering::Relaxed)) + self.monotonic()
    }

    fn monotonic(&self) -> Duration {
        env::instant() - self.started_at
    }
}

/// The waker of [`Simulator::block_on`]. The flag keeps a nested call from consuming the wakeup of an outer one.
struct Signal {
    is_set: AtomicBool,
    thread: Thread,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.thread.unpark();
    }
}
