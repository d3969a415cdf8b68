import subjects from "./cases/index.js";

/** Returns a description of each case's result. A case must not throw, or both sides could agree by failing. */
export async function runCases(subject) {
  const results = {};
  for (const [name, run] of Object.entries(subjects[subject])) {
    try {
      results[name] = describe(await run());
    } catch (error) {
      results[name] = `uncaught ${error}`;
    }
  }
  return results;
}

/** Like JSON, but tells apart the values that JSON would confuse. */
function describe(value) {
  if (typeof value === "string") return JSON.stringify(value);
  if (typeof value === "bigint") return `${value}n`;
  if (typeof value === "function") return "function";
  if (typeof value !== "object" || value === null) return Object.is(value, -0) ? "-0" : String(value);
  if (Array.isArray(value)) return `[${value.map(describe).join(", ")}]`;
  const type = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (value instanceof Date) return `Date(${value.getTime()})`;
  if (value instanceof Error || value instanceof RegExp) return `${type}(${value})`;
  if (value instanceof ArrayBuffer) return `${type}${describe([...new Uint8Array(value)])}`;
  if (value[Symbol.iterator]) return `${type}${describe([...value])}`;
  return `{${Object.entries(value)
    .map(([key, item]) => `${key}: ${describe(item)}`)
    .join(", ")}}`;
}
