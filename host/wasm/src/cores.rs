//! Shares the CPU cores between the guests of all tenants and packs.
//!
//! Every call into a guest is polled through [`Cores::compute`], and computes only during a [`TimeSlice`]. A slice ends
//! after a [`TICK`], or earlier if the guest returns or waits. These rules decide who gets the next one:
//!
//! - The tenant that has computed least goes first, so a tenant gains nothing from running more or shorter calls.
//! - A call is *long* once it has computed for a tick. One tenant's long calls leave a core free, for short calls, for
//!   other tenants and for the rest of the host.
//! - A tenant's slices rotate among its *queues*, one for each pack and queue class. Endless loops in one queue
//!   therefore neither delay the tenant's other work, nor make it occupy another pack's *executors* for longer. Those
//!   are the limited tasks that each execute one flow at a time.
//! - A queue's slices alternate between its oldest call and the one that has computed least. Endless loops thus reach
//!   their deadlines one after another and free their executors, while new calls overtake them.
//!
//! The wait for a slice does not count against a call's deadline, so many loops could occupy their executors for the
//! sum of all their deadlines. A call is therefore *crowded out* (dropped) after [`CROWDED_OUT_AFTER`] deadlines of
//! real time. One call at a time is allowed *overtime* instead, so that an overloaded host still finishes something.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::queue::QueueClass;
use forebay_platform::env::{self, Work};
use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout_at};

use super::deadline::Deadline;

/// The length of a time slice. It ends at the guest's next yield (see `preemption`).
const TICK: Duration = Duration::from_millis(5);
/// Time beyond the deadline in which a guest traps by itself, and so produces a backtrace.
const GRACE: Duration = TICK.saturating_mul(2);
/// Number of deadlines, in real time, after which a call stops waiting for time slices.
pub const CROWDED_OUT_AFTER: u32 = 3;

/// Returns the default number of guests that compute at once: one per core, and at least two.
pub fn time_slices_max() -> usize {
    env::cores().max(2)
}

/// Whose call it is.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) tenant: TenantName,
    pub(super) pack: PackName,
    pub(super) class: QueueClass,
}

/// Why a call was dropped before it had returned.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stopped {
    /// It has used up its deadline.
    Deadline,
    /// It has had too few time slices to get there, which is not its fault.
    CrowdedOut,
}

/// Grants time slices on the cores.
pub(super) struct Cores {
    /// Number of time slices that the long calls of one tenant may hold.
    long_slices_max: usize,
    overtime: Semaphore,
    state: Mutex<State>,
}

struct State {
    /// Number of time slices that can be granted now.
    free: usize,
    /// The virtual time at which a new account starts. It is at least the highest [`Account::used`] with which a time
    /// slice was granted.
    clock: Duration,
    /// Only the tenants that hold a time slice or wait for one.
    accounts: BTreeMap<TenantName, Account>,
}

/// A tenant's use of the cores, and its waiting calls.
#[derive(Default)]
struct Account {
    /// The tenant's virtual time, which starts at [`State::clock`] and grows by what the tenant computes.
    used: Duration,
    /// Number of time slices that the tenant has now.
    slices: usize,
    /// How many of those belong to long calls.
    long_slices: usize,
    /// In the order of their next time slices.
    queues: Vec<Queue>,
}

struct Queue {
    pack: PackName,
    class: QueueClass,
    /// The waiting calls, each with the channel for its time slice. A queue is removed when it becomes empty.
    waiting: Vec<(Progress, oneshot::Sender<TimeSlice>)>,
    is_oldest_next: bool,
}

/// How far a call has come.
#[derive(Clone, Copy)]
struct Progress {
    started_at: Instant,
    used: Duration,
}

/// The right to compute. Dropping it charges `length` to its tenant, and passes the core on.
struct TimeSlice {
    cores: Arc<Cores>,
    tenant: TenantName,
    is_long: bool,
    length: Duration,
}

