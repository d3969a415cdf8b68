// Undoes changes that esbuild makes to the meaning of a program. Every line keeps its number.

/** A class, or a function that is named like one, whose name esbuild may have given a prefix or a suffix. */
const CLASS = /^( *)(?:var ([\w$]+) = class(?: [\w$]+)?|class ([\w$]+))(?: extends [\w$.]+)? \{$/d;
const CONSTRUCTOR = /^( *)function ([A-Z][\w$]*\d)\(/d;

/** What has become of `getPrototypeOf(async function* () {})`, by which packages reach the prototypes of iterators. */
const EMPTY_ASYNC_GENERATOR =
  /(?<=[gG]etPrototypeOf\()function\(\) \{\s*return __asyncGenerator\(this, null, function\* \(\) \{\s*\}\);\s*\}/g;

/**
 * Restores the names of classes, which errors often report as their type.
 *
 * esbuild's `keepNames` would also name every closure each time that it is created, which is slow.
 */
function restoreName(text, line, previous, map) {
  const match = CLASS.exec(text) ?? CONSTRUCTOR.exec(text);
  if (!match) return text;
  const group = match[2] ? 2 : 3;
  const binding = match[group];
  const { name, generatedLine, generatedColumn } = map.findEntry(line, match.indices[group][0]);
  const original = (generatedLine === line && generatedColumn === match.indices[group][0] && name) || binding;
  const rename = (target) => `Object.defineProperty(${target}, "name", { value: "${original}" });`;
  if (match[0].endsWith("{")) {
    const isRenamed = original !== binding || text.includes(`class _${binding} `);
    return isRenamed ? `${text} static { if (typeof this.name === "string") ${rename("this")} }` : text;
  }
  const isStatement = /^\s*\/\/|[;{}]$/.test(previous);
  return original !== binding && isStatement ? `${match[1]}${rename(binding)}${text.trimStart()}` : text;
}

/**
 * Saves memory, because the engine keeps the source of every function.
 *
 * A line within a template literal must stay as it is. It has no mapping of its own, and repeats the previous one.
 */
function removeIndentation(text, line, map) {
  const [previous, first] = [map.findEntry(line - 1, Infinity), map.findEntry(line, text.search(/\S/))];
  const isCode = previous.originalLine !== first.originalLine || previous.originalColumn !== first.originalColumn;
  return isCode ? text.trimStart() : text;
}

/** Returns the repaired code of a bundle. */
export function repair(bundled, map) {
  const code = bundled
    .split("\n")
    .map((text, line, lines) => removeIndentation(restoreName(text, line, lines[line - 1], map), line, map))
    .join("\n")
    .replace(EMPTY_ASYNC_GENERATOR, (lowered) => `async function* () {${lowered.replace(/[^\n]/g, "")}}`);
  if (!code.includes("globalThis.forebayGenerators =")) return code;
  // See features/async-generators.js. The original helpers remain as the values of unused variables.
  return code
    .replace(/^var __asyncGenerator = /m, "$&(...args) => forebayGenerators.generate(__await, ...args), __unused1 = ")
    .replace(/^var __yieldStar = /m, "$&(iterable) => forebayGenerators.delegate(iterable), __unused2 = ");
}
