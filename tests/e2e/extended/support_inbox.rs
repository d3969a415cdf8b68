//! The recipe `guest-examples/support-inbox` in Chromium, on two hosts with PostgreSQL.

use crate::support::programs;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs example browser"]
async fn page_shows_one_answer_through_a_burst_a_replacement_and_a_kill() -> anyhow::Result<()> {
    programs::run_story("extended/support_inbox/story.mjs").await
}
