// The page of a tenant. It leads with what can go wrong for a customer: connections, syncs, and stuck or failed runs.
//
// A *connection* holds the tenant's tokens or key for an *app*, which is the operator's registration at a provider. A
// *sync* is a schedule that runs only while the tenant is connected to its app. A run is *stuck* if one of its requests
// is held, blocked or keeps failing, or if it has failed and blocks others.

import { createDestination } from "../actions/destinations.js";
import {
  deleteTenant,
  disableTenant,
  editPackSettings,
  editTenant,
  scheduleActions,
  secretActions,
  setSecret,
  toggleSuspension,
} from "../actions/tenants.js";
import { orElse } from "../api.js";
import {
  aside,
  badge,
  heading,
  hint,
  idLink,
  link,
  notice,
  panel,
  propertyList,
  rowActions,
  section,
  table,
  time,
} from "../components.js";
import { fetchKeys } from "../destination_keys.js";
import { h } from "../dom.js";
import { bytes, count, relative } from "../format.js";
import { fetchPage, pager } from "../lists.js";
import { canOpen } from "../navigation.js";
import { can, canRead } from "../session.js";
import { connectionTable } from "./connections.js";
import { destinationTable } from "./destinations.js";
import { routeTable } from "./routes.js";
import { runDetails, runTable } from "./runs.js";

/** Number of stuck runs, and of failed ones, that are listed. */
const TROUBLED_RUNS_MAX = 5;
/** Number of schedules whose last run is looked up, each with a search. */
const LAST_RUNS_MAX = 10;

const RELATED = {
  "/runs": "Runs",
  "/messages": "Messages",
  "/operations": "Lanes",
  "/credentials": "Credentials",
  "/tokens": "Tokens",
  "/audit": "Audit log",
};

/** @param {Schema<"Tenant">} tenant */
export const packList = ({ packs }) => (packs === null ? "all" : packs.join(", ") || "none");

/** Formats an amount, with its limit if it has one. */
const outOf = (format, used, max) => (max === null ? format(used) : `${format(used)} of ${format(max)}`);

/** @param {Schema<"Tenant">} tenant */
export const storedBytes = ({ storage }) => outOf(bytes, storage.bytes, storage.bytes_max);

/** @param {Schema<"Tenant">} tenant */
export const storedRows = ({ storage }) => outOf(count, storage.rows, storage.rows_max);

/** What happens at each level of the storage quota. */
const QUOTA_NOTICES = {
  near: "This tenant is near its storage quota, at which new webhooks, sends and replays are refused.",
  reached: "This tenant has reached its storage quota. New webhooks, sends and replays are refused.",
  overrun: "This tenant stores twice its quota or more. New input is refused, and timers and schedules wait.",
  runaway: "This tenant stores twenty times its quota or more. New input is refused, and all runs wait.",
};

/** @param {View} view */
export async function tenant(view) {
  const { id: tenant, get } = view;
  const item = await get("/api/v1/tenants/{tenant}", { tenant });
  if (item.state === "deleting") {
    const { events = 0, messages = 0 } = item.erasure ?? {};
    return [
      heading(tenant, { state: badge(item.state) }),
      notice("warn", `Erased so far: ${count(events)} events and ${count(messages)} messages.`),
    ];
  }
  const packs = await activePacks(get, item);
  const troubled = (filter) => fetchPage(get, "/api/v1/runs", { tenant, limit: TROUBLED_RUNS_MAX, ...filter });
  const [connections, schedules, stuck, failed, configuration] = await Promise.all([
    get("/api/v1/connections", { tenant }),
    schedulePanel(get, tenant, packs),
    troubled({ stuck: true }),
    troubled({ status: "failed" }),
    can("list_routes") && configurationPanels(view, packs),
  ]);
  const problems = [
    connections.items.some(({ status }) => status === "rejected") && "connection rejected",
    stuck.items.length > 0 && "stuck runs",
    failed.items.length > 0 && "failed runs",
  ].filter(Boolean);
  const { level } = item.storage;
  const related = Object.entries(RELATED).filter(([path]) => canOpen(path));
  const viewAll = (page, text, filter) => page.next && link(text, "/runs", { tenant, ...filter });
  // A run can fail between the two searches.
  const runs = [...stuck.items.filter(({ id }) => !failed.items.some((run) => run.id === id)), ...failed.items];
  const noTrouble = `No ${stuck.next || failed.next ? "recent " : ""}run is stuck or has failed.`;
  return [
    heading(tenant, {
      state: [
        problems.length > 0 && item.state === "active" ? null : badge(item.state),
        problems.map((problem) => [" ", badge(problem, "bad")]),
      ],
      actions: [
        toggleSuspension(item),
        disableTenant(item),
        editTenant(item),
        // A tenant that the configuration file lists cannot be deleted through the API.
        item.configured ? null : deleteTenant(item),
      ],
    }),
    h(
      "nav",
      { class: "tabs", "aria-label": "Related" },
      related.map(([path, name]) => link(name, path, { tenant })),
    ),
    level === "ok" ? null : notice(level === "near" ? "warn" : "bad", QUOTA_NOTICES[level]),
    panel(
      "Connections",
      [connections.next && link("View all", "/connections", { tenant })],
      connectionTable(connections.items, "This tenant is not connected to any app.", tenant),
    ),
    schedules,
    panel(
      "Stuck or failed runs",
      [viewAll(stuck, "All stuck runs", { stuck: true }), viewAll(failed, "All failed runs", { status: "failed" })],
      runTable(runs, noTrouble, { tenant }),
    ),
    configuration,
    section(
      "Limits",
      propertyList([
        ["Weight", item.weight],
        ["Packs", packList(item)],
        ["Stored", storedBytes(item)],
        ["In blobs", bytes(item.storage.blob_bytes)],
        ["Rows", storedRows(item)],
      ]),
    ),
  ];
}

