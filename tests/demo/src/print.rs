//! Terminal output of the demo.

use std::fmt::Display;
use std::time::Duration;

use forebay_admin::console_url;
use forebay_testkit::deployment::{Deployment, GITHUB_SECRET, TENANT};

/// Prints a step heading.
pub(super) fn step(number: u32, title: &str) {
    println!("\n{number}. {title}");
}

/// Prints an indented line.
pub(super) fn line(text: impl Display) {
    println!("   {text}");
}

/// Prints an empty line.
pub(super) fn blank() {
    println!();
}

/// Formats a duration as `+12 ms` or `+12.3 s`.
pub(super) fn offset(duration: Duration) -> String {
    match duration.as_millis() {
        millis @ 0..10_000 => format!("+{millis} ms"),
        _ => format!("+{:.1} s", duration.as_secs_f64()),
    }
}

/// Prints suggestions for exploring the running host.
pub(super) fn hints_while_running(deployment: &Deployment) {
    let admin = deployment.host.admin;
    let binary = deployment.host.binary.display();
    println!("\nNext steps");
    line(format_args!("{}    web console", console_url("http", admin)));
    line(format_args!("{binary} event show --admin http://{admin}"));
    line(format_args!("{binary} status --admin http://{admin}"));
    line(format_args!("curl http://{admin}/metrics"));
    line(format_args!("log file: {}", deployment.host.log.display()));
    println!("Send a webhook (bash)");
    line(format_args!("body='{{\"zen\":\"Hello\",\"repository\":{{\"full_name\":\"acme/api\"}}}}'"));
    line(format_args!(
        "curl -i http://{}/in/{TENANT}/github -H 'content-type: application/json' -H 'x-github-event: ping' \\",
        deployment.host.intake
    ));
    line(format_args!(
        "  -H \"x-github-delivery: $RANDOM\" -d \"$body\" -H \"x-hub-signature-256: sha256=$(printf %s \"$body\" | \
         openssl dgst -sha256 -hmac '{}' -r | cut -d ' ' -f 1)\"",
        GITHUB_SECRET.replace('\'', "'\\''")
    ));
}

/// Prints suggestions for after the host has exited.
pub(super) fn hints_after_exit(deployment: &Deployment) {
    println!("\nNext steps");
    line("STAY=1 make demo                     run again and keep the host running");
    line(format_args!("{}    log, database and configuration", deployment.path().display()));
    line("docs/tutorial/quick-start.md         run your own host");
    line("docs/tutorial/writing-a-pack.md      write your own connector");
    line("ARCHITECTURE.md                      how it works");
}
