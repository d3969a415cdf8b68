// Generates everything that shows the result of `make bench NAME=peers`: the chart, and a section of two pages.
//
//   node tests/docs/comparison.js          regenerates them from tests/bench/peers/result.json
//   node tests/docs/comparison.js REPORT   first replaces that file with the output of `forebay-bench peers --json`

import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { ROOT } from "./markdown.js";

export const RESULT = "tests/bench/peers/result.json";
const CHART = "docs/images/comparison.svg";
const SECTION = /(?<=<!-- comparison -->\n)[^]*?(?=<!-- \/comparison -->)/;

const read = (path) => readFileSync(join(ROOT, path), "utf8");
const number = (value, digits = 0) =>
  value.toLocaleString("en-US", { minimumFractionDigits: digits, maximumFractionDigits: digits });
const rate = (value) => `${number(value)}/s`;
const time = (value) => `${number(value, value < 100 ? 1 : 0)} ms`;
const seconds = (value) => `${number(value, 1)} s`;
const memory = (value) => `${number(value)} MiB`;
/** Wraps a paragraph at 100 columns. */
const wrap = (text) => text.replace(/\s+/g, " ").replace(/(.{1,100})( |$)/g, "$1\n");

/** Returns the contents that each generated file should have, by its path. */
export function generate(result) {
  const replaceSection = (path, text) => {
    if (!SECTION.test(read(path))) throw new Error(`${path} has no <!-- comparison --> section`);
    return [path, read(path).replace(SECTION, () => `\n${text}\n`)];
  };
  return new Map([
    [CHART, chart(result)],
    replaceSection("README.md", introduction(result)),
    replaceSection("docs/reference/performance.md", table(result)),
  ]);
}

function summary(result, row, system) {
  const found = result.rows.find(({ name }) => name === row)?.systems.find((report) => report.system === system);
  if (!found?.summary) throw new Error(`the result lacks ${system} in the row ${row}`);
  return found.summary;
}

/** The rows that the README shows, in its order. */
const WORKLOADS = {
  api: "A burst of 2,000 flows with 5 calls of 200 ms",
  pages: "200 flows that each read 20 pages of 500 objects",
  clients: "1,500 flows that use Stripe's client and Octokit",
  llm: "500 flows with 2 calls of 5 s",
};

const formatOf = ({ metric }) => ({ flows_per_second: rate, seconds })[metric] ?? time;
const tableLine = (cells) => `| ${cells.join(" | ")} |\n`;
const tableHead = (cells) => `${tableLine(cells)}|${"---|".repeat(cells.length)}\n`;

/** Describes the summaries of a row's peer, of TypeScript and of Rust. */
function cells({ systems }, describe) {
  return [["restate", "dbos"], ["typescript"], ["rust"]].map((column) => {
    const report = systems.find(({ system }) => column.includes(system));
    if (!report) return "";
    return report.summary ? describe(report.summary) : "unfinished";
  });
}

function introduction(result) {
  const { machine, peers, rounds, rows } = result;
  const head = tableHead(["Workload", `Restate ${peers.restate}`, "Forebay"]);
  const lines = Object.entries(WORKLOADS).map(([name, workload]) => {
    const row = rows.find((row) => row.name === name);
    const [peer, typescript] = cells(row, ({ median }) => formatOf(row)(median));
    return tableLine([workload, peer, typescript]);
  });
  const text = `Each webhook starts a TypeScript or JavaScript flow that makes durable HTTP calls. These are the
    medians of ${rounds} rounds on ${machine.cores} cores, with default settings.`;
  return `${wrap(text)}\n${head}${lines.join("")}\n![Time and memory of Forebay and Restate](${CHART})\n`;
}

function table({ machine, peers, rounds, rows }) {
  const head = tableHead(["Row", "Peer", "TypeScript", "Rust", "Peak MiB, in that order"]);
  const lines = rows.map((row) => {
    const medians = cells(row, ({ median, ratio }) => formatOf(row)(median) + (ratio ? ` (${ratio.toFixed(2)})` : ""));
    const peaks = cells(row, ({ peak_memory_mib }) => number(peak_memory_mib));
    return tableLine([`\`${row.name}\``, ...medians, peaks.filter(Boolean).join(" / ")]);
  });
  const text = `These are the medians of ${rounds} rounds on ${machine.cores} cores (${machine.processor}), with the
    ratio to the peer in parentheses. The peer is Restate ${peers.restate}, or DBOS ${peers.dbos} in the \`pg-\` rows.
    The figures come from [result.json](../../${RESULT}).`;
  return `${head}${lines.join("")}\n${wrap(text)}`;
}

