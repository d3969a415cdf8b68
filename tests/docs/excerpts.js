// Checks that a block which is marked as an excerpt of a file still matches it.

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";

import { ROOT, parse } from "./markdown.js";

const OMISSION = /^ *(?:\/\/|#) …$/m;

/** Returns an error for each excerpt in a page that differs from its file. */
export function checkExcerpts({ path, text }) {
  return parse(text).flatMap(({ line, marker, argument }, index, items) => {
    if (marker !== "excerpt") return [];
    const block = items[index + 1];
    if (block?.line !== line + 1 || block.marker) return `${path}:${line}: no block follows`;
    if (!argument || !existsSync(join(ROOT, argument))) return `${path}:${line}: there is no file ${argument}`;

    const source = normalize(readFileSync(join(ROOT, argument), "utf8"));
    let position = 0;
    for (const part of block.text.split(OMISSION).map(normalize)) {
      const start = source.indexOf(part, position);
      if (start < 0) return `${path}:${line}: ${argument} does not continue with these lines:${part}`;
      // The line break that ends this part may begin the next.
      position = start + part.length - 1;
    }
    return [];
  });
}

/** Removes indentation and blank lines. Every line is between two line breaks, so that only whole lines match. */
function normalize(text) {
  return `\n${text}\n`.replace(/\s*\n\s*/g, "\n");
}
