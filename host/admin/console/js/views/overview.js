// Overview page: alerts, traffic and counts by state.

import { bar } from "../charts.js";
import { badge, heading, hint, link, panel, section } from "../components.js";
import { h } from "../dom.js";
import { count, now } from "../format.js";
import { can, ownTenant } from "../session.js";
import { MESSAGE_STATES, WORK_STATES, stateLabel, stateTone } from "../states.js";
import { collectAlerts } from "./alerts.js";
import { FIRST_EVENT_HINT, eventTable } from "./events.js";
import { messageTable } from "./messages.js";
import { rewindBanners } from "./rewinds.js";
import { RANGES, traffic } from "./traffic.js";

const RECENT_ROWS = 8;
/** Number of alerts shown before the list is expanded. */
const ALERTS_SHOWN = 3;

/** Cache lifetime of the pack list, which changes rarely and can be large. */
const PACKS_TTL_MS = 20_000;

/** Cached response of the pack list. @type {{ at: number, response: Reply<"GET", "/api/v1/packs"> }} */
let packsCache = { at: -Infinity, response: null };

/** @param {View} view */
export async function overview({ get, query, ready }) {
  const range = Object.hasOwn(RANGES, query.get("range")) ? query.get("range") : "day";
  const [part, lanes, latest, deadEvents, rejections, credentials, readiness] = await Promise.all([
    can("stats") ? hostPart(get, range) : tenantPart(get),
    get("/api/v1/lanes", { degraded: true }),
    get("/api/v1/events", { limit: RECENT_ROWS }),
    get("/api/v1/events", { state: "dead" }),
    get("/api/v1/rejections"),
    get("/api/v1/credentials"),
    ready,
  ]);
  return [
    heading("Overview", part.heading),
    part.banners,
    alertPanel(collectAlerts({ readiness, lanes, deadEvents, rejections, credentials, ...part.status })),
    part.content,
    panel(
      "Latest events",
      [link("View all", "/events")],
      eventTable(latest.items, latest.next ? "No recent events." : `No events yet. ${FIRST_EVENT_HINT}`),
    ),
  ];
}

/** @param {Get} get */
async function hostPart(get, range) {
  const [{ history, rewinds, ...stats }, shards, packs] = await Promise.all([
    get("/api/v1/stats", { history: range }),
    get("/api/v1/shards"),
    fetchPacks(get),
  ]);
  const tab = ([name, { label }]) =>
    h("a", { href: `#/?range=${name}`, "aria-current": name === range && "page" }, label);
  return {
    heading: { actions: [h("nav", { class: "tabs", "aria-label": "Period" }, Object.entries(RANGES).map(tab))] },
    banners: rewindBanners(rewinds),
    // Held runs count as delayed, although they have not failed.
    status: { stats: rewinds.held ? { messages: stats.messages } : stats, shards: shards.items, packs: packs.items },
    content: [
      traffic(history, range),
      h(
        "div",
        { class: "columns" },
        statePanel("Runs", stats.runs, WORK_STATES, "/events"),
        statePanel("Messages", stats.messages, MESSAGE_STATES, "/messages"),
      ),
    ],
  };
}

/** Statistics are host-wide, so a tenant's token counts its recent failures with searches instead. @param {Get} get */
async function tenantPart(get) {
  const [latest, ...failures] = await Promise.all([
    get("/api/v1/messages", { limit: RECENT_ROWS }),
    get("/api/v1/messages", { state: "dead" }),
    get("/api/v1/messages", { state: "uncertain" }),
  ]);
  const [dead, uncertain] = failures.map((page) => page.items.length);
  return {
    heading: {
      description: `Recent activity of ${ownTenant()}. Only the latest 100 failures of each kind are counted.`,
    },
    banners: [],
    status: { stats: { messages: { dead, uncertain } }, shards: [], packs: [] },
    content: panel(
      "Latest messages",
      [link("View all", "/messages")],
      messageTable(latest.items, "No recent messages."),
    ),
  };
}

function alertPanel(items) {
  const row = ({ tone, label, text, href, hint: advice }) =>
    h("li", null, badge(label, tone), h(href ? "a" : "span", { href }, text), hint(advice));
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

/** @param {Get} get */
async function fetchPacks(get) {
  if (Math.abs(now() - packsCache.at) > PACKS_TTL_MS) packsCache = { at: now(), response: await get("/api/v1/packs") };
  return packsCache.response;
}

function statePanel(title, counts, states, path) {
  const segments = states.map((state) => ({ tone: stateTone(state), value: counts[state], name: state }));
  const entry = ({ tone, value, name }) =>
    link(
      [h("span", { class: `swatch tone-${value ? tone : "muted"}` }, stateLabel(name)), h("b", null, count(value))],
      path,
      { state: name },
    );
  return section(title, bar(segments, `${title} by state`), h("div", { class: "states" }, segments.map(entry)));
}
