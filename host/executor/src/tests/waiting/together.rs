//! Tests of resident runs whose steps end together. They count the starts of the guest, so 1 means no journal replay.

use forebay_publisher::Answer;
use forebay_store::testing::pack;
use forebay_store::{Admission, AttemptOutcome};

use super::*;

const BRIEF: Duration = Duration::from_millis(10);

impl TestEnv {
    /// Executes the runs that are ready, but not those that become ready through that.
    async fn execute_once(&self) {
        assert_eq!(run_all(&self.harness, &self.executors).await, 1);
    }

    async fn timer_lease(&self) -> ShardLease {
        let store = &self.harness.store;
        let shard = store.shard_of(&tenant(), &DestinationName::for_timers(&pack()));
        if shard == self.lease.shard {
            return self.lease;
        }
        store.shards().acquire(shard, HostId::from_bytes([1; 16]), LEASE, START).await.unwrap().unwrap()
    }

    /// Fires the timer of a [`BRIEF`] sleep.
    async fn fire(&self, lease: ShardLease, number: u32) {
        self.record(lease, self.admit_timer(lease, number).await.1).await;
    }

    /// Admits a timer after [`BRIEF`], and returns the result with the outcome that ends a sleep.
    async fn admit_timer(&self, lease: ShardLease, number: u32) -> (Admission, OutcomeRecord) {
        let store = &self.harness.store;
        let id = store.journals().steps(self.id, number..number + 1).await.unwrap()[0].message;
        self.harness.clock.advance(BRIEF);
        let requests = vec![AdmissionRequest { id, generation: 1 }];
        let admissions = store.messages().admit(lease, requests, self.harness.now()).await.unwrap();
        (admissions[0], OutcomeRecord { after: AfterAttempt::HandedOff, status: None, ..self.response(id) })
    }

    /// Offers a response to a run that has just been claimed. The claim executes before the publisher can record it.
    async fn respond_during_claim(&self, number: u32) {
        let record = self.response(self.admit(number).await);
        let dispatch = self.harness.claim_undispatched(&self.executors, self.executors.generations(), 1).await;
        assert!(!self.offer(number, record.clone()).await);
        assert_eq!(dispatch(), 1);
        self.executors.idle().await;
        self.harness.store.messages().record_outcomes(self.lease, vec![record], self.harness.now()).await.unwrap();
        self.settle().await;
    }

    /// Offers a response as the publisher does, and returns whether the run has recorded it.
    async fn offer(&self, number: u32, record: OutcomeRecord) -> bool {
        self.offer_under(self.lease, number, record).await
    }

    async fn offer_under(&self, lease: ShardLease, number: u32, record: OutcomeRecord) -> bool {
        let outcome = AttemptOutcome { lease, direct: None, record };
        let (answer, offer) = Answer::new(self.id, number, outcome, HOUR);
        self.residents.offer(answer);
        offer.is_recorded().await
    }

    /// Lets the guest receive a response to its first step that arrives `at`, in a commit that does not apply. Here the
    /// store refuses it because the attempt is admitted only afterwards. Nobody records the response.
    async fn get_ahead(&self, at: Timestamp) {
        let id = self.harness.store.journals().steps(self.id, 0..1).await.unwrap()[0].message;
        let segments = self.clocks.lock().len();
        assert!(!self.offer(0, OutcomeRecord { ended_at: at, ..self.response(id) }).await);
        assert!(self.clocks.lock().len() > segments, "the guest has not received the response");
        self.admit(0).await;
    }

    /// Starts a flow whose request, step 0, races the `rival`, step 1. Step 2 is a timeout that never ends.
    async fn race(rival: Rival, sequel: Sequel) -> Self {
        let rival = match rival {
            Rival::Signal => wait(),
            Rival::Child => child(Relation::Awaited),
            Rival::Sleep => sleep(BRIEF),
        };
        let script: Script = Arc::new(move |received| match (received, sequel) {
            (0, _) => ([post("a"), rival.clone(), sleep(HOUR)].map(Command::Start).into(), None),
            (1, Sequel::AwaitsBoth) => (Vec::new(), None),
            // Withdrawing the step that has won does nothing.
            (1, Sequel::Withdraws) => {
                (vec![Command::Withdraw(1), Command::Withdraw(2), Command::Start(sleep(HOUR))], None)
            }
            (_, Sequel::Withdraws) => (Vec::new(), None),
            (_, Sequel::AwaitsBoth | Sequel::Returns) => (Vec::new(), Some(output())),
        });
        let env = Self::queued(script, Arc::new(DisabledTransport)).await;
        env.execute_once().await;
        env
    }

    /// Ends the rival of a [race](Self::race), after [`BRIEF`].
    async fn end(&self, rival: Rival) {
        if rival == Rival::Sleep {
            return self.fire(self.timer_lease().await, 1).await;
        }
        self.harness.clock.advance(BRIEF);
        if rival == Rival::Signal { self.harness.signal(address()).await } else { self.execute_once().await }
    }

