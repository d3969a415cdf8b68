//! Tests of hosts that share a database and are not notified of each other's enqueues.

use forebay_testkit::{apply, only_mariadb};

use super::*;

#[apply(only_mariadb)]
#[tokio::test]
async fn remote_enqueue_is_detected_before_poll_interval() {
    let harness = Harness::on_server().await;
    let peer = harness.peer().await;
    let mut starts = harness.load(|_, _| succeed());
    let executors = harness.executors(2);
    let scheduler = scheduler(&harness, &executors, no_poll_options());
    let stop = CancellationToken::new();
    let task = env::spawn("claim scheduler", scheduler.run(stop.clone()));
    for body in ["a", "b", "c"] {
        // The scheduler is asleep, or about to sleep, at each enqueue.
        peer.enqueue([body]).await;
        starts.recv().await.unwrap();
        executors.idle().await;
    }
    stop.cancel();
    task.await.unwrap();
}
