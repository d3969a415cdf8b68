//! The example application `guest-examples/issue-board`, started with its one command and used in Chromium.

use forebay_testkit::needs;
use tokio::process::Command;

use crate::support::{paths, programs};

/// The story is in JavaScript, so that it can be run with any `forebay` on the `PATH`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs example browser"]
async fn user_signs_up_connects_reconnects_and_leaves() -> anyhow::Result<()> {
    let mut path = vec![paths::binary().with_file_name(""), paths::programs_directory().join("gitea/bin")];
    path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    let mut command = Command::new(needs::program("example", "node")?);
    command.arg(paths::root().join("tests/e2e/extended/gitea/issue_board/story.mjs"));
    command.env("PATH", std::env::join_paths(path)?).env("FOREBAY_GUEST_TARGET_DIR", paths::tools_directory());
    println!("{}", programs::run(&mut command).await?);
    Ok(())
}
