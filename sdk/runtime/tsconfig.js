// Reads the tsconfig.json that applies to a module, for the bundler and for the type check.
//
// The compiler cannot do this for us, because it refuses a file with an option that it no longer has.
// `get-tsconfig` reads past a syntax error, which esbuild reports when it reads the same file.

import { existsSync, statSync } from "node:fs";
import { dirname, isAbsolute, join, resolve } from "node:path";
import { createPathsMatcher, findTsconfig, parseTsconfig } from "get-tsconfig";

/** A mistake in one of the files. */
export class ConfigError extends Error {
  constructor(file, problem) {
    super(`${file}: ${problem}`);
  }
}

const isFile = (path) => existsSync(path) && statSync(path).isFile();

/** Adds a remedy to an error of the library. */
function explain({ message }) {
  const name = /^File '(.*)' not found/.exec(message)?.[1];
  if (!name) return message.startsWith("Circularity") ? "it extends itself" : message;
  const remedy = /^[./]/.test(name) ? "correct the path, or generate that file" : "install the project's packages";
  return `cannot find "${name}", which it extends: ${remedy}`;
}

/** Merges a file with those that it extends, and makes their paths absolute. */
function load(file, sources) {
  const cache = new Map();
  try {
    const { compilerOptions: options, references = [], ...lists } = parseTsconfig(file, cache);
    const absolute = (path) => resolve(dirname(file), path);
    for (const name of ["baseUrl", "outDir"]) if (options[name]) options[name] = absolute(options[name]);
    for (const name of ["rootDirs", "typeRoots"]) if (options[name]) options[name] = options[name].map(absolute);
    // Only the matcher knows to which file the targets are relative. A pattern matches itself, and so keeps its `*`.
    for (const [name, targets] of Object.entries(options.paths ?? {})) {
      const explicit = targets.map((target) => (isAbsolute(target) ? target : `./${target}`));
      const config = { compilerOptions: { ...options, paths: { [name]: explicit } } };
      options.paths[name] = createPathsMatcher({ path: file, config })(name);
    }
    const [files, include, exclude] = [lists.files, lists.include, lists.exclude].map((list) => list?.map(absolute));
    return { file, options, files, include, exclude, references: references.map(({ path }) => absolute(path)) };
  } catch (error) {
    if (!(error instanceof TypeError)) throw new ConfigError(file, explain(error));
    throw new ConfigError(file, `a value has the wrong type, here or in a file that this names (${error.message})`);
  } finally {
    // The keys name each file that was read or looked for. Creating a missing one starts another build.
    for (const key of cache.keys()) {
      const [, read, sought] = /^readFileSync:(.*):utf8$|^existsSync:(.*\.json)$/.exec(key) ?? [];
      if (read ?? sought) sources.add(read ?? sought);
    }
  }
}

/** Whether a pattern of `include` or `exclude` matches `file`, or one of its directories. */
export function matches(pattern, file) {
  const wildcards = { "/**": "(/.+)?", "*": "[^/]*", "?": "[^/]" };
  const source = pattern.replace(/\/\*\*|[^\w/]/g, (part) => wildcards[part] ?? `\\${part}`);
  return new RegExp(`^${source}(/|$)`).test(file);
}

/** Returns the patterns of the files that belong to a project. */
export function patternsOf({ file, files, include }) {
  return files || include ? [...(files ?? []), ...(include ?? [])] : [dirname(file)];
}

/** Whether elements become calls of a function that the module has in scope, instead of one that is imported for it. */
export const hasClassicJsx = ({ jsx, jsxFactory, jsxImportSource }) =>
  jsx === "react" || (jsxFactory !== undefined && !jsxImportSource && !jsx?.startsWith("react-jsx"));

/** Returns the project that has `entry`, among `config` and those that it refers to. */
function findOwner(config, entry, sources, visited = new Set()) {
  if (visited.has(config.file)) return undefined;
  visited.add(config.file);
  const hasEntry = (patterns = []) => patterns.some((pattern) => matches(pattern, entry));
  if (hasEntry(patternsOf(config)) && !hasEntry(config.exclude)) return config;
  for (const path of config.references) {
    const file = [path, join(path, "tsconfig.json")].find(isFile);
    const owner = file && findOwner(load(file, sources), entry, sources, visited);
    if (owner) return owner;
  }
  return undefined;
}

/**
 * Returns the `file` that configures `entry`, its merged `options` and lists of files, and whether it `isReferenced` by
 * the nearest tsconfig.json instead of being that file. Adds the files that it reads to `sources`.
 */
export function readProject(entry, sources = new Set()) {
  const file = findTsconfig(dirname(entry));
  if (!file) return { options: {}, files: [] };
  const nearest = load(file, sources);
  const config = findOwner(nearest, entry, sources) ?? nearest;
  return { ...config, isReferenced: config !== nearest };
}
