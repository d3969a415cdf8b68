// Maps the frames of the engine's stacks to the author's source, and drops those of the runtime.
//
// `build.js` puts the table `forebaySourceMap` in front of the bundle. It has the names of the `files`, and `lines` with
// an entry for each line of the bundle, separated by semicolons. An entry is a comma-separated list of the points from
// which the line follows its source, each as `COLUMN:FILE_INDEX:SOURCE_LINE:SOURCE_COLUMN`. All but the index count from 1.

const FRAME = /^ +at (?:(.*) \()?bundle\.js:(\d+):(\d+)\)?$/gm;

/** Returns the function's `name`, if it has one, the `location` as `FILE:LINE`, and the `column` of each frame. */
export function sourceFrames(stack, { files, lines } = globalThis.forebaySourceMap) {
  const entries = lines.split(";");
  return Array.from(String(stack).matchAll(FRAME)).flatMap(([, name, line, column]) => {
    if (!entries[line - 1]) return [];
    const points = entries[line - 1].split(",").map((point) => point.split(":").map(Number));
    const [start, file, sourceLine, sourceColumn] = points.findLast(([start]) => start <= column) ?? points[0];
    return {
      name: name === "<anonymous>" ? undefined : name,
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
