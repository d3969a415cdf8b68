// The flows and schedules of the active packs, each with a form that starts it.
//
// A *pack* is an installed connector, and a *flow* is one of its functions that handles an event.

import { startRun } from "../actions/work.js";
import { heading, link, rowActions, table } from "../components.js";
import { generation } from "../format.js";
import { canOpen } from "../navigation.js";
import { can } from "../session.js";

/** @param {View} view */
export async function flows({ get }) {
  const [packs, tenants] = await Promise.all([
    get("/api/v1/packs"),
    can("start_run") && can("list_tenants") ? get("/api/v1/tenants") : { items: [] },
  ]);
  const active = packs.items.filter(({ stage }) => stage === "active");
  const rows = active.flatMap((item) => item.flows.map((flow) => ({ ...item, flow })));
  const names = tenants.items.map(({ name }) => name).filter((name) => can("start_run", name));
  /** @type {ColumnsOf<(typeof rows)[number]>} */
  const columns = [
    ["Flow", ({ pack, flow }) => link(flow.name, "/runs", { pack, flow: flow.name }), "wide primary"],
    ["Pack", (row) => link(generation(row), "/packs"), "name"],
    ["Kind", ({ flow }) => (flow.scheduled ? "Schedule" : "Flow"), "fit"],
    ["Who may start it", ({ flow }) => (flow.offered ? "Applications and operators" : "Operators"), "fit"],
    rowActions(({ pack, flow }) => [startRun(pack, flow, names)]),
  ];
  const empty = "No active pack has a flow or a schedule. Declare them in pack.toml.";
  return [
    heading("Flows", {
      description: [
        "What can be started through the API.",
        canOpen("/routes") && [" Webhooks start the flows of ", link("routes", "/routes"), "."],
      ],
    }),
    table("Flows", columns, rows, ({ pack, flow }) => `${pack} ${flow.name}`, empty),
  ];
}
