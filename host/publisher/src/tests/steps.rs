//! Steps whose flows limit their retries, or abort them.

use forebay_core::model::flow::FlowChanges;
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Cursor, Effect, JournalUpdate, Origin, StepContext};
use forebay_core::model::keys::RunKeys;
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::{RequestOptions, Retries, StepErrorKind, StepRequest};
use forebay_platform::env::wakeups::without_timers;
use forebay_store::{AdmissionRequest, Disposition, FinishOutcome};

use super::*;

impl Fixture {
    /// Stores a run that has started `count` requests, and is ready to go on.
    async fn start_steps(&self, count: usize, retries: Retries) -> (WorkItemId, Vec<ClaimedMessage>) {
        let (_, run) = self.shared.deliver("run", None).await;
        let request = StepRequest {
            destination: Some("sink".parse().unwrap()),
            method: ::http::Method::POST,
            path: String::new(),
            content_type: String::new(),
            headers: Vec::new(),
            body: Bytes::new(),
            report_uncertain: false,
            options: RequestOptions { retries, is_idempotent: true, ..RequestOptions::default() },
        };
        let mut cursor = Cursor::new(Origin::Own, Vec::new(), START);
        (0..count).for_each(|_| cursor.start(&request.clone().into(), &GuestLimits::DEFAULT).unwrap());
        let (update, messages) = cursor.suspension(StepContext {
            work_item: run,
            keys: RunKeys([0; 32]),
            pack: &testing::pack(),
            limits: &GuestLimits::DEFAULT,
            destinations: &[],
            base_urls: &[],
            terms: &[],
            expire_at: START + GuestLimits::DEFAULT.flow_age,
            public_url: None,
            entropy: [0; 32],
            now: START,
        });
        let claims = messages.iter().map(to_claim).collect();
        self.suspend(JournalUpdate { can_continue: true, ..update }, messages).await;
        (run, claims)
    }

    async fn suspend(&self, update: JournalUpdate, messages: Vec<NewMessage>) {
        let changes = Box::new(FlowChanges { journal: Some(update), ..FlowChanges::default() });
        let wait = Disposition::Wait { messages, reads: RecordedReads::NONE, changes };
        assert_eq!(self.shared.finish(&self.shared.claim(1).await[0], wait).await, FinishOutcome::Applied);
    }

    /// Returns the status or the kind of error with which a step has ended.
    async fn ending(&self, run: WorkItemId, number: u32) -> Option<Result<u16, StepErrorKind>> {
        let (outcome, _) = self.store.journals().steps(run, number..number + 1).await.unwrap().remove(0).finished?;
        Some(outcome.map(|response| response.status).map_err(|error| error.kind))
    }
}

/// Failures, and what a step ends with after them. `None` refuses the connection.
fn failures() -> [(Option<SinkResponse>, Result<u16, StepErrorKind>); 5] {
    let throttled = "HTTP/1.1 503 No\r\nretry-after: 30\r\ncontent-length: 0\r\n\r\n";
    [
        (Some(SinkResponse::status(500)), Ok(500)),
        (Some(SinkResponse::status(429)), Ok(429)),
        (Some(SinkResponse::Raw(throttled.to_owned())), Ok(503)),
        (Some(SinkResponse::Close), Err(StepErrorKind::Uncertain)),
        (None, Err(StepErrorKind::Failed)),
    ]
}

/// Attempts a step until it ends, and returns the number of attempts with its ending.
async fn exhaust(response: Option<SinkResponse>, retries: Retries) -> (u32, Result<u16, StepErrorKind>) {
    let is_listening = response.is_some();
    let sink = Sink::start(move |_| response.clone().unwrap()).await;
    let url = if is_listening {
        destination(&sink).http().unwrap().url.clone()
    } else {
        "http://127.0.0.1:1/".parse().unwrap()
    };
    let mut moved = destination(&sink);
    moved.http_mut().unwrap().url = url;
    let fixture = Fixture::with_destination(moved, options(64)).await;
    let (run, claims) = fixture.start_steps(1, retries).await;
    for attempts in 1..RETRY.failures_max {
        fixture.publish_one(&claims[0]).await;
        if let Some(ending) = fixture.ending(run, 0).await {
            return (attempts, ending);
        }
    }
    panic!("the step is still being retried")
}

