// Totals and charts of the stored traffic history.

import { withQuery } from "../api.js";
import { timeChart } from "../charts.js";
import { h } from "../dom.js";
import { compact, count, latency, now, plural } from "../format.js";

/** The ranges of the API, with the minutes between axis labels. */
export const RANGES = {
  hour: { label: "1 hour", tick: 15 },
  day: { label: "24 hours", tick: 6 * 60 },
  week: { label: "7 days", tick: 24 * 60 },
};

/** Interval at which hosts report their traffic. */
const REPORT_MS = 10_000;

/** Renders the traffic during `range`. @param {Schema<"History">} history */
export function traffic({ items, total, step_seconds }, range) {
  const step = step_seconds * 1_000;
  const columns = items.map(({ started_at }) => column(new Date(started_at), step, range));
  /** @param {Function} valueOf @param {...[string, keyof Schema<"Traffic">, string]} entries */
  const series = (valueOf, ...entries) =>
    entries.map(([name, key, tone]) => ({ name, tone, values: items.map((item) => valueOf(item[key], item)) }));
  /** @param {number} value @param {Schema<"Traffic">} item */
  const perMinute = (value, item) => {
    const reported = Math.min(step, now() - (now() % REPORT_MS) - Date.parse(item.started_at));
    return reported > 0 ? (value * 60_000) / reported : null;
  };
  return [
    tiles(total),
    timeChart("Throughput", {
      unit: "per minute",
      style: "area",
      columns,
      format: compact,
      empty: "No traffic in this period",
      series: series(
        perMinute,
        ["Accepted", "accepted", "info"],
        ["Processed", "processed", "busy"],
        ["Delivered", "delivered", "accent"],
      ),
    }),
    h(
      "div",
      { class: "columns", "data-key": "charts" },
      timeChart("Failures", {
        unit: `per ${step_seconds / 60} min`,
        style: "bars",
        columns,
        format: compact,
        empty: "No failures in this period",
        series: series(
          (value) => value,
          ["Rejected", "rejected", "warn"],
          ["Runs", "failed_runs", "busy"],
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

function column(start, step, range) {
  const [since, until] = [start, new Date(start.getTime() + step)].map((time) => time.toISOString());
  const label = range === "week" ? DAY.format(start) : since.slice(11, 16);
  return {
    title: `${DAY.format(start)}, ${since.slice(11, 16)}–${until.slice(11, 16)} UTC`,
    tick: start.getTime() % (RANGES[range].tick * 60_000) === 0 ? label : null,
    href: `#${withQuery("/events", { since, until })}`,
  };
}

/** @param {Schema<"Traffic">} total */
function tiles(total) {
  const tile = (name, value, note) =>
    h(
      "div",
      { class: "tile" },
      h("h3", null, name),
      h("p", { class: "metric" }, value),
      h("p", { class: "hint" }, note),
    );
  const delivery = total.delivery_latency;
  return h(
    "section",
    { class: "tiles", "aria-label": "Totals", "data-key": "totals" },
    tile("Webhooks accepted", count(total.accepted), `${count(total.rejected)} rejected`),
    tile("Runs processed", count(total.processed), plural(total.failed_runs, "failed attempt", "failed attempts")),
    tile(
      "Messages delivered",
      count(total.delivered),
      plural(total.failed_attempts, "failed attempt", "failed attempts"),
    ),
    tile(
      "Median delivery time",
      delivery ? latency(delivery.p50) : "–",
      delivery ? `p99 ${latency(delivery.p99)}` : "No attempts",
    ),
  );
}