/// A waiting call that has been chosen for a free core.
struct Grant {
    tenant: TenantName,
    is_long: bool,
    sender: oneshot::Sender<TimeSlice>,
}

/// The waker of a guest. A preempted guest wakes it before it returns `Pending`, unlike a guest that waits for I/O.
#[derive(Default)]
struct Wakeup(Notify);

impl Cores {
    /// Creates a scheduler that grants up to `slices` time slices at once.
    pub(super) fn new(slices: usize) -> Arc<Self> {
        let state = State { free: slices.max(1), clock: Duration::ZERO, accounts: BTreeMap::new() };
        Arc::new(Self {
            long_slices_max: slices.saturating_sub(1).max(1),
            overtime: Semaphore::new(1),
            state: Mutex::new(state),
        })
    }

    /// Polls `guest` only during time slices. The waits for them do not spend `deadline`.
    pub(super) async fn compute<T>(
        self: &Arc<Self>,
        caller: &Caller,
        deadline: &Deadline,
        guest: impl Future<Output = T>,
    ) -> Result<T, Stopped> {
        let tenant = caller.tenant.as_str();
        let _span = tracing::trace_span!("guest", tenant, pack = %caller.pack, class = ?caller.class);
        let mut guest = pin!(guest);
        let wakeup = Arc::new(Wakeup::default());
        let waker = Waker::from(Arc::clone(&wakeup));
        let mut progress = Progress { started_at: env::instant(), used: Duration::ZERO };
        // A read that serves several flows shares their deadlines, whose clock stops while any of these calls waits.
        // They could keep it stopped for each other, so each call also counts its own time.
        let used_max = deadline.instant().saturating_duration_since(progress.started_at) + GRACE;
        let mut request = self.request(caller, progress);
        let crowded_out_at = progress.started_at + deadline.limit() * CROWDED_OUT_AFTER;
        let mut overtime = None;
        loop {
            // Tokio's budget could otherwise set the task aside while it holds the time slice.
            let wait = unconstrained(self.wait_for_slice(request, crowded_out_at, &mut overtime));
            let mut slice = deadline.excluding(wait).await?;
            let started_at = env::instant();
            // In a simulation, this is where the slice takes its time. On a real machine, it returns at once.
            env::spend(Work::Guest).await;
            let cpu_time_before = env::thread_cpu_time();
            let mut output = None;
            let is_preempted = loop {
                if let Poll::Ready(ready) = guest.as_mut().poll(&mut Context::from_waker(&waker)) {
                    output = Some(ready);
                    break false;
                }
                let has_yielded = wakeup.0.notified().now_or_never().is_some();
                if !has_yielded || env::instant() - started_at >= TICK {
                    break has_yielded;
                }
            };
            // On a busy machine, the kernel suspends some time slices for many ticks. Charging that time would make a
            // tenant with short calls sit out as many rounds.
            slice.length = match (cpu_time_before, env::thread_cpu_time()) {
                (Some(before), Some(after)) => after.saturating_sub(before),
                _ => env::instant() - started_at,
            };
            if let Some(output) = output {
                return Ok(output);
            }
            progress.used += slice.length;
            if progress.used > used_max {
                return Err(Stopped::Deadline);
            }
            if is_preempted {
                // The call must be in the queue when its time slice is passed on, or it could never have two in a row.
                request = self.request(caller, progress);
                drop(slice);
                deadline.excluding(yield_once()).await;
            } else {
                drop(slice);
                // The guest waits for something other than a core, such as I/O, and needs no slice until it is woken.
                deadline.timeout(GRACE, wakeup.0.notified()).await.ok_or(Stopped::Deadline)?;
                request = self.request(caller, progress);
            }
        }
    }