/// From the second attempt of a write that times out or is cut off, the run is reported as stuck.
#[tokio::test]
async fn write_that_is_safe_to_repeat_is_stuck_from_its_second_cut_response() {
    const RESETS: usize = 3;
    let requests = Arc::new(AtomicUsize::new(0));
    let sink = Sink::start(move |_| {
        if requests.fetch_add(1, Ordering::SeqCst) < RESETS {
            return SinkResponse::Close;
        }
        SinkResponse::Truncated("HTTP/1.1 201 Created\r\ncontent-length: 100\r\n\r\nx".to_owned())
    })
    .await;
    let patient = Destination { retry: RetryPolicy { failures_max: 100, ..RETRY }, ..destination(&sink) };
    let fixture = Fixture::with_destination(patient, options(64)).await;
    let (run, claims) = fixture.start_steps(1, Retries::default()).await;
    for sent in 0..RESETS + 5 {
        assert_eq!(fixture.ending(run, 0).await, None, "{sent}");
        let stuck = fixture.store.watchdog().stuck_runs(START).await.unwrap();
        assert_eq!(stuck.iter().any(|group| group.last_error.contains("`timeout_ms`")), sent >= RESETS + 2, "{sent}");
        fixture.publish_one(&claims[0]).await;
    }
    assert_eq!(fixture.ending(run, 0).await, None);
}

/// When the attempts are exhausted, the flow receives the response to the last one.
#[tokio::test]
async fn step_ends_with_its_last_attempt() {
    for (response, ending) in failures() {
        for attempts in [1, 2] {
            let retries = Retries { attempts: Some(attempts), ..Retries::default() };
            assert_eq!(exhaust(response.clone(), retries).await, (attempts, ending));
        }
    }
}

#[tokio::test]
async fn step_ends_when_its_next_attempt_would_be_too_late() {
    for (response, ending) in failures() {
        let ending = if response.is_some() { ending } else { Err(StepErrorKind::Expired) };
        let retries = Retries { time: Some(RETRY.initial / 10), ..Retries::default() };
        assert_eq!(exhaust(response, retries).await, (1, ending));
    }
}

#[tokio::test]
async fn failure_of_the_host_is_not_the_last_attempt() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let mut signed = destination(&sink);
    signed.http_mut().unwrap().secret = Some("missing".parse().unwrap());
    let fixture = Fixture::with_destination(signed, options(64)).await;
    let (_, claims) = fixture.start_steps(1, Retries { attempts: Some(1), ..Retries::default() }).await;
    assert_eq!(after(fixture.publish_one(&claims[0]).await).state(), MessageState::RetryWait);
}

#[tokio::test]
async fn abort_drops_only_its_own_attempt() {
    let unfinished = "HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n".to_owned();
    for response in [SinkResponse::Hang, SinkResponse::Raw(unfinished.clone()), SinkResponse::Drip(unfinished)] {
        let mut sink = Sink::start(move |_| response.clone()).await;
        let patient = Destination { deadline: Duration::from_secs(600), ..destination(&sink) };
        let fixture = Fixture::with_destination(patient, options(64)).await;
        let (run, claims) = fixture.start_steps(2, Retries::default()).await;
        let mut settlements = fixture.start_publish(claims.clone());
        sink.next().await;
        sink.next().await;
        fixture.suspend(JournalUpdate { effects: vec![Effect::Abort(1)], ..JournalUpdate::default() }, vec![]).await;
        let Settlement { id, result, .. } = settlements.recv().await.unwrap();
        assert_eq!(id, claims[1].id);
        assert!(matches!(result, ClaimResult::Outcome { health: AttemptHealth::Inconclusive, .. }), "{result:?}");
        sink.wait_for_connections(|open| *open == 1).await;
        let endings = [fixture.ending(run, 0).await, fixture.ending(run, 1).await];
        assert_eq!(endings, [None, Some(Err(StepErrorKind::Withdrawn))]);
    }
}

#[tokio::test]
async fn abort_wakes_its_attempt_at_the_first_poll() {
    let sink = Sink::start(|_| SinkResponse::Hang).await;
    let fixture = Fixture::new(&sink).await;
    let (run, claims) = fixture.start_steps(1, Retries::default()).await;
    let id = claims[0].id;
    fixture.store.messages().admit(fixture.lease, vec![AdmissionRequest { id, generation: 1 }], START).await.unwrap();
    fixture.suspend(JournalUpdate { effects: vec![Effect::Abort(0)], ..JournalUpdate::default() }, vec![]).await;
    assert_eq!(fixture.store.runs().aborted_requests().await.unwrap(), [id]);
    let aborts = Aborts::new(fixture.store.clone());
    tokio::time::pause();
    for _ in 0..2 {
        let one_poll = async {
            // The poller begins its sleep.
            tokio::task::yield_now().await;
            tokio::time::advance(Duration::from_millis(150)).await;
        };
        without_timers(futures_util::future::join(aborts.wait_for(id, run, &tenant(), Repetition::Unsafe), one_poll))
            .await;
        // The poller ends, so that the next attempt has to start another.
        env::sleep(Duration::from_secs(1)).await;
    }
}
