//! `forebay status shards`: lists Delay Shards with their owner, epoch, progress and latest checkpoint.
//!
//! Only the owner knows a shard's progress, so those columns are empty for other hosts' shards.
//!
//! The owner keeps a local index of the shard. `APPLIED` is the number of the last change in the database that this
//! index has, and `LAG` counts those that it lacks.

use std::fmt::Write;

use forebay_api as api;

use crate::output::{NONE, Table, display_or, join_any, sanitize};

pub(super) fn shard_table(shards: &[api::Shard]) -> String {
    let mut table = Table::new([
        "SHARD",
        "OWNER",
        "EPOCH",
        "LEASED UNTIL",
        "APPLIED",
        "LAG",
        "PENDING",
        "IN FLIGHT",
        "LANES",
        "CHECKPOINT",
        "BLOCKED",
    ]);
    for shard in shards {
        let local_stat = |value: fn(&api::ShardView) -> u64| display_or(&shard.local.as_ref().map(value), NONE);
        table.row([
            &shard.shard.0,
            &display_or(&shard.owner, NONE),
            &shard.epoch,
            &shard.lease_until,
            &local_stat(|local| local.applied),
            &local_stat(|local| local.lag),
            &local_stat(|local| local.pending),
            &local_stat(|local| local.in_flight),
            &local_stat(|local| local.lanes),
            &display_or(&shard.checkpoint.as_ref().map(|checkpoint| checkpoint.created_at), NONE),
            &format_blocked(shard.local.as_ref()),
        ]);
    }
    let mut text = table.render();
    for shard in shards {
        let number = shard.shard.0;
        // A host that fails to open a shard withdraws from it for a while, so that another host can own it.
        for api::Withdrawal { host, until, reason, .. } in &shard.withdrawals {
            let line = format!("host {host} failed to open shard {number} and will retry after {until}: {reason}");
            let _ = writeln!(text, "{}", sanitize(&line));
        }
        if let Some(fault) = &shard.fault {
            let _ = writeln!(text, "{}", sanitize(&fault.to_string()));
        }
    }
    text
}

/// Formats the reason why a shard sends nothing, and any resources that are running short, which slow it down or stop
/// it.
fn format_blocked(local: Option<&api::ShardView>) -> String {
    let Some(local) = local else { return NONE.to_owned() };
    let pressure = local.pressure.iter().map(|entry| format!("{} {}", entry.resource, entry.level));
    display_or(&join_any(local.blocked_by.iter().map(ToString::to_string).chain(pressure), ", "), NONE)
}
