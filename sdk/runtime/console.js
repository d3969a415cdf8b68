// `console`, which writes to the run's log. Objects appear as JSON, on one line.

import log from "host:log";

import { building } from "./load-time.js";
import { mapError } from "./stack.js";

/** Replaces the values that JSON would drop or show as `{}`. */
function reveal(key, value) {
  if (typeof value !== "object") return ["string", "boolean"].includes(typeof value) ? value : revealPrimitive(value);
  if (value instanceof Error) return { name: value.name, message: value.message, ...value, cause: value.cause };
  if (value instanceof RegExp) return String(value);
  return value?.[Symbol.iterator] && !value.next && !Array.isArray(value) ? [...value] : value;
}

function revealPrimitive(value) {
  if (typeof value === "function") return `[function ${value.name}]`;
  return value === undefined || Number.isFinite(value) ? value : String(value);
}

export function inspect(value) {
  try {
    if (value instanceof Error) {
      const cause =
        value.cause === undefined
          ? ""
          : `\ncaused by ${value.cause instanceof Error ? value.cause : inspect(value.cause)}`;
      return value + mapError(value) + cause;
    }
    if (typeof value === "object") return JSON.stringify(value, reveal);
    return String(revealPrimitive(value));
  } catch {
    return Object.prototype.toString.call(value);
  }
}

const CONVERSIONS = { d: Number, i: parseInt, f: parseFloat, j: JSON.stringify, c: () => "" };

function format(values) {
  if (typeof values[0] !== "string" || values.length === 1) return values.map(inspect).join(" ");
  const text = values.shift().replace(/%([sdifjoOc%])/g, (specifier, letter) => {
    if (letter === "%") return letter;
    return values.length > 0 ? (CONVERSIONS[letter] ?? inspect)(values.shift()) : specifier;
  });
  return [text, ...values.map(inspect)].join(" ");
}

const writer =
  (level) =>
  (...values) =>
    void (building || log.write(level, format(values).toWellFormed()));
const info = writer("info");
const counts = new Map();
const startTimes = new Map();

export const console = {
  trace: writer("trace"),
  debug: writer("debug"),
  info,
  log: info,
  warn: writer("warn"),
  error: writer("error"),
  assert: (condition, ...values) => void (condition || console.error("Assertion failed:", ...values)),
  dir: (value) => info(value),
  table: (rows) => info(rows),
  group: info,
  groupCollapsed: info,
  groupEnd() {},
  count: (label = "default") => info(`${label}: ${counts.set(label, (counts.get(label) ?? 0) + 1).get(label)}`),
  countReset: (label = "default") => void counts.delete(label),
  time: (label = "default") => void startTimes.set(label, Date.now()),
  timeLog: (label = "default", ...values) => info(`${label}: ${Date.now() - startTimes.get(label)}ms`, ...values),
  timeEnd: (label) => console.timeLog(label),
};