/** Renders a tenant's schedules, each with its last run. Those of a connection are its syncs. @param {Get} get */
async function schedulePanel(get, tenant, packs) {
  if (!can("list_schedules")) return null;
  const fetchSchedules = async (pack) => {
    // A pack can be deactivated between the two requests.
    const page = await get("/api/v1/packs/{pack}/schedules/{tenant}", { pack, tenant }).catch(orElse(404, null));
    return page?.items.map((schedule) => ({ ...schedule, pack })) ?? [];
  };
  const all = (await Promise.all(packs.map(fetchSchedules))).flat();
  const schedules = all.filter(({ state }) => state !== "not_connected");
  if (schedules.length === 0) return null;
  schedules.sort((a, b) => Number(a.app === null) - Number(b.app === null));
  const rows = await Promise.all(
    schedules.map(async (schedule, index) => {
      const page = index < LAST_RUNS_MAX ? await findLastRun(get, tenant, schedule) : null;
      return { schedule, last: page?.items[0], hasNeverRun: page?.items.length === 0 && !page.next };
    }),
  );
  /** @param {(typeof rows)[number]} row */
  const lastRun = ({ schedule: { pack, name }, last, hasNeverRun }) => {
    if (hasNeverRun) return "None";
    if (!last) return link("Search", "/runs", { tenant, pack, flow: name });
    return [badge(last.status), " ", idLink(last.id, relative(last.finished_at ?? last.created_at))];
  };
  /** @type {ColumnsOf<(typeof rows)[number]>} */
  const columns = [
    ["Schedule", ({ schedule }) => [schedule.name, aside(schedule.pack)], "name stacked primary"],
    ["Last run", lastRun, "fit"],
    ["Details", ({ last }) => last && runDetails(last), "clip stacked details-column"],
    [
      "Next run",
      ({ schedule: { state, next_at: at, cadence, every_seconds, cron, time_zone } }) => [
        state === "active" && at ? h("time", { datetime: at, title: at }, relative(at)) : badge(state),
        hint(`${cadence}${every_seconds || cron || time_zone ? ", for this tenant" : ""}`),
      ],
      "name",
    ],
    rowActions(({ schedule }) => scheduleActions(tenant, schedule.pack, schedule)),
  ];
  const key = ({ schedule }) => `${schedule.pack} ${schedule.name}`;
  return section("Syncs and schedules", table("Syncs and schedules", columns, rows, key));
}

/** @param {Get} get */
async function findLastRun(get, tenant, { pack, name }) {
  const page = await get("/api/v1/runs", { tenant, pack, flow: name, limit: 1 });
  // Before the schedule first runs, a flow that ran when the tenant connected may have begun the sync. Such a run has
  // the schedule's name as its source key, by which only a token that may see payloads can search.
  return page.items.length === 0 && canRead()
    ? get("/api/v1/runs", { tenant, pack, source_key: name, limit: 1 })
    : page;
}

/** @param {View} view @param {string[]} packs */
async function configurationPanels({ id: tenant, path, query, get }, packs) {
  const [keys, routes, destinations, secrets] = await Promise.all([
    can("put_destination") && fetchKeys(get),
    routeTable(get, tenant),
    destinationTable(get, tenant),
    fetchPage(get, "/api/v1/tenants/{tenant}/secrets", { tenant, after: query.get("after") }),
  ]);
  return [
    section("Routes", routes),
    panel("Destinations", [keys && createDestination(keys, tenant)], destinations),
    panel("Secrets", [setSecret(tenant)], secretTable(tenant, secrets.items), pager(path, query, secrets.next)),
    section("Packs", packTable(tenant, packs)),
  ];
}

/**
 * Returns the names of the tenant's active packs. A token that cannot list packs knows those with routes or recent runs.
 * @param {Get} get
 * @param {Schema<"Tenant">} tenant
 */
async function activePacks(get, { name: tenant, packs }) {
  /** @type {{ pack: string }[]} */
  const items = [];
  if (can("list_packs")) {
    items.push(...(await get("/api/v1/packs")).items.filter(({ stage }) => stage === "active"));
  } else {
    items.push(...(await get("/api/v1/runs", { tenant })).items);
    if (can("list_routes")) items.push(...(await get("/api/v1/routes", { tenant })).items);
  }
  return [...new Set(items.map(({ pack }) => pack))].filter((pack) => packs?.includes(pack) ?? true).sort();
}

function secretTable(tenant, secrets) {
  /** @type {Columns<"StoredSecret">} */
  const columns = [
    ["Secret", ({ name }) => name, "wide primary"],
    ["Values", ({ values }) => values, "number"],
    ["Changed", ({ changed_at }) => time(changed_at), "fit"],
    rowActions((secret) => secretActions(tenant, secret)),
  ];
  return table("Secrets", columns, secrets, ({ name }) => name, "No stored secrets. Secret files are not listed.");
}

function packTable(tenant, packs) {
  /** @type {Column<string>[]} */
  const columns = [
    ["Pack", (pack) => pack, "wide primary"],
    ["Records", (pack) => can("list_records") && link("Records", "/records", { tenant, pack }), "fit"],
    ["State", (pack) => can("list_records") && link("Sources", "/records", { tenant, pack, kind: "state" }), "fit"],
    [
      "Timers",
      // Timers are stored as messages to a reserved destination for each pack.
      (pack) => link("Pending timers", "/messages", { tenant, destination: `timer:${pack}`, state: "scheduled" }),
      "fit",
    ],
    rowActions((pack) => [editPackSettings(tenant, pack)]),
  ];
  return table("Packs", columns, packs, (pack) => pack, "No active packs.");
}
