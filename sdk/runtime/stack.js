// Maps the frames of the engine's stacks to the author's source, and drops those of the runtime.
//
// `build.js` puts the table `forebaySourceMap` in front of the bundle. It has the names of the `files`, and `pages` with
// an entry for each line of the bundle, separated by semicolons. An entry is a comma-separated list of the points from
// which the line follows its source, each as `COLUMN:FILE_INDEX:SOURCE_LINE:SOURCE_COLUMN`. Only the index counts from 0.
//
// This can run in the middle of the author's code. It uses no regular expression, which would change `RegExp.$1`.

/** Lines in a page of the table. Splitting the whole table would cost as much as a short call. */
export const PAGE_LINES = 128;

const PREFIX = "    at ";
const FILE = "bundle.js:";

/** Returns the function's `name`, if it has one, the `location` as `FILE:LINE`, and the `column` of each frame. */
export function sourceFrames(stack, { files, pages } = globalThis.forebaySourceMap) {
  return String(stack)
    .split("\n")
    .flatMap((frame) => {
      const position = frame.startsWith(PREFIX) ? frame.lastIndexOf(FILE) : -1;
      if (position < 0) return [];
      const [line, column] = Array.from(frame.slice(position + FILE.length).split(":"), (text) => parseInt(text, 10));
      const entry = pages[Math.floor((line - 1) / PAGE_LINES)]?.split(";")[(line - 1) % PAGE_LINES];
      if (!entry) return [];
      const points = entry.split(",").map((point) => point.split(":").map(Number));
      const [start, file, sourceLine, sourceColumn] = points.findLast(([start]) => start <= column) ?? points[0];
      const name = frame.slice(PREFIX.length, position - " (".length);
      return {
        name: name === "<anonymous>" ? "" : name,
        location: `${files[file]}:${sourceLine}`,
        column: sourceColumn + Math.max(column - start, 0),
      };
    });
}

/** Holds, for each error, the frames that have thrown it again. The engine's own stack ends at the last `await`. */
const awaits = new WeakMap();

/** Returns nothing while an error is being created. Node.js, in which `build.js` runs, has no such getter. */
const engineStack = Object.getOwnPropertyDescriptor(Error.prototype, "stack")?.get;

/** Formats a call site exactly as the engine does. */
function formatSite(site) {
  const position = site.isNative() ? "native" : `${site.getFileName()}:${site.getLineNumber()}:${site.getColumnNumber()}`;
  return `${PREFIX}${site.getFunctionName() || "<anonymous>"} (${position})\n`;
}

/**
 * Records where the next error is thrown again. The hook makes errors slower, and cannot run when the stack is exhausted,
 * so it is set only for that one. A library's own hook stays, and the property may have been made read-only.
 */
export function watchNextThrow() {
  if (Error.prepareStackTrace === undefined) Reflect.set(Error, "prepareStackTrace", recordAwait);
}

export function stopWatching() {
  if (Error.prepareStackTrace === recordAwait) Reflect.set(Error, "prepareStackTrace", undefined);
}

/** Serves as `Error.prepareStackTrace`, which the engine calls when an error is created, and when it is thrown again. */
function recordAwait(error, sites) {
  stopWatching();
  if (Error.isError(error) && sites.length > 0 && engineStack.call(error) !== undefined) {
    const frame = formatSite(sites[0]);
    // An error that is kept, and thrown on several paths, ends with the latest.
    const others = awaits.get(error)?.filter((other) => other !== frame) ?? [];
    awaits.set(error, [...others, frame]);
  }
  return sites.map(formatSite).join("");
}

/** Like {@link sourceFrames} for the stack of `error`, followed by the `async` functions that it has passed through. */
export function errorFrames(error) {
  const frames = sourceFrames(error?.stack);
  for (const frame of sourceFrames(awaits.get(error)?.join(""))) {
    // A function that throws before its first `await` has its caller in the stack already.
    if (!frames.some(({ location }) => location === frame.location)) frames.push(frame);
  }
  return frames;
}

const formatFrame = ({ name, location, column }) =>
  name ? `\n  at ${name} (${location}:${column})` : `\n  at ${location}:${column}`;

/** Returns the frames of a stack as text, each after a line break. */
export const mapStack = (stack, sourceMap) => sourceFrames(stack, sourceMap).map(formatFrame).join("");

/** Like {@link mapStack}, for the {@link errorFrames}. */
export const mapError = (error) => errorFrames(error).map(formatFrame).join("");
