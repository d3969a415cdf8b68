// The panels of Destination Lanes, on the operations page.
//
// A *lane* is the queue of one tenant's messages to one destination. Its *gate* is open, paused or closed by a setting,
// and its *circuit* breaker opens when the destination keeps failing.

import { redriveAll } from "../actions/bulk.js";
import { closeLane, pauseLane, resumeLane, setAnyGate } from "../actions/lanes.js";
import { aside, badge, hint, link, notice, panel, rowActions, section, table, time } from "../components.js";
import { h } from "../dom.js";
import { bytes, count, relative } from "../format.js";
import { TENANT_FILTER, filters } from "../lists.js";
import { stateLabel } from "../states.js";
import { failureCause } from "./alerts.js";

// Why a lane's limit on requests in flight has its value. Unless the lane is ordered or the limit is configured, the
// host raises the limit while all of it is in use, and lowers it when the destination is overloaded.
/** @type {Record<Schema<"LimitReason">, string>} */
const LIMIT_REASONS = {
  ordered: "ordered",
  configured: "configured",
  initial: "initial",
  raised: "raised",
  maximum: "at its maximum",
  no_gain: "more was no faster",
  overload: "lowered by refusals",
  near_timeout: "near the timeout",
};

/** @type {Filters<"/api/v1/lanes">} */
const FILTERS = [TENANT_FILTER, { name: "destination", label: "Destination" }];

/** Number of lanes that are shown until the user asks for all, so that the other panels stay within reach. */
const LANES_SHOWN = 10;

/** @param {View} view */
export async function lanePanels({ path, query, get }) {
  const filter = { tenant: query.get("tenant"), destination: query.get("destination") };
  // Lanes are partitioned into shards, each of which one host owns. A host can list only the lanes of its own.
  const { items, gates, remote_shards: remoteShards, has_more: hasMore } = await get("/api/v1/lanes", filter);
  const isFiltered = Boolean(filter.tenant || filter.destination);
  /** @param {Schema<"LaneView">} lane */
  const isDegraded = ({ health }) => Number(health !== "healthy");
  const sorted = items.toSorted((a, b) => isDegraded(b) - isDegraded(a));
  const shown = query.has("all_lanes") ? sorted : sorted.slice(0, LANES_SHOWN);
  const showAll = link(`Show all ${count(items.length)}`, path, { ...Object.fromEntries(query), all_lanes: true });
  return [
    gates.length ? section("Paused and closed gates", gateTable(gates)) : null,
    panel(
      "Lanes",
      [shown.length < items.length && showAll, setAnyGate(gates)],
      hint("A lane queues one tenant's messages to one destination. Only lanes on this host's shards are listed."),
      filters(path, query, FILTERS),
      remoteShards.length
        ? notice("info", `This host does not own shards ${remoteShards.join(", ")}, so their lanes are not listed.`)
        : null,
      hasMore ? notice("info", "The list is truncated. Narrow the filters to see other lanes.") : null,
      laneTable(shown, gates, isFiltered),
    ),
  ];
}

function gateTable(gates) {
  /** @type {Columns<"GateStatus">} */
  const columns = [
    ["Destination", (gate) => (gate.tenant ? `${gate.tenant}/${gate.destination}` : gate.destination), "name"],
    ["Tenant", (gate) => gate.tenant ?? "all", "name"],
    ["Gate", (gate) => badge(gate.gate), "fit"],
    ["Reason", (gate) => gate.reason, "wide"],
    ["Since", (gate) => time(gate.changed_at), "fit"],
    rowActions((gate) => [resumeLane(gate, gates)]),
  ];
  return table("Paused and closed gates", columns, gates, (gate) => `${gate.tenant ?? ""}/${gate.destination}`, "");
}

/** @param {Schema<"LaneView">[]} rows @param {Schema<"GateStatus">[]} gates */
function laneTable(rows, gates, isFiltered) {
  /** @param {Schema<"LaneView">} lane */
  const target = ({ tenant, destination }) => ({ tenant, destination });
  // A lane can also be paused without any gate, as when its tenant is suspended. The host's response then says why.
  /** @param {Schema<"LaneView">} lane */
  const resume = (lane) => {
    const gateOf = (tenant) => gates.find((gate) => gate.destination === lane.destination && gate.tenant === tenant);
    const shared = gateOf(null);
    if (shared && !gateOf(lane.tenant)) return resumeLane(shared, gates, "Resume destination");
    return resumeLane(target(lane), gates);
  };
  /** @param {Schema<"LaneView">} lane */
  const actions = (lane) => [
    lane.gate === "open" ? pauseLane(target(lane), gates) : resume(lane),
    lane.gate === "closed" ? null : closeLane(target(lane), gates),
    redriveAll(target(lane)),
  ];
  /** @param {Schema<"LaneView">} lane */
  const name = (lane) => [
    link(lane.lane, "/messages", { ...target(lane), kind: "all" }),
    lane.health === "failing" ? hint(failureCause(lane)) : null,
  ];
  /** @type {Columns<"LaneView">} */
  const columns = [
    ["Lane", name, "wide primary"],
    ["Status", status, "fit stacked"],
    ["Pending", (lane) => count(lane.pending), "number"],
    [
      "In flight",
      (lane) => [
        count(lane.in_flight_messages),
        lane.in_flight_bytes ? h("span", { class: "aside" }, bytes(lane.in_flight_bytes)) : null,
      ],
      "number",
    ],
    ["Limit", (lane) => [count(lane.limit), h("span", { class: "aside" }, LIMIT_REASONS[lane.limit_reason])], "number"],
    [
      "Next attempt",
      (lane) => {
        // A message must be due, and both the destination's throttling and an open circuit must have ended, so the
        // latest of these times applies. The timestamps are in UTC, and sort as text.
        const at = [lane.eligible_from, lane.throttled_until, lane.circuit_until].filter(Boolean).sort().at(-1);
        // A message that a rewind holds has a placeholder for "never", in the year 9892.
        if (at?.startsWith("9892")) return "Held by a rewind";
        return at && h("time", { title: at }, relative(at));
      },
      "fit",
    ],
    rowActions(actions),
  ];
  const empty = isFiltered
    ? "No lanes match these filters."
    : "No lanes yet. A lane is created with the first message to its destination.";
  return table("Lanes", columns, rows, (lane) => lane.lane, empty);
}

/** @param {Schema<"LaneView">} lane */
function status({ health, blocked_by: reason }) {
  const isNews = reason && ["healthy", "failing"].includes(health) && reason !== "throttled";
  return [badge(health), aside(isNews && stateLabel(reason))];
}
