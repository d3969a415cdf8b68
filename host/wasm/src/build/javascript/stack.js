/**
 * Returns the frames of a stack as the author's source lines, each after a line break, and drops all other frames.
 *
 * `sourceLines` has the `files` of the bundle, and `lines` with a comma-separated `FILE_INDEX:LINE` per bundle line.
 */
export function mapStack(stack, sourceLines) {
  const lines = sourceLines.lines.split(",");
  const frames = Array.from(String(stack).matchAll(/^ +at .*:(\d+):\d+\)?$/gm), ([, bundleLine]) => {
    const [file, line] = lines[bundleLine - 1]?.split(":") ?? [];
    return line ? `\n  at ${sourceLines.files[file]}:${line}` : "";
  });
  return frames.join("");
}