    /// Returns the step that the journal has as the first completion.
    async fn winner(&self) -> Option<u32> {
        let steps = self.harness.store.journals().steps(self.id, 0..3).await.unwrap();
        steps.iter().find(|step| step.position() == Some(0)).map(|step| step.number)
    }

    /// Returns the executors of another host.
    fn other_host(&self) -> Executors {
        let options = ResidencyOptions { bytes_max: 16 << 20, replay_percent: 0 };
        let residents = Residents::new(options, self.harness.env.clone());
        Executors::new(ExecutorDeps { residents, ..self.harness.deps(ExecuteOptions::default()) })
    }
}

/// The step that races a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rival {
    Signal,
    Child,
    Sleep,
}

/// What the flow does when the first of the two has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sequel {
    Withdraws,
    Returns,
    AwaitsBoth,
}

fn races() -> impl Iterator<Item = (Rival, Sequel)> {
    let sequels = |rival| [Sequel::Withdraws, Sequel::Returns, Sequel::AwaitsBoth].map(|sequel| (rival, sequel));
    [Rival::Signal, Rival::Child, Rival::Sleep].into_iter().flat_map(sequels)
}

#[tokio::test]
async fn response_does_not_overtake_a_step_that_another_host_has_received() {
    let mut wrong = Vec::new();
    for (rival, sequel) in races() {
        let env = TestEnv::race(rival, sequel).await;
        env.end(rival).await;
        assert_eq!(run_all(&env.harness, &env.other_host()).await, 1);
        assert_eq!(env.state().await, WorkState::Waiting);
        env.harness.clock.advance(BRIEF);
        let record = env.response(env.admit(0).await);
        assert!(!env.offer(0, record.clone()).await);
        env.record(env.lease, record).await;
        env.settle().await;
        // Each host starts one guest.
        let observed = (env.winner().await, env.starts.load(Ordering::Relaxed));
        if observed != (Some(1), 2) {
            wrong.push((rival, sequel, observed));
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[tokio::test]
async fn guest_that_has_returned_is_replayed_if_its_timer_has_fired_on_another_host() {
    let env = TestEnv::start(|received| match received {
        0 => (vec![Command::Start(post("a")), Command::SetTimer(Duration::from_secs(10))], None),
        _ => (Vec::new(), Some(output())),
    })
    .await;
    let arrived_at = env.harness.now();
    env.get_ahead(arrived_at).await;
    env.harness.clock.advance(Duration::from_secs(15));
    env.harness.store.journals().wake_runs(env.harness.now()).await.unwrap();
    assert_eq!(run_all(&env.harness, &env.other_host()).await, 1);
    assert_eq!(env.winner().await, Some(1));
    env.record(env.lease, OutcomeRecord { ended_at: arrived_at, ..env.response(env.admit(0).await) }).await;
    env.settle().await;
    assert_eq!((env.state().await, env.winner().await), (WorkState::Done, Some(1)));
}

#[tokio::test]
async fn response_that_arrives_as_another_step_ends_causes_no_replay() {
    let signal = Operation::Signal { address: address(), body: "null".into() };
    let others = [
        ("sleep", vec![sleep(BRIEF)]),
        ("signal", vec![wait(), signal]),
        ("child", vec![child(Relation::Awaited)]),
        ("request", vec![post("b")]),
    ];
    let sequels = [
        ("request", vec![Command::Start(post("c"))], None),
        ("withdrawal", vec![Command::Withdraw(1), Command::Start(post("c"))], None),
        ("long sleep", vec![Command::Withdraw(1), Command::Start(sleep(2 * HOUR))], None),
        ("result", Vec::new(), Some(output())),
    ];
    let mut replayed = Vec::new();
    for (other, operations) in others {
        for (sequel, commands, outcome) in sequels.clone() {
            let state = if outcome.is_some() { WorkState::Done } else { WorkState::Waiting };
            let first = Vec::from_iter([post("a"), sleep(HOUR)].into_iter().chain(operations.clone()));
            let steps = first.len() + usize::from(outcome.is_none());
            let script: Script = Arc::new(move |received| match received as usize {
                0 => (first.iter().cloned().map(Command::Start).collect(), None),
                received if received < first.len() - 1 => (Vec::new(), None),
                _ => (commands.clone(), outcome.clone()),
            });
            let env = TestEnv::queued(script, Arc::new(DisabledTransport)).await;
            env.execute_once().await;
            match other {
                "sleep" => env.fire(env.timer_lease().await, 2).await,
                "child" => env.execute_once().await,
                "request" => env.record(env.lease, env.response(env.admit(2).await)).await,
                // The run has sent the signal itself.
                _ => {}
            }
            env.respond_during_claim(0).await;
            assert_eq!((env.state().await, env.progress().await.1 as usize), (state, steps), "{other}, {sequel}");
            if env.starts.load(Ordering::Relaxed) > 1 {
                replayed.push((other, sequel));
            }
        }
    }
    assert!(replayed.is_empty(), "{replayed:?}");
}

#[tokio::test]
async fn short_run_stays_in_memory_between_two_sleeps_that_end_together() {
    let env = TestEnv::start(|received| match received {
        0 => (vec![Command::Start(sleep(BRIEF)); 2], None),
        _ => (Vec::new(), (received == 2).then(output)),
    })
    .await;
    let lease = env.timer_lease().await;
    for number in 0..2 {
        env.fire(lease, number).await;
        env.settle().await;
    }
    assert_eq!((env.state().await, env.starts.load(Ordering::Relaxed)), (WorkState::Done, 1));
}

/// The commit that follows a sleep also ends it, so the run is never claimed again.
#[tokio::test]
async fn end_of_a_sleep_shares_the_commit_of_the_next_step() {
    let env = TestEnv::sequence(vec![sleep(BRIEF); 3], output()).await;
    let lease = env.timer_lease().await;
    for number in 0..3 {
        let (admission, record) = env.admit_timer(lease, number).await;
        assert_eq!(admission, Admission::Sleep { attempt: 1, run: env.id, number });
        assert!(env.offer_under(lease, number, record.clone()).await);
        let step = env.harness.store.journals().steps(env.id, number..number + 1).await.unwrap().remove(0);
        assert_eq!((step.position(), step.sent_at), (Some(number), None));
        assert_eq!(step.finished, Some((Ok(StepResponse::ok("")), record.ended_at)));
        assert_eq!(env.harness.claim_into(&env.executors, 1).await, 0);
    }
    assert_eq!((env.state().await, env.starts.load(Ordering::Relaxed)), (WorkState::Done, 1));
}

/// A run that has been woken may have lost its sleep, so only a claim goes on from its end. That needs no replay.
#[tokio::test]
async fn woken_run_leaves_the_end_of_a_sleep_to_the_publisher() {
    let env = TestEnv::start(|received| match received {
        0 => (vec![Command::Start(sleep(BRIEF)); 2], None),
        _ => (Vec::new(), (received == 2).then(output)),
    })
    .await;
    let lease = env.timer_lease().await;
    env.fire(lease, 0).await;
    let (_, record) = env.admit_timer(lease, 1).await;
    assert!(!env.offer_under(lease, 1, record.clone()).await);
    env.record(lease, record).await;
    env.settle().await;
    assert_eq!((env.state().await, env.starts.load(Ordering::Relaxed)), (WorkState::Done, 1));
}

/// The timer of a wait races its signal, so no run can record it as the end of a sleep.
#[tokio::test]
async fn timeout_of_a_wait_is_not_taken_for_a_sleep() {
    let wait = Operation::Wait { address: address(), timeout: Some(Due::After(BRIEF)) };
    let env = TestEnv::sequence(vec![wait], output()).await;
    let lease = env.timer_lease().await;
    let (admission, record) = env.admit_timer(lease, 0).await;
    assert_eq!(admission, Admission::Admitted { attempt: 1 });
    assert!(!env.offer_under(lease, 0, record).await);
    assert_eq!(env.state().await, WorkState::Waiting);
}

#[tokio::test]
async fn short_run_stays_in_memory_between_the_results_of_its_children() {
    const CHILDREN: u32 = 5;
    let script: Script = Arc::new(|received| match received {
        0 => (
            std::iter::once(post("a"))
                .chain(vec![child(Relation::Awaited); CHILDREN as usize])
                .map(Command::Start)
                .collect(),
            None,
        ),
        _ => (Vec::new(), (received == 1 + CHILDREN).then(output)),
    });
    let env = TestEnv::queued(script, Arc::new(DisabledTransport)).await;
    env.execute_once().await;
    env.record(env.lease, env.response(env.admit(0).await)).await;
    while env.harness.claim_into(&env.executors, 1).await > 0 {
        env.executors.idle().await;
    }
    assert_eq!((env.state().await, env.starts.load(Ordering::Relaxed)), (WorkState::Done, 1));
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn guest_is_replayed_only_if_it_has_given_up_a_step_that_ended_before_its_response() {
        let mut wrong = Vec::new();
        for (rival, sequel) in races() {
            for response_after in [BRIEF / 2, 2 * BRIEF] {
                let env = TestEnv::race(rival, sequel).await;
                env.get_ahead(env.harness.now() + response_after).await;
                env.end(rival).await;
                env.harness.clock.advance(BRIEF);
                env.settle().await;
                let is_overturned = response_after > BRIEF && sequel != Sequel::AwaitsBoth;
                let state = if sequel == Sequel::Withdraws { WorkState::Waiting } else { WorkState::Done };
                let observed = (env.state().await, env.winner().await, env.starts.load(Ordering::Relaxed));
                if observed != if is_overturned { (state, Some(1), 2) } else { (state, Some(0), 1) } {
                    wrong.push((rival, sequel, response_after, observed));
                }
            }
        }
        assert!(wrong.is_empty(), "{wrong:?}");
    }
}
