// The overview's totals and charts, from the traffic history of `/api/v1/stats`.

import { withQuery } from "../api.js";
import { timeChart } from "../charts.js";
import { h } from "../dom.js";
import { compact, count, latency, now, plural } from "../format.js";

/** The ranges of the API, shortest first. */
export const RANGES = { hour: { label: "1 hour" }, day: { label: "24 hours" }, week: { label: "7 days" } };

/** Number of intervals that a chart has at least. */
const INTERVALS_MIN = 10;
/** The minutes between axis labels, of which a chart uses the shortest that gives at most `TICKS_MAX` labels. */
const TICK_MINUTES = [2, 5, 15, 30, 60, 3 * 60, 6 * 60, 24 * 60];
const TICKS_MAX = 7;

/** Interval at which hosts report their traffic. */
const REPORT_MS = 10_000;

/** Returns the number of things that have happened during a period. @param {Schema<"Traffic">} period */
function volume({ accepted, rejected, succeeded, failed_executions, published, requests, failed_attempts }) {
  return accepted + rejected + succeeded + failed_executions + published + requests + failed_attempts;
}

/** Returns the shortest range that covers all traffic of the last week. @param {Get} get */
export async function fittingRange(get) {
  // Longest first, so that traffic which arrives between the requests cannot make a short range look incomplete.
  /** @type {("week" | "day" | "hour")[]} */
  const ranges = ["week", "day", "hour"];
  let fitting = ranges[0];
  let needed = 0;
  for (const range of ranges) {
    const { history } = await get("/api/v1/stats", { history: range });
    const covered = history ? volume(history.total) : 0;
    if (covered < needed) break;
    fitting = range;
    needed = covered;
  }
  return fitting;
}

/** Renders the charts. If `isFitted`, they begin just before the first traffic. @param {Schema<"History">} history */
export function traffic({ items: allItems, step_seconds }, isFitted) {
  const first = allItems.findIndex((item) => volume(item) > 0);
  const start = isFitted && first > 0 ? Math.min(first - 1, allItems.length - INTERVALS_MIN) : 0;
  const items = allItems.slice(start);
  const step = step_seconds * 1_000;
  const tickMinutes = TICK_MINUTES.find((minutes) => items.length * step <= TICKS_MAX * minutes * 60_000);
  const columns = items.map(({ started_at }) => column(new Date(started_at), step, tickMinutes));
  /** @param {Function} valueOf @param {...[string, keyof Schema<"Traffic">, string]} entries */
  const series = (valueOf, ...entries) =>
    entries.map(([name, key, tone]) => ({ name, tone, values: items.map((item) => valueOf(item[key], item)) }));
  /** @param {number} value @param {Schema<"Traffic">} item */
  const perMinute = (value, item) => {
    // The current interval is incomplete, so its rate counts only the time up to the hosts' latest report.
    const reported = Math.min(step, now() - (now() % REPORT_MS) - Date.parse(item.started_at));
    return reported > 0 ? (value * 60_000) / reported : null;
  };
  return [
    timeChart("Throughput", {
      unit: "per minute",
      style: "area",
      columns,
      format: compact,
      empty: "No traffic in this period",
      series: series(
        perMinute,
        ["Webhooks", "accepted", "info"],
        ["Executions", "succeeded", "good"],
        ["Requests", "requests", "busy"],
        ["Messages", "published", "muted"],
      ),
    }),
    h(
      "div",
      { class: "columns", "data-key": "charts" },
      timeChart("Failed attempts", {
        unit: `per ${step_seconds / 60} min`,
        style: "bars",
        columns,
        format: compact,
        empty: "No failures in this period",
        series: series(
          (value) => value,
          ["Webhooks", "rejected", "warn"],
          ["Flows", "failed_executions", "busy"],
          ["Deliveries", "failed_attempts", "bad"],
        ),
      }),
      timeChart("Latency", {
        unit: "p95",
        style: "line",
        scale: "log",
        columns,
        format: latency,
        empty: "No traffic in this period",
        series: series(
          (/** @type {Schema<"Latency">} */ value) => value?.p95 ?? null,
          ["Intake", "intake_latency", "info"],
          ["Queue", "queue_latency", "busy"],
          ["Delivery", "delivery_latency", "accent"],
        ),
      }),
    ),
  ];
}

const DAY = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", timeZone: "UTC" });

function column(start, step, tickMinutes) {
  const [since, until] = [start, new Date(start.getTime() + step)].map((time) => time.toISOString());
  const label = tickMinutes >= 24 * 60 ? DAY.format(start) : since.slice(11, 16);
  return {
    title: `${DAY.format(start)}, ${since.slice(11, 16)}–${until.slice(11, 16)} UTC`,
    tick: start.getTime() % (tickMinutes * 60_000) === 0 ? label : null,
    href: `#${withQuery("/runs", { since, until })}`,
  };
}

/** Renders the totals of a period. @param {Schema<"Traffic">} total */
export function tiles(total) {
  const tile = (name, value, note) =>
    h(
      "div",
      { class: "tile" },
      h("h3", null, name),
      h("p", { class: "metric" }, value),
      h("p", { class: "hint" }, note),
    );
  return h(
    "section",
    { class: "tiles", "aria-label": "Totals", "data-key": "totals" },
    tile(
      "Executions succeeded",
      count(total.succeeded),
      plural(total.failed_executions, "failed attempt", "failed attempts"),
    ),
    tile("Webhooks accepted", count(total.accepted), `${count(total.rejected)} rejected`),
    tile("Requests of flows", count(total.requests), "answered by APIs"),
    tile("Messages published", count(total.published), "accepted by destinations"),
  );
}
