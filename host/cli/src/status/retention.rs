//! `forebay status retention`: shows retention periods and cleanup progress.
//!
//! Retention deletes finished work in repeated passes over the database. What is past its period but still there is
//! *overdue*.

use forebay_api as api;

use crate::output::{Table, display_or};

/// Formats the retention status as text.
pub(super) fn format_retention(retention: &api::Retention) -> String {
    let api::Retention { days, retained, phase, lag_seconds, removed, pass, last_pass_at, last_pass } = retention;
    // Without a period of its own, failed work is kept until an operator has dealt with it.
    let failed = days.failed.map_or_else(|| "until resolved".to_owned(), format_days);
    let mut table = Table::new(["CATEGORY", "RETENTION", "OVERDUE", "OLDEST FINISHED"]);
    for (label, period, category) in [
        ("events", format_days(days.events), &retained.events),
        ("failed events", failed.clone(), &retained.failed_events),
        ("journals", format_days(days.journals), &retained.journals),
        ("messages", format_days(days.messages), &retained.messages),
        ("failed messages", failed, &retained.failed_messages),
    ] {
        table.row([&label, &period, &category.overdue, &display_or(&category.oldest, "–")]);
    }
    let mut text = table.render();
    text += &match phase {
        // A clock that is wrongly set ahead would make recent work look old, so nothing is deleted until it has been
        // stable for a while.
        api::RetentionPhase::Waiting => {
            "waiting for the clock to stabilize (retention.start_after_seconds)\n".to_owned()
        }
        api::RetentionPhase::Deleting => format!("pass in progress, {lag_seconds} s behind: {}\n", format_pass(pass)),
        api::RetentionPhase::Idle => "idle until the next pass\n".to_owned(),
    };
    text += &match (last_pass, last_pass_at) {
        (Some(pass), Some(at)) => format!("last pass finished at {at}: {}\n", format_pass(pass)),
        _ => "no pass has finished since startup\n".to_owned(),
    };
    text + &format!("removed since startup: {}\n", format_removed(removed))
}

fn format_days(days: u64) -> String {
    format!("{days} days")
}

fn format_pass(pass: &api::RetentionPass) -> String {
    format!("scanned {}, removed {}", pass.scanned, format_removed(&pass.removed))
}

fn format_removed(removed: &api::DeletedRows) -> String {
    let api::DeletedRows { events, runs, journals, messages } = removed;
    format!("{events} events, {runs} runs, {messages} messages, {journals} journals")
}