// The chart has a background of its own, because a site's theme need not be that of the browser.
const STYLE = `
  text { font: 13px system-ui, sans-serif; fill: #1f2328 }
  .title { font-weight: 600 } .note { font-size: 12px; fill: #59636e }
  .card { fill: #fff; stroke: #d1d9e0 } .forebay { fill: #0b7285 } .peer { fill: #9aa4af } line { stroke: #1f2328 }
  @media (prefers-color-scheme: dark) {
    text { fill: #e6edf3 } .note { fill: #9198a1 }
    .card { fill: #151b23; stroke: #3d444d } .forebay { fill: #2ba3b8 } .peer { fill: #656c76 } line { stroke: #e6edf3 }
  }`;
const LAYOUT = { width: 840, height: 172, margin: 20, labels: 150, panel: 228, bar: 128, top: 68, row: 32 };

function chart(result) {
  const { width, height, margin, labels, panel, bar, top, row } = LAYOUT;
  const systems = [
    { system: "typescript", label: "Forebay, TypeScript", style: "forebay" },
    { system: "restate", label: `Restate ${result.peers.restate}`, style: "peer" },
  ];
  const peak = (system) => ({ median: summary(result, "api", system).peak_memory_mib });
  const panels = [
    ["A burst of 2,000 flows", "Each call takes 200 ms", seconds, (system) => summary(result, "api", system)],
    ["Peak memory in that burst", "Of all processes", memory, peak],
    ["One flow at low load", "Each call takes 20 ms", time, (system) => summary(result, "calm", system)],
  ];
  const text = (x, y, content, style) => `<text x="${x}" y="${y}"${style ? ` class="${style}"` : ""}>${content}</text>`;
  const line = (x1, y1, x2, y2) => `<line x1="${x1}" y1="${y1}" x2="${x2}" y2="${y2}"/>`;
  const elements = systems.map(({ label }, index) => text(margin, top + index * row + 15, label));
  let hasRanges = false;
  for (const [column, [title, note, format, measure]] of panels.entries()) {
    const left = margin + labels + column * panel;
    const values = systems.map(({ system }) => measure(system));
    const largest = Math.max(...values.map(({ median, max = median }) => max));
    const length = (value) => Math.round((value / largest) * bar);
    elements.push(text(left, 32, title, "title"), text(left, 50, note, "note"));
    for (const [index, { median, min = median, max = median }] of values.entries()) {
      const y = top + index * row;
      elements.push(
        `<rect x="${left}" y="${y}" width="${length(median)}" height="20" class="${systems[index].style}"/>`,
      );
      if (min < max) elements.push(line(left + length(min), y + 10, left + length(max), y + 10));
      elements.push(text(left + length(max) + 6, y + 15, format(median)));
      hasRanges ||= min < max;
    }
    elements.push(line(left, top - 6, left, top + systems.length * row - 6));
  }
  const footer =
    `Five HTTP calls per flow, embedded storage, ${result.machine.cores} cores. Lower is better. ` +
    `Medians of ${result.rounds} rounds${hasRanges ? ", with lines for their ranges" : ""}.`;
  return `<svg xmlns="http://www.w3.org/2000/svg" width="${width}" height="${height}" viewBox="0 0 ${width} ${height}">
<title>Time and memory of Forebay and Restate</title>
<style>${STYLE}
</style>
<rect x="0.5" y="0.5" width="${width - 1}" height="${height - 1}" rx="6" class="card"/>
${elements.join("\n")}
${text(margin, height - 18, footer, "note")}
</svg>
`;
}

/** Turns a benchmark's report into a result, which names the peers' versions instead of a commit. */
export function toResult({ machine: { commit: _, ...machine }, load_average, rows }) {
  if (!machine.optimized) throw new Error("the report is from a debug build");
  const { dependencies } = JSON.parse(read("tests/bench/peers/package.json"));
  const peers = { restate: dependencies["@restatedev/restate-server"], dbos: dependencies["@dbos-inc/dbos-sdk"] };
  const rounds = Math.max(...rows.flatMap(({ systems }) => systems.map(({ samples }) => samples.length)));
  return { machine, load_average, peers, rounds, rows };
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const report = process.argv[2];
  const result = report ? toResult(JSON.parse(readFileSync(report, "utf8"))) : JSON.parse(read(RESULT));
  const files = generate(result).set(RESULT, `${JSON.stringify(result, null, 2)}\n`);
  for (const [path, text] of files) writeFileSync(join(ROOT, path), text);
  console.log(`${table(result)}\nwrote ${[...files.keys()].join(", ")}`);
}
