//! The example application `guest-examples/issue-board`, started with its one command and used in Chromium.

use crate::support::programs;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs example browser"]
async fn user_signs_up_connects_reconnects_and_leaves() -> anyhow::Result<()> {
    programs::run_story("extended/gitea/issue_board/story.mjs").await
}
