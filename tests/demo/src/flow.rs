//! Step 6: kills the host while the pull request bot awaits a response, and shows its flow continuing.

use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_core::model::work_item::WorkState;
use forebay_testkit::process::HostProcess;
use forebay_testkit::receiver::{Receiver, Reply};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::deliveries::pull_request_event;
use super::outcome::wait_until_settled;
use super::{Demo, event_id, print};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A request of the bot.
#[derive(Debug, PartialEq, Eq)]
enum Call {
    ListFiles,
    PostComment,
    ListComments,
    EditComment,
}

/// A stand-in for GitHub's API that stores a new comment but withholds the response.
pub(super) struct Forge {
    pub(super) receiver: Receiver,
    calls: mpsc::Receiver<Call>,
}

impl Forge {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let (calls_tx, calls) = mpsc::channel(16);
        let comments = Mutex::new(Vec::new());
        let ok = |body: Value| Reply::Custom {
            status: StatusCode::OK,
            headers: HeaderMap::new(),
            body: body.to_string().into(),
        };
        let receiver = Receiver::start(move |request| {
            let (call, reply) = match (request.path.rsplit('/').next(), serde_json::from_slice::<Value>(&request.body))
            {
                (Some("files"), _) => {
                    (Call::ListFiles, ok(json!([{ "filename": "a.rs", "additions": 9, "deletions": 2 }])))
                }
                (Some("comments"), Ok(comment)) => {
                    comments.lock().push(json!({ "id": 1, "body": comment["body"] }));
                    (Call::PostComment, Reply::Delayed(TIMEOUT))
                }
                (Some("comments"), Err(_)) => (Call::ListComments, ok(json!(*comments.lock()))),
                _ => (Call::EditComment, Reply::OK),
            };
            // Nobody reads the calls once the demo has ended.
            let _ = calls_tx.try_send(call);
            reply
        });
        Ok(Self { receiver: receiver.await?, calls })
    }

    async fn expect(&mut self, expected: Call, line: &str) -> anyhow::Result<()> {
        let call =
            tokio::time::timeout(TIMEOUT, self.calls.recv()).await.with_context(|| format!("no {expected:?}"))?;
        ensure!(call.as_ref() == Some(&expected), "expected {expected:?}, but the bot sent {call:?}");
        print::line(format_args!("  {line}"));
        Ok(())
    }
}

/// Checks that no step is repeated after the crash, and that the next flow sees the state of the first.
pub(super) async fn run(demo: &Demo, forge: &mut Forge, host: HostProcess) -> anyhow::Result<HostProcess> {
    print::line("pull request 43 is opened, and guest-examples/pr-bot calls the API:");
    demo.deliver_to("pr-bot", &pull_request_event("opened")).await?;
    forge.expect(Call::ListFiles, "GET   /pulls/43/files       recorded in the journal").await?;
    forge.expect(Call::PostComment, "POST  /issues/43/comments   stored by the API, no response yet").await?;
    print::line(format_args!("killed process {} with SIGKILL", host.pid()?));
    host.kill().await?;

    let host = demo.start().await?;
    print::line("the flow resumes: the files come from the journal, and the POST is reported as uncertain");
    forge.expect(Call::ListComments, "GET   /issues/43/comments   the bot finds its comment and keeps the ID").await?;
    print::line("a commit is pushed:");
    let pushed = event_id(&demo.deliver_to("pr-bot", &pull_request_event("synchronize")).await?)?;
    forge.expect(Call::ListFiles, "GET   /pulls/43/files").await?;
    forge.expect(Call::EditComment, "PATCH /issues/comments/1").await?;
    let event = wait_until_settled(demo, &pushed).await?;
    ensure!(event.runs[0].state == WorkState::Done && forge.calls.is_empty(), "{event:?}");
    print::line("one comment, and no step was sent twice");
    Ok(host)
}
