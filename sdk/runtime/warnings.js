// Finds code that builds, but would silently get another value than it does in Node.js.
//
// Each warning is one line that starts with `warning: the pack`, which `forebay dev` prints even if the build succeeds.

/** Maximum number of places that one warning names. */
const PLACES_MAX = 10;

/**
 * The patterns match esbuild's output, in which an import has a name such as `import_node_process2`. Some matter only
 * for certain `files`.
 */
const MISSING_VALUES = [
  {
    pattern:
      /\b(?:process\d*|import_(?:node_)?process\d*(?:\.default)?|import_meta\d*)\??\.env\b(?!\??\.NODE_ENV\b)(?:\??\.\w+|\["\w+"\])?|\benv\b[^={}]*\} = process\b(?!\.)/g,
    explanation:
      "A pack has no environment variables, so these are undefined. Declare each under `[settings]` in pack.toml, " +
      'and read it in a flow with `config.get("NAME")`. Keep the key of an API in a credential',
  },
  {
    pattern: /\b(?:__dirname|__filename|import_meta\d*\.(?:url|dirname|filename))\b/g,
    explanation: 'A pack has no files, so these are not defined. Import a file instead: `import text from "./a.txt"`',
  },
  {
    // Moment requires the locale by a computed name, and ignores the failure.
    pattern: /(?<=\.)locale(?=\([^)])/g,
    appliesTo: (files) =>
      files.some((file) => file.endsWith("/moment/moment.js")) && !files.some((file) => file.includes("/moment/locale/")),
    explanation: 'Moment stays in English unless each locale is imported: `import "moment/locale/de"`',
  },
];

/** Undoes esbuild's renaming. */
function asWritten(text) {
  if (text.startsWith("env")) return "process.env";
  return text.replace(/^import_meta\d*/, "import.meta").replace(/^(process\d+|import_\w+(\.default)?)/, "process");
}

/** Returns a warning for each kind of value that a pack lacks, if the bundle uses it in a file that `isOwn`. */
export function missingValues(code, map, isOwn) {
  const lines = code.split("\n");
  const warnings = [];
  for (const { pattern, appliesTo, explanation } of MISSING_VALUES) {
    if (appliesTo && !appliesTo(map.payload.sources)) continue;
    const places = new Set();
    for (const [line, text] of lines.entries()) {
      for (const { 0: use, index } of text.matchAll(pattern)) {
        const { generatedLine, generatedColumn, originalSource, originalLine } = map.findEntry(line, index);
        // The map has a point at each identifier, but none within a string or a comment.
        if (generatedLine !== line || generatedColumn !== index || !isOwn(originalSource)) continue;
        places.add(`${asWritten(use)} (${originalSource}:${originalLine + 1})`);
      }
    }
    if (places.size === 0) continue;
    const rest = places.size > PLACES_MAX ? ` and ${places.size - PLACES_MAX} more` : "";
    warnings.push(`warning: the pack uses ${[...places].slice(0, PLACES_MAX).join(", ")}${rest}. ${explanation}.`);
  }
  return warnings;
}

/** Returns a warning if the bundle looks for the types that `emitDecoratorMetadata` records. esbuild knows no types. */
export function missingMetadata(code, { emitDecoratorMetadata }) {
  if (!emitDecoratorMetadata || !/"design:(type|paramtypes|returntype)"/.test(code)) return [];
  return [
    "warning: the pack is built without `emitDecoratorMetadata`, so decorators cannot see the declared types. Name " +
      "each type in its decorator, as in `@Type(() => Number)` or `@Inject(Service)`.",
  ];
}
