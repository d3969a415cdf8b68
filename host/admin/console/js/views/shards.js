// The panel of Delay Shards, on the operations page: ownership, progress and faults.
//
// A *shard* is a partition of the pending messages, which one host owns at a time.
//
// The owner runs a task for the shard, its *actor*, which keeps a local index of the messages and sends those that are
// due. The *lag* is the number of changes that the index has not applied yet, and a *checkpoint* is a copy of the index
// from which another owner can start. `local` is the live status, and is null unless this host is the owner. A host
// that fails to open a shard *withdraws* from it for a while, so that another can own it.

import { checkpointShard } from "../actions/shards.js";
import { badge, hint, notice, rowActions, section, table, time } from "../components.js";
import { h } from "../dom.js";
import { bytes, count, shortId } from "../format.js";

/** @param {View} view */
export async function shardPanel({ get }) {
  const { items } = await get("/api/v1/shards");
  return section(
    "Shards",
    hint("Each shard holds a partition of the messages until they are due, and is owned by one host at a time."),
    items.flatMap(faultNotices),
    table("Shards", columns(), items, ({ shard }) => String(shard), "No shards yet. The first host creates them."),
  );
}

/** Renders a notice for each of a shard's withdrawals and for its last panic. @param {Schema<"Shard">} shard */
function faultNotices(shard) {
  const notices = shard.withdrawals.map((withdrawal) =>
    notice(
      "warn",
      `Shard ${shard.shard}: host ${withdrawal.host} failed to open it and will not retry before `,
      time(withdrawal.until),
      `: ${withdrawal.reason}`,
    ),
  );
  if (shard.fault) {
    const { panics, reason, state } = shard.fault;
    const at = shard.fault.state === "waiting" ? shard.fault.at : null;
    const recovery =
      {
        restarted: "The actor was restarted.",
        waiting: "The actor will restart at ",
        released: "The shard was released to another host.",
        down: "The actor stays down until the host is restarted.",
      }[state] ?? "";
    notices.push(
      notice(
        "bad",
        `Shard ${shard.shard}: its actor panicked ${panics} times in a row: ${reason}. ${recovery}`,
        at ? time(at) : null,
      ),
    );
  }
  return notices;
}

/** Renders a badge that summarizes whether the shard is publishing and, if not, why. @param {Schema<"Shard">} shard */
export function shardState(shard) {
  if (shard.fault && shard.fault.state !== "restarted") return badge("panicked", "bad");
  if (!shard.owner) return badge("no owner", "bad");
  if (!shard.local) return badge("remote", "muted");
  if (shard.local.blocked_by) return badge(shard.local.blocked_by);
  return badge("publishing", "good");
}

/** @returns {Columns<"Shard">} */
function columns() {
  /** @type {(cell: (local: Schema<"ShardView">) => unknown) => Column<Schema<"Shard">>[1]} */
  const localCell = (cell) => (shard) => (shard.local ? cell(shard.local) : null);
  /** @param {Schema<"ShardView">} local */
  const pressureBadges = ({ pressure }) =>
    pressure.length
      ? pressure.map(({ resource, level }) => badge(`${resource} ${level}`, level === "exhausted" ? "bad" : "warn"))
      : null;
  return [
    ["Shard", (shard) => shard.shard, "number"],
    ["State", shardState, "fit"],
    [
      "Owner",
      (shard) =>
        shard.owner ? h("span", { title: shard.owner }, shard.local ? "this host" : shortId(shard.owner)) : null,
      "fit",
    ],
    ["Pending", localCell(({ pending }) => count(pending)), "number"],
    ["In flight", localCell(({ in_flight }) => count(in_flight)), "number"],
    ["Lanes", localCell(({ lanes }) => count(lanes)), "number"],
    ["Lag", localCell(({ lag }) => count(lag)), "number"],
    ["Pressure", localCell(pressureBadges), "fit"],
    ["Lease until", (shard) => (shard.owner ? time(shard.lease_until) : null), "fit"],
    [
      "Checkpoint",
      (shard) => (shard.checkpoint ? [time(shard.checkpoint.created_at), hint(bytes(shard.checkpoint.bytes))] : null),
      "fit",
    ],
    rowActions((shard) => [shard.local && checkpointShard(shard)]),
  ];
}
