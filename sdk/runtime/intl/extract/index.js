// Provides the modules `intl:PART`, whose data is extracted from the `Intl` of the Node.js that runs the build.
//
// ICU's logic for choosing a pattern is large, and changes between releases. Instead of reimplementing it, the build
// formats known values with each combination of options and stores the shapes of the results. The runtime only fills
// them in.
//
// A pack must give the result that its author saw in Node.js, or an error. With ICU in the host, an upgrade could
// change a formatted string, and a journal replay would diverge. FormatJS would add over ten megabytes to a pack, and
// use up a call's fuel on a few dates with zone names. The price of asking Node.js is that two of its releases can
// build slightly different packs, so run `make campaign NAME=intl` for each new one.

import { createHash } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, readdirSync, renameSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

import { StoreWriter } from "../store.js";
import { baseName, parseTag, printKeywords } from "../tag.js";
import { extractCollation } from "./collation.js";
import { extractDates } from "./dates.js";
import { extractDisplayNames, extractLocales, extractTags, extractValues } from "./locales.js";
import { extractNumbers } from "./numbers.js";
import { extractLists, extractPlurals, extractRelativeTimes } from "./phrases.js";
import { extractZones } from "./zones.js";

/** Each part's extractor, and a pattern for the words in the pack's code that make it include more. */
const PARTS = {
  collation: [extractCollation],
  dates: [extractDates, /formatRange/g],
  "display-names": [extractDisplayNames, /(?<=")(language|region|script|currency|calendar|dateTimeField)(?=")/g],
  lists: [extractLists],
  locales: [extractLocales],
  numbers: [extractNumbers, /\b(currency|unit)\b|(?<=")[a-z-]+-per-[a-z-]+(?=")/g],
  plurals: [extractPlurals],
  "relative-times": [extractRelativeTimes],
  tags: [extractTags],
  values: [extractValues],
  zones: [extractZones, /\btimeZone\b/g],
};

/** Code with more literals than this is probably a table of languages, not a list of locales to format in. */
const DETECTED_LOCALES_MAX = 16;

const LITERAL = /["'`]([a-z]{2,3}((?:-[A-Z][a-z]{3})?(?:-[A-Za-z]{2}|-\d{3})?(?:-u(?:-[a-z\d]{2,8})+)?))["'`]/g;

/** Finds locales in source code. Words such as "id" and "to" are languages too, so they need a hint on their line. */
function detectLocales(source) {
  return source.split("\n").flatMap((line) => {
    const hasHint = /locale|Intl\.|lang/i.test(line);
    const literals = [...line.matchAll(LITERAL)].filter(([, , subtags]) => hasHint || /[A-Z]|-u-/.test(subtags));
    return literals.map(([, tag]) => tag).filter(isSupported);
  });
}

function isSupported(tag) {
  try {
    return Intl.DateTimeFormat.supportedLocalesOf(tag).length > 0;
  } catch {
    return false;
  }
}

/** Returns the keys under which the runtime may look for `locale`: with each subset of its keywords. */
function keysOf(locale) {
  const tag = parseTag(Intl.getCanonicalLocales(locale)[0]);
  let subsets = [{}];
  for (const [key, value] of Object.entries(tag.keywords)) {
    if (["ca", "co", "nu"].includes(key)) subsets = subsets.flatMap((subset) => [subset, { ...subset, [key]: value }]);
  }
  return subsets.map((keywords) => baseName(tag) + printKeywords(keywords));
}

function chooseLocales(declared, sources) {
  const unknown = declared.find((tag) => !isSupported(tag));
  if (unknown !== undefined) {
    throw new Error(`\`build.locales\` has "${unknown}", which Node.js does not know: use a tag such as "de-DE"`);
  }
  let detected = [...new Set(sources.flatMap(detectLocales))];
  if (detected.length > DETECTED_LOCALES_MAX) {
    console.error(`ignoring ${detected.length} locales in the code: list those that you use in \`build.locales\``);
    detected = [];
  }
  return [...new Set(["en", "en-US", ...declared, ...detected].flatMap(keysOf))].sort();
}

/** Returns a function that remembers JSON values in `directory`, until Node.js or the code of `Intl` changes. */
function openCache(directory) {
  const version = createHash("sha256").update(JSON.stringify(process.versions));
  for (const path of ["./", "../"].map((path) => fileURLToPath(new URL(path, import.meta.url)))) {
    for (const name of readdirSync(path).sort()) if (name.endsWith(".js")) version.update(readFileSync(path + name));
  }
  return (key, compute) => {
    const file = `${directory}/${version.copy().update(JSON.stringify(key)).digest("hex")}.json`;
    try {
      return JSON.parse(readFileSync(file, "utf8"));
    } catch {
      const value = compute();
      mkdirSync(directory, { recursive: true });
      // Concurrent builds must not see half of a file.
      writeFileSync(`${file}.${process.pid}`, JSON.stringify(value));
      renameSync(`${file}.${process.pid}`, file);
      return value;
    }
  };
}

/** Returns the source of the module `intl:PART` for a pack whose bundled code is `code`. */
function generateModule(part, locales, code, cached) {
  const [extract, pattern] = PARTS[part];
  const words = [...new Set((pattern && code.match(pattern)) ?? [])].sort();
  return cached([part, locales, words], () => {
    const store = new StoreWriter();
    const eachLocale = (service, extractOne) => {
      const american = extractOne("en-US");
      const entries = locales.map((key) => {
        const locale = baseName(parseTag(new service(key).resolvedOptions().locale));
        return [key, store.add({ key, locale, ...(key === "en" || key === "en-US" ? american : extractOne(key)) })];
      });
      return Object.fromEntries(entries);
    };
    const { source = "", ...root } = extract({ store, locales, eachLocale, words, cached });
    const reference = store.add(root);
    return `import { Store } from "./store.js";
export const store = new Store(${JSON.stringify(store.text)}, ${reference});
${source}`;
  });
}

/** Returns an esbuild plugin. Before each build, `setPack` gives it the bundled `code` and the `files` that made it. */
export function intlData(declaredLocales, cacheDirectory) {
  let pack;
  let locales;
  let cached;
  function load(part) {
    if (!locales) {
      const ownFiles = pack.files.filter((file) => !file.includes("node_modules") && existsSync(file));
      locales = chooseLocales(
        declaredLocales,
        ownFiles.map((file) => readFileSync(file, "utf8")),
      );
      cached ??= openCache(cacheDirectory);
      console.error(`including the locales ${locales.join(", ")}`);
    }
    return generateModule(part, locales, pack.code, cached);
  }
  const plugin = {
    name: "intl",
    setup({ onResolve, onLoad }) {
      onResolve({ filter: /^intl:/ }, ({ path }) => ({ path: path.slice("intl:".length), namespace: "intl" }));
      onLoad({ filter: /./, namespace: "intl" }, ({ path }) => ({
        contents: load(path),
        resolveDir: fileURLToPath(new URL("..", import.meta.url)),
      }));
    },
  };
  function setPack(next) {
    pack = next;
    locales = undefined;
  }
  return { plugin, setPack };
}
