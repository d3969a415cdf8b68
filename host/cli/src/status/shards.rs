//! `forebay status shards`: lists Delay Shards with their owner, epoch, progress and latest checkpoint.

use std::fmt::Write;

use forebay_admin::wire;

use crate::output::{NONE, Table, sanitize};

pub(super) fn shard_table(shards: &[wire::Shard]) -> String {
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
        let local_stat = |value: fn(&wire::LocalShardStatus) -> u64| match &shard.local {
            Some(local) => value(local).to_string(),
            None => NONE.to_owned(),
        };
        table.row([
            &shard.shard.to_string(),
            shard.owner.as_deref().unwrap_or(NONE),
            &shard.epoch.to_string(),
            &shard.lease_until,
            &local_stat(|local| local.applied),
            &local_stat(|local| local.lag),
            &local_stat(|local| local.pending),
            &local_stat(|local| local.in_flight),
            &local_stat(|local| local.lanes),
            shard.checkpoint.as_ref().map_or(NONE, |checkpoint| checkpoint.created_at.as_str()),
            &format_blocked(shard.local.as_ref()),
        ]);
    }
    let mut text = table.render();
    for shard in shards {
        let number = shard.shard;
        for wire::HostWithdrawal { host, until, reason } in &shard.withdrawals {
            let line = format!("host {host} failed to open shard {number} and will retry after {until}: {reason}");
            let _ = writeln!(text, "{}", sanitize(&line));
        }
        if let Some(fault) = &shard.fault {
            let _ = writeln!(text, "{}", sanitize(&fault.describe(number)));
        }
    }
    text
}

/// Formats the reason a shard is blocked, and any resources under pressure.
fn format_blocked(local: Option<&wire::LocalShardStatus>) -> String {
    let Some(local) = local else { return NONE.to_owned() };
    let pressure = local.pressure.iter().map(|entry| format!("{} {}", entry.resource, entry.level));
    let reasons: Vec<String> = local.blocked_by.iter().cloned().chain(pressure).collect();
    if reasons.is_empty() { NONE.to_owned() } else { reasons.join(", ") }
}
