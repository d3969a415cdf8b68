/**
 * Rewrites the stack frames in `text` to the author's source lines, and drops all other frames.
 *
 * `sourceLines` has the `files` of the bundle, and `lines` with a comma-separated `FILE_INDEX:LINE` per bundle line.
 */
export function mapStack(text, sourceLines) {
  const lines = sourceLines.lines.split(",");
  return text.replace(/\n? +at .*/g, (frame) => {
    const [file, line] = lines[/:(\d+):\d+\)?$/.exec(frame)?.[1] - 1]?.split(":") ?? [];
    return line ? `\n  at ${sourceLines.files[file]}:${line}` : "";
  });
}
