//! `forebay status retention`: shows retention periods and cleanup progress.

use forebay_admin::wire;

use crate::output::Table;

/// Formats the retention status as text.
pub(super) fn format_retention(retention: &wire::Retention) -> String {
    let wire::Retention { days, retained, phase, removed, pass, last_pass_at, last_pass } = retention;
    let failed = days.failed.map_or_else(|| "until resolved".to_owned(), format_days);
    let mut table = Table::new(["CATEGORY", "RETENTION", "OVERDUE", "OLDEST FINISHED"]);
    for (label, period, category) in [
        ("events", format_days(days.events), &retained.events),
        ("dead events", failed.clone(), &retained.dead_events),
        ("messages", format_days(days.messages), &retained.messages),
        ("dead messages", failed, &retained.dead_messages),
    ] {
        table.row([label, &period, &category.overdue.to_string(), category.oldest.as_deref().unwrap_or("–")]);
    }
    let mut text = table.render();
    text += &match phase.as_str() {
        "waiting" => "waiting for the clock to stabilize (retention.start_after_seconds)\n".to_owned(),
        "deleting" => format!("pass in progress: {}\n", format_pass(pass)),
        _ => "idle until the next pass\n".to_owned(),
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

fn format_pass(pass: &wire::RetentionPass) -> String {
    format!("scanned {}, removed {}", pass.scanned, format_removed(&pass.removed))
}

fn format_removed(removed: &wire::RemovedRows) -> String {
    let wire::RemovedRows { events, work_items, messages } = removed;
    format!("{events} events, {work_items} runs, {messages} messages")
}
