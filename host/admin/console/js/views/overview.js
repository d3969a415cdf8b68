// Overview page: alerts, failures, traffic and the latest runs.

import { withQuery } from "../api.js";
import { bar } from "../charts.js";
import { badge, heading, hint, link, panel, section, withCode } from "../components.js";
import { h } from "../dom.js";
import { count, now } from "../format.js";
import { fetchPage } from "../lists.js";
import { can, ownTenant } from "../session.js";
import { MESSAGE_STATES, RUN_STATUSES, stateLabel, stateTone } from "../states.js";
import { HELD_BY_STATE, collectAlerts } from "./alerts.js";
import { FAILURES_MAX, failurePanel } from "./failures.js";
import { messageTable } from "./messages.js";
import { rewindBanners } from "./rewinds.js";
import { FIRST_RUN_HINT, runTable } from "./runs.js";
import { RANGES, fittingRange, tiles, traffic } from "./traffic.js";

const RECENT_ROWS = 8;
/** Number of alerts shown before the list is expanded. */
const ALERTS_SHOWN = 3;

/** Lifetime of the responses that change rarely, or are expensive. */
const CACHE_MS = 20_000;

/** @type {Map<string, { at: number, value: any }>} */
const cache = new Map();

/** @param {View} view */
export async function overview({ get, query, ready }) {
  // `part` has what differs between a token that may see the whole host and one that is limited to a tenant.
  const [part, lanes, latest, failures, rejections, credentials, connections, readiness] = await Promise.all([
    can("stats") ? hostPart(get, query.get("range") ?? "") : tenantPart(get),
    get("/api/v1/lanes", { degraded: true }),
    fetchPage(get, "/api/v1/runs", { limit: RECENT_ROWS }),
    get("/api/v1/runs", { status: "failed", limit: FAILURES_MAX }),
    get("/api/v1/rejections"),
    get("/api/v1/credentials"),
    get("/api/v1/connections", { status: "rejected" }),
    ready,
  ]);
  const empty = latest.next ? "No recent runs." : `No runs yet. ${FIRST_RUN_HINT}`;
  const alerts = collectAlerts({ readiness, lanes, failures, rejections, credentials, connections, ...part.status });
  return [
    heading("Overview", part.heading),
    part.banners,
    // A banner needs attention too.
    alerts.length === 0 && part.banners.some(Boolean) ? null : alertPanel(alerts),
    part.totals,
    failurePanel(failures),
    part.content,
    panel("Latest runs", [link("View all", "/runs")], runTable(latest.items, empty)),
  ];
}

/** Unless the user has chosen a range, the charts cover the time in which there was traffic. @param {Get} get */
async function hostPart(get, chosenRange) {
  const isFitted = !Object.hasOwn(RANGES, chosenRange);
  const range = isFitted ? await cached("range", () => fittingRange(get)) : chosenRange;
  const holdingStates = /** @type {Schema<"TenantState">[]} */ (Object.keys(HELD_BY_STATE));
  const [{ history, rewinds, ...stats }, shards, packs, tenants] = await Promise.all([
    get("/api/v1/stats", { history: range }),
    get("/api/v1/shards"),
    cached("packs", () => get("/api/v1/packs")),
    Promise.all(holdingStates.map((state) => get("/api/v1/tenants", { state, limit: ALERTS_SHOWN }))),
  ]);
  const tab = (name, label) =>
    h(
      "a",
      { href: `#${withQuery("/", { range: name })}`, "aria-current": name === (isFitted ? "" : range) && "page" },
      label,
    );
  const tabs = [tab("", "Auto"), Object.entries(RANGES).map(([name, { label }]) => tab(name, label))];
  return {
    heading: { actions: [h("nav", { class: "tabs", "aria-label": "Period" }, tabs)] },
    // A rewind is a loss of the database's latest commits, as after a restore. An operator has to deal with it.
    banners: rewindBanners(rewinds),
    status: { stats, tenants, shards: shards.items, packs: packs.items },
    totals: history && tiles(history.total),
    content: [
      history && traffic(history, isFitted),
      h(
        "div",
        { class: "columns" },
        statePanel("Runs", stats.runs, RUN_STATUSES, (status) => ["/runs", { status }]),
        statePanel("Messages", stats.messages, MESSAGE_STATES, (state) => ["/messages", { state }]),
      ),
    ],
  };
}

/** Statistics are host-wide, so a tenant's token counts its recent failures with searches instead. @param {Get} get */
async function tenantPart(get) {
  const [tenant, latest, ...pages] = await Promise.all([
    get("/api/v1/tenants/{tenant}", { tenant: ownTenant() ?? "" }),
    get("/api/v1/messages", { kind: "message", limit: RECENT_ROWS }),
    get("/api/v1/messages", { kind: "message", state: "failed" }),
    get("/api/v1/messages", { kind: "message", state: "uncertain" }),
    get("/api/v1/messages", { kind: "request", state: "uncertain" }),
  ]);
  const [failed, uncertain, requests] = pages.map((page) => page.items.length);
  const stats = { runs: {}, messages: { failed, uncertain }, requests: { uncertain: requests } };
  return {
    heading: {
      description: `Recent activity of ${ownTenant()}. Only the latest 100 messages of each state are counted.`,
    },
    banners: [],
    status: { stats, tenants: [{ items: [tenant], next: null }], shards: [], packs: [] },
    totals: null,
    content: panel(
      "Latest messages",
      [link("View all", "/messages")],
      messageTable(latest.items, "No recent messages."),
    ),
  };
}

function alertPanel(items) {
  const row = ({ tone, label, text, href, hint: advice }) =>
    h("li", null, badge(label, tone), h(href ? "a" : "span", { href }, withCode(text)), hint(advice));
  const list = (rows) => h("ul", { class: "alerts" }, rows.map(row));
  const healthy = { tone: "good", label: "healthy", text: "Nothing needs attention" };
  const rest = items.slice(ALERTS_SHOWN);
  return h(
    "section",
    { class: "panel attention", "aria-label": "Alerts", "data-key": "alerts" },
    list(items.length ? items.slice(0, ALERTS_SHOWN) : [healthy]),
    rest.length ? h("details", null, h("summary", null, `${rest.length} more`), list(rest)) : null,
  );
}

/** @type {<Value>(key: string, load: () => Promise<Value>) => Promise<Value>} */
async function cached(key, load) {
  let entry = cache.get(key);
  if (!entry || Math.abs(now() - entry.at) > CACHE_MS) cache.set(key, (entry = { at: now(), value: await load() }));
  return entry.value;
}

/** Renders counts, each of which links to the path and the query of `listOf(state)`. */
function statePanel(title, counts, states, listOf) {
  const segments = states.map((state) => ({ tone: stateTone(state), value: counts[state], name: state }));
  const entry = ({ tone, value, name }) => {
    const [path, query] = listOf(name);
    const swatch = h("span", { class: `swatch tone-${value ? tone : "muted"}` }, stateLabel(name));
    return link([swatch, h("b", null, count(value))], path, query);
  };
  return section(title, bar(segments, `${title} by status`), h("div", { class: "states" }, segments.map(entry)));
}
