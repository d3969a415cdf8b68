//! Tests of resident runs whose steps end together. They count the starts of the guest, so 1 means no journal replay.

use forebay_publisher::Answer;
use forebay_store::AttemptOutcome;
use forebay_store::testing::pack;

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
        let store = &self.harness.store;
        let id = store.journals().steps(self.id, number..number + 1).await.unwrap()[0].message;
        self.harness.clock.advance(BRIEF);
        store.messages().admit(lease, vec![AdmissionRequest { id, generation: 1 }], self.harness.now()).await.unwrap();
        let after = AfterAttempt::HandedOff;
        self.record(lease, OutcomeRecord { after, status: None, step_outcome: None, ..self.response(id) }).await;
    }

    /// Offers a response to a run that has just been claimed. The claim executes before the publisher can record it.
    async fn respond_during_claim(&self, number: u32) {
        let record = self.response(self.admit(number).await);
        let dispatch = self.harness.claim_undispatched(&self.executors, self.executors.generations(), 1).await;
        let outcome = AttemptOutcome { lease: self.lease, direct: None, record: record.clone() };
        let (answer, offer) = Answer::new(self.id, number, outcome, HOUR);
        self.residents.offer(answer);
        assert!(!offer.is_recorded().await);
        assert_eq!(dispatch(), 1);
        self.executors.idle().await;
        self.harness.store.messages().record_outcomes(self.lease, vec![record], self.harness.now()).await.unwrap();
        self.settle().await;
    }
}

// STP-11, STP-13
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

// SLP-1, STP-11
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

// CHD-1, STP-11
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
