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

/** Returns the frames of a stack as text, each after a line break. */
export function mapStack(stack, sourceMap) {
  const format = ({ name, location, column }) =>
    name ? `\n  at ${name} (${location}:${column})` : `\n  at ${location}:${column}`;
  return sourceFrames(stack, sourceMap).map(format).join("");
}
