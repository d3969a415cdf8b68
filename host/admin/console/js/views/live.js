// The panels of a run's page that show its emitted values and streamed responses, as they arrive on its feed.

import { badge, hint, panel, section, table } from "../components.js";
import { h, morph } from "../dom.js";
import { followRun } from "../feed.js";
import { can } from "../session.js";

const ID = "live";
const TONES = { arriving: "busy", complete: "good", discarded: "muted" };

let isPatchDue = false;

/**
 * Follows a run, and returns a function that renders what has arrived. The page is then kept current.
 * @param {View} view
 * @param {Schema<"Run">} run
 */
export async function livePanels({ refresher }, run) {
  if (!can("follow_run")) return () => null;
  /** @param {import("../feed.js").Feed} feed */
  function onOutput(feed) {
    if (isPatchDue || refresher.isPaused) return;
    isPatchDue = true;
    // Chunks can arrive much faster than a page is painted.
    requestAnimationFrame(() => {
      isPatchDue = false;
      const shown = document.getElementById(ID);
      if (shown?.dataset.key === keyOf(feed)) morph(shown, render(feed));
    });
  }
  const feed = await followRun(run, { onRun: () => refresher.soon(), onOutput });
  return () => render(feed);
}

/** @param {import("../feed.js").Feed} feed */
const keyOf = (feed) => `${ID} ${feed.id}`;

/** @param {import("../feed.js").Feed} feed */
function render(feed) {
  const panels = [...feed.responses].map(([key, response]) => h("div", { "data-key": key }, responsePanel(response)));
  if (feed.values.length > 0) panels.push(valuePanel(feed.values));
  return h("div", { id: ID, class: "live", "data-key": keyOf(feed), hidden: panels.length === 0 }, panels);
}

/** @param {import("../feed.js").Streamed} response */
function responsePanel({ stream, step, attempt, state, text, isCut }) {
  const title = `Stream ${stream}, step ${step}`;
  return panel(
    title,
    [attempt > 1 && badge(`attempt ${attempt}`, "warn"), badge(state, TONES[state])],
    isCut && hint("Its beginning is left out."),
    state === "discarded"
      ? hint("The request has failed or was cancelled.")
      : h("div", { class: "log", tabindex: "0", role: "group", "aria-label": title }, h("span", null, text)),
  );
}

/** @param {import("../feed.js").Feed["values"]} values */
function valuePanel(values) {
  /** @type {ColumnsOf<typeof values[number]>} */
  const columns = [
    ["Name", ({ name }) => name, "fit"],
    ["Value", ({ value }) => h("code", null, JSON.stringify(value))],
  ];
  return section(
    "Emitted values",
    values[0].number > 1 && hint("Earlier values are left out."),
    table("Emitted values", columns, values, ({ number }) => number),
  );
}
