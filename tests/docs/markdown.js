// Finds the code blocks and the markers of the repository's Markdown pages.

import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

export const ROOT = fileURLToPath(new URL("../..", import.meta.url));

const SKIPPED_DIRECTORIES = /^(\.|target|node_modules$)/;

/** Returns the `path` and `text` of every page. Paths are relative to the repository's root. */
export function pages(directory = "") {
  return readdirSync(join(ROOT, directory), { withFileTypes: true }).flatMap((entry) => {
    const path = join(directory, entry.name);
    if (entry.isDirectory()) return SKIPPED_DIRECTORIES.test(entry.name) ? [] : pages(path);
    return path.endsWith(".md") ? [{ path, text: readFileSync(join(ROOT, path), "utf8") }] : [];
  });
}

/**
 * Returns a page's blocks, `{ line, language, text }`, and markers, `{ line, marker, argument }`, in their order.
 *
 * A marker is a comment on a line of its own, such as `<!-- file: pack.toml -->`.
 */
export function parse(page) {
  const pattern = /^( *)```(.*)\n([^]*?)^ *```$|^ *<!-- ([a-z]+)(?:: (.+))? -->$/gm;
  return Array.from(page.matchAll(pattern), ({ index, 1: indent, 2: language, 3: text, 4: marker, 5: argument }) => {
    const line = page.slice(0, index).split("\n").length;
    if (marker) return { line, marker, argument };
    return { line, language, text: text.replace(new RegExp(`^${indent}`, "gm"), "") };
  });
}