    /// Waits for the time slice of `request`. From `crowded_out_at` on, the call may wait only if it has the overtime
    /// permit.
    async fn wait_for_slice<'a>(
        &'a self,
        mut request: oneshot::Receiver<TimeSlice>,
        crowded_out_at: Instant,
        overtime: &mut Option<SemaphorePermit<'a>>,
    ) -> Result<TimeSlice, Stopped> {
        if overtime.is_none() {
            if let Ok(slice) = timeout_at(crowded_out_at, &mut request).await {
                return Ok(slice.expect("every request is granted"));
            }
            *overtime = Some(self.overtime.try_acquire().map_err(|_| Stopped::CrowdedOut)?);
        }
        Ok(request.await.expect("every request is granted"))
    }

    /// Queues a call for its next time slice.
    fn request(self: &Arc<Self>, caller: &Caller, progress: Progress) -> oneshot::Receiver<TimeSlice> {
        let (grant, granted) = oneshot::channel();
        let mut state = self.state.lock();
        let clock = state.clock;
        let new_account = || Account { used: clock, ..Account::default() };
        let account = state.accounts.entry(caller.tenant.clone()).or_insert_with(new_account);
        // A tenant that had cores to spare must not save up time. One that competes is at most a time slice behind.
        account.used = account.used.max(clock.saturating_sub(TICK));
        let waiting = &mut account.queue(caller).waiting;
        waiting.retain(|(_, grant)| !grant.is_closed());
        waiting.push((progress, grant));
        self.grant(state);
        granted
    }

    /// Grants every time slice that can be granted now.
    fn grant(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let granted: Vec<_> = std::iter::from_fn(|| state.take_next(self.long_slices_max)).collect();
        drop(state);
        for Grant { tenant, is_long, sender } in granted {
            // If the call has been dropped, dropping the time slice passes it on. The lock must not be held here.
            drop(sender.send(TimeSlice { cores: Arc::clone(self), tenant, is_long, length: Duration::ZERO }));
        }
    }
}

impl State {
    /// Dequeues the call that gets a free core.
    fn take_next(&mut self, long_slices_max: usize) -> Option<Grant> {
        let free = self.free.checked_sub(1)?;
        let candidates = self.accounts.iter_mut().filter_map(|(tenant, account)| {
            let next = account.next_call(long_slices_max)?;
            Some((tenant, account, next))
        });
        let (tenant, account, next) = candidates.min_by_key(|(_, account, _)| (account.used, account.slices))?;
        let mut queue = account.queues.remove(next.queue);
        let (progress, sender) = queue.waiting.swap_remove(next.call);
        // The alternation advances only if long calls could compete for this time slice.
        if account.long_slices < long_slices_max {
            queue.is_oldest_next = !queue.is_oldest_next;
        }
        // The queue goes to the back, so that the tenant's queues rotate.
        if !queue.waiting.is_empty() {
            account.queues.push(queue);
        }
        account.slices += 1;
        account.long_slices += usize::from(progress.is_long());
        self.free = free;
        self.clock = self.clock.max(account.used);
        Some(Grant { tenant: tenant.clone(), is_long: progress.is_long(), sender })
    }
}

/// Locates a waiting call by its indexes in [`Account::queues`] and [`Queue::waiting`].
struct CallIndex {
    queue: usize,
    call: usize,
}

impl Account {
    /// Returns the tenant's next call, from the first queue that has one which may compute now.
    fn next_call(&self, long_slices_max: usize) -> Option<CallIndex> {
        let admits_long = self.long_slices < long_slices_max;
        for (index, queue) in self.queues.iter().enumerate() {
            if let Some(call) = queue.next_call(admits_long) {
                return Some(CallIndex { queue: index, call });
            }
        }
        None
    }

    /// Returns the queue of `caller`. A new one comes last.
    fn queue(&mut self, Caller { pack, class, .. }: &Caller) -> &mut Queue {
        let index = self.queues.iter().position(|queue| queue.pack == *pack && queue.class == *class);
        let index = index.unwrap_or_else(|| {
            self.queues.push(Queue { pack: pack.clone(), class: *class, waiting: Vec::new(), is_oldest_next: false });
            self.queues.len() - 1
        });
        &mut self.queues[index]
    }
}

