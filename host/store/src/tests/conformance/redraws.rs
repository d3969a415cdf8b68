//! Tests of which random values an operator's replay draws anew.
//!
//! A replay draws new values for a rejected write that it sends again, so that a random idempotency key is new to the
//! API.

use forebay_core::model::step::StepResponse;

use super::execution::{Execution, start_with_shard, steps};
use super::flows::{answer, request};
use super::publishing::admit;
use super::*;

/// Stores a run that has made one write after another, received these statuses and failed.
async fn fail_after(fixture: &Fixture, lease: ShardLease, statuses: [u16; 2]) -> WorkItemId {
    let (_, id) = fixture.deliver(&format!("{:?}", fixture.entropy()), None).await;
    for (number, status) in statuses.into_iter().enumerate() {
        let mut run = Execution::claim(fixture, id).await.start([request().into()]);
        for _ in 0..number {
            assert!(run.receive().is_some());
            run = run.start([request().into()]);
        }
        run.suspend().await;
        let message = steps(fixture, id).await[number].message;
        admit(fixture, lease, message, 1).await;
        let step_outcome = Some(Ok(StepResponse::new(status, Vec::new(), "")));
        let outcome = OutcomeRecord { status: Some(status), step_outcome, ..answer(message) };
        assert_eq!(fixture.store.messages().record_outcomes(lease, vec![outcome], START).await.unwrap(), [true]);
    }
    Execution::claim(fixture, id).await.fail().await
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_draws_anew_only_for_rejected_writes_that_it_repeats() {
    let (fixture, lease) = start_with_shard().await;
    for (statuses, from_step, expected) in [
        ([200, 400], None, [false, true]),
        // These may have taken effect.
        ([409, 502], None, [false, false]),
        // A rejection that the flow has handled is taken over, unless the replay starts over.
        ([400, 200], None, [false, false]),
        ([400, 200], Some(0), [true, false]),
    ] {
        let failed = fail_after(&fixture, lease, statuses).await;
        let replay = Replay { from_step, allows_repeats: true, ..fixture.replay_request(failed) };
        let id = replay.child;
        assert_eq!(fixture.store.work().replay(vec![replay]).await.unwrap(), [ReplayOutcome::Replayed(id)]);
        let redraws = fixture.store.journals().redraws(id).await.unwrap();
        assert_eq!([0, 1].map(|segment| redraws[0].covers(segment, &[])), expected, "{statuses:?} from {from_step:?}");
    }
}
