// Charts. Plots are SVG stretched to fit, while labels and tooltips are HTML, so no script runs on resize or hover.

import { h } from "./dom.js";

/** Height of a plot in SVG units. Each column is one unit wide. */
const HEIGHT = 100;

/**
 * Renders a panel with a chart over time.
 *
 * - `columns`: one `{ title, tick, href }` per interval.
 * - `series`: each `{ name, tone, values }`, with a number or null per column.
 * - `style`: `line`, `area` or stacked `bars`. `scale` is linear unless it is `log`.
 * - `format`: formats a value. `empty` is shown if no value is positive.
 * @param {string} title
 * @param {Options} options
 */
export function timeChart(title, { unit, columns, series, style, scale, format, empty }) {
  // Bars are stacked, so the top of each is the sum of its own value and those of the earlier series.
  const tops = series.map(({ values }, layer) =>
    style === "bars"
      ? values.map((_, x) => series.slice(0, layer + 1).reduce((sum, below) => sum + below.values[x], 0))
      : values,
  );
  const positive = tops.flat().filter((value) => value > 0);
  const { ticks, fraction } = scale === "log" && positive.length ? logScale(positive) : linearScale(positive);
  const y = (value) => (HEIGHT * (1 - fraction(value))).toFixed(1);
  const swatch = ({ name, tone }) => h("span", { class: `swatch tone-${tone}` }, name);
  const tooltipRow = (entry, x) => [
    swatch(entry),
    h("b", null, entry.values[x] === null ? "–" : format(entry.values[x])),
  ];
  const column = ({ title: period, tick, href }, x) =>
    h(
      "a",
      {
        href,
        tabindex: "-1",
        "aria-label": period,
        class: x < columns.length / 2 ? "early" : "late",
        "data-tick": tick,
      },
      h(
        "div",
        { class: "tooltip" },
        h("p", null, period),
        series.map((entry) => tooltipRow(entry, x)),
      ),
    );
  const summary = positive.length ? `${title} ${unit}, at most ${format(Math.max(...positive))}` : empty;
  const plot = h(
    "svg",
    { viewBox: `0 0 ${columns.length} ${HEIGHT}`, preserveAspectRatio: "none" },
    h("path", { class: "grid", d: ticks.map((tick) => `M0 ${y(tick)}H${columns.length}`).join("") }),
    positive.length ? series.map(({ tone }, layer) => paths(style, tone, tops[layer], y)).reverse() : null,
  );
  return h(
    "section",
    { class: "panel", "data-key": `chart ${title}` },
    h(
      "div",
      { class: "panel-head" },
      h("h2", null, title, h("span", { class: "aside" }, unit)),
      h("div", { class: "legend" }, series.map(swatch)),
    ),
    h(
      "div",
      { class: "chart", role: "group", "aria-label": summary },
      h(
        "div",
        { class: "axis" },
        ticks.map((tick) => h("span", null, format(tick))),
      ),
      plot,
      h("div", { class: "chart-columns" }, columns.map(column)),
      positive.length ? null : h("p", { class: "hint" }, empty),
    ),
  );
}

/** Returns up to five round ticks that cover `values`, and the position of a value between them. */
function linearScale(values) {
  const largest = Math.max(...values, 1);
  const magnitude = 10 ** Math.max(Math.floor(Math.log10(largest / 4)), 0);
  const step = magnitude * ([1, 2, 5].find((factor) => factor * magnitude * 4 >= largest) ?? 10);
  const ticks = Array.from({ length: Math.ceil(largest / step) + 1 }, (_, index) => index * step);
  return { ticks, fraction: (value) => value / Math.max(...ticks) };
}

/** Like `linearScale`, with a tick at each power of ten. */
function logScale(values) {
  const low = Math.floor(Math.log10(Math.min(...values)));
  const decades = Math.floor(Math.log10(Math.max(...values))) + 1 - low;
  const ticks = Array.from({ length: decades + 1 }, (_, index) => 10 ** (low + index));
  return { ticks, fraction: (value) => (Math.log10(value) - low) / decades };
}

/** Renders one series as SVG paths. A null in `values` leaves a gap, and `y` maps a value to its coordinate. */
function paths(style, tone, values, y) {
  const path = (kind, segment) =>
    h("path", {
      class: `${kind} tone-${tone}`,
      d: values.map((value, x) => (value === null ? "" : segment(y(value), x))).join(""),
    });
  if (style === "bars") return path("bars", (top, x) => `M${x + 0.15} ${HEIGHT}V${top}h0.7V${HEIGHT}z`);
  const isGap = (x) => (values[x] ?? null) === null;
  return [
    style === "area" &&
      path(
        "area",
        (top, x) =>
          `${isGap(x - 1) ? `M${x + 0.5} ${HEIGHT}` : ""}L${x + 0.5} ${top}${isGap(x + 1) ? `V${HEIGHT}z` : ""}`,
      ),
    // After a gap, the line starts with a short dash, so that an isolated value is visible.
    path("line", (top, x) => (isGap(x - 1) ? `M${x} ${top}h0.5` : `L${x + 0.5} ${top}`)),
  ];
}

const BAR_WIDTH = 1_000;
/** Minimum width of a nonzero segment. */
const SEGMENT_WIDTH_MIN = 6;

/** Renders a stacked bar. Each segment is `{ tone, value, name }`. */
export function bar(segments, label) {
  const visible = segments.filter((segment) => segment.value > 0);
  const total = visible.reduce((sum, segment) => sum + segment.value, 0);
  const availableWidth = BAR_WIDTH - SEGMENT_WIDTH_MIN * visible.length;
  let x = 0;
  const rectangles = visible.map(({ tone, value, name }) => {
    const width = SEGMENT_WIDTH_MIN + (availableWidth * value) / total;
    const rectangle = h("rect", {
      x: x.toFixed(1),
      y: 0,
      width: Math.max(width - 2, 1).toFixed(1),
      height: 8,
      class: `tone-${tone}`,
      "data-key": name,
    });
    x += width;
    return rectangle;
  });
  return h(
    "svg",
    { class: "bar", viewBox: `0 0 ${BAR_WIDTH} 8`, preserveAspectRatio: "none", role: "img", "aria-label": label },
    rectangles,
  );
}