impl Queue {
    /// Returns the index of the waiting call that is next, unless none may have a time slice.
    fn next_call(&self, admits_long: bool) -> Option<usize> {
        let calls = self.waiting.iter().map(|(progress, _)| progress).enumerate();
        let calls = calls.filter(|(_, progress)| admits_long || !progress.is_long());
        let next = if self.is_oldest_next {
            calls.min_by_key(|(_, progress)| progress.started_at)
        } else {
            calls.min_by_key(|(_, progress)| (progress.used, progress.started_at))
        };
        next.map(|(index, _)| index)
    }
}

impl Progress {
    fn is_long(&self) -> bool {
        self.used >= TICK
    }
}

impl Drop for TimeSlice {
    fn drop(&mut self) {
        let mut state = self.cores.state.lock();
        state.free += 1;
        let account = state.accounts.get_mut(&self.tenant).expect("a tenant with a slice has an account");
        account.used += self.length;
        account.slices -= 1;
        account.long_slices -= usize::from(self.is_long);
        if account.slices == 0 && account.queues.is_empty() {
            // The tenant's next call starts at the clock, without this charge. If the clock stood still, tenants with
            // one short call after another would always be ahead of those that have been waiting.
            let tenants = u32::try_from(state.accounts.len()).unwrap_or(u32::MAX);
            state.clock += self.length / tenants;
            state.accounts.remove(&self.tenant);
        }
        self.cores.grant(state);
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Returns `Pending` once, and is ready to be polled again at once.
///
/// Tokio's `yield_now` instead sets a task aside until its thread has nothing else to do, or has polled 61 other tasks.
/// Beside guests that loop, that is 61 time slices.
pub(super) async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;

    /// Calls that never end, and whose time slices take no real time.
    struct Calls {
        cores: Arc<Cores>,
        calls: Vec<Call>,
    }

    struct Call {
        caller: Caller,
        progress: Progress,
        request: oneshot::Receiver<TimeSlice>,
        slices: u32,
    }

    fn caller(tenant: &str, pack: &str, class: QueueClass) -> Caller {
        Caller { tenant: tenant.parse().unwrap(), pack: pack.parse().unwrap(), class }
    }

    impl Calls {
        fn new(slices: usize) -> Self {
            Self { cores: Cores::new(slices), calls: Vec::new() }
        }

        fn start(&mut self, tenant: &str, count: usize) {
            self.start_as(&caller(tenant, "a", QueueClass::Default), count);
        }

        fn start_as(&mut self, caller: &Caller, count: usize) {
            for _ in 0..count {
                let started_at = env::deadline(TICK * u32::try_from(self.calls.len()).unwrap());
                let progress = Progress { started_at, used: Duration::ZERO };
                let request = self.cores.request(caller, progress);
                self.calls.push(Call { caller: caller.clone(), progress, request, slices: 0 });
            }
        }

        /// Lets `count` ticks pass, and returns the number of time slices that each call had in them.
        fn run(&mut self, count: u32) -> Vec<u32> {
            for _ in 0..count {
                let running = self.calls.iter_mut().filter_map(|call| Some((call.request.try_recv().ok()?, call)));
                for (mut slice, call) in running.collect::<Vec<_>>() {
                    slice.length = TICK;
                    call.progress.used += TICK;
                    call.slices += 1;
                    call.request = self.cores.request(&call.caller, call.progress);
                    drop(slice);
                }
            }
            self.calls.iter_mut().map(|call| std::mem::take(&mut call.slices)).collect()
        }
    }

    #[test]
    fn tenant_gets_its_share_beside_hundreds_of_calls() {
        for (cores, hostile_tenants, expected) in [(1, 1, 300), (2, 1, 600), (2, 3, 300), (4, 1, 600)] {
            let mut calls = Calls::new(cores);
            (0..hostile_tenants).for_each(|number| calls.start(&format!("hostile-{number}"), 200));
            calls.run(1_000);
            calls.start("quiet", 1);
            let slices = calls.run(600).pop().unwrap();
            assert!(
                slices.abs_diff(expected) <= 3,
                "{slices} slices on {cores} cores beside {hostile_tenants} tenants"
            );
        }
    }

    #[test]
    fn tenants_that_come_and_go_starve_nobody() {
        let mut calls = Calls::new(1);
        calls.start("two-calls", 2);
        for tenant in ["a", "b", "c", "d"] {
            calls.start(tenant, 1);
        }
        for _ in 0..500 {
            let (mut slice, call) =
                calls.calls.iter_mut().find_map(|call| Some((call.request.try_recv().ok()?, call))).unwrap();
            slice.length = TICK / 10;
            call.slices += 1;
            // The call ends before the next one begins, which closes the account of a tenant that has no other.
            drop(slice);
            call.request = calls.cores.request(&call.caller, call.progress);
        }
        let slices = calls.run(0);
        assert!(slices[0] + slices[1] >= 75 && slices[2..].iter().all(|slices| *slices >= 75), "{slices:?}");
    }

    #[test]
    fn tenant_cannot_save_up_time() {
        let mut calls = Calls::new(4);
        calls.start("modest", 1);
        calls.start("busy", 8);
        calls.run(1_000);
        calls.start("modest", 7);
        let busy: u32 = calls.run(100)[1..9].iter().sum();
        assert!(busy.abs_diff(200) <= 4, "{busy} slices");
    }

    #[test]
    fn loops_leave_a_core_free_and_the_oldest_and_the_newest_share_the_rest() {
        let mut calls = Calls::new(2);
        calls.start("hostile", 10);
        calls.run(10_000);
        calls.start("hostile", 1);
        calls.run(2);
        assert_eq!(calls.run(100), [50, 0, 0, 0, 0, 0, 0, 0, 0, 0, 50]);
    }

    #[test]
    fn loops_leave_slices_to_their_tenants_other_packs_and_classes() {
        for other in [caller("busy", "a", QueueClass::Interactive), caller("busy", "b", QueueClass::Bulk)] {
            let mut calls = Calls::new(2);
            calls.start_as(&caller("busy", "a", QueueClass::Bulk), 48);
            calls.start_as(&other, 1);
            calls.run(200);
            assert_eq!(calls.run(100).pop(), Some(50));
        }
    }

    #[tokio::test]
    async fn waiting_for_a_slice_spends_no_deadline_but_waiting_for_io_does() {
        let cores = Cores::new(1);
        let caller = &caller("tenant", "a", QueueClass::Default);
        let slice = cores.request(caller, Progress { started_at: env::instant(), used: TICK }).await.unwrap();
        let deadline = Deadline::after(Duration::from_secs(60));
        let before = deadline.instant();
        let release = env::sleep(4 * TICK).map(|()| drop(slice));
        assert_eq!(tokio::join!(cores.compute(caller, &deadline, async {}), release).0, Ok(()));
        assert!(deadline.instant() >= before + 4 * TICK);
        assert_eq!(
            cores.compute(caller, &Deadline::after(TICK), std::future::pending::<()>()).await,
            Err(Stopped::Deadline)
        );
        assert!(cores.state.lock().accounts.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn completed_io_wakes_its_guest() {
        let cores = Cores::new(1);
        let caller = caller("tenant", "a", QueueClass::Default);
        let deadline = Deadline::after(Duration::from_secs(60));
        let (complete, io) = oneshot::channel();
        let call = Sleeper::new(cores.compute(&caller, &deadline, io));
        complete.send(7).unwrap();
        assert_eq!(call.finish(), Ok(Ok(7)));
    }
}
