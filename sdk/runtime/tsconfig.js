// Reads the tsconfig.json that applies to a module, for the bundler and for the type check.
//
// The compiler cannot do this for us, because it refuses a file with an option that it no longer has.

import { existsSync, readFileSync, statSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join, resolve } from "node:path";

/** A mistake in one of the files. */
export class ConfigError extends Error {
  constructor(file, problem) {
    super(`${file}: ${problem}`);
  }
}

const isFile = (path) => existsSync(path) && statSync(path).isFile();

/** Parses JSON that may have comments and trailing commas. */
function parse(file) {
  const text = readFileSync(file, "utf8")
    .replace(/("(?:\\.|[^"\\])*")|\/\/.*|\/\*[^]*?\*\//g, (_, string) => string ?? " ")
    .replace(/("(?:\\.|[^"\\])*")|,(?=\s*[\]}])/g, (_, string) => string ?? " ");
  try {
    return JSON.parse(text.trim() || "{}") ?? {};
  } catch ({ message }) {
    throw new ConfigError(file, message);
  }
}

/** Returns the file that `name` in the `extends` of `file` stands for. */
function findBase(name, file, sources) {
  for (const candidate of [name, `${name}.json`, `${name}/tsconfig.json`]) {
    try {
      const found = createRequire(file).resolve(candidate);
      if (isFile(found) && !/\.[cm]?js$/.test(found)) return found;
    } catch {
      // The next candidate may exist.
    }
  }
  const isPath = /^[./]/.test(name);
  // Creating the file starts another build.
  if (isPath) sources.add(resolve(dirname(file), name.replace(/(\.json)?$/, ".json")));
  const remedy = isPath ? "correct the path, or generate that file" : "install the project's packages";
  throw new ConfigError(file, `cannot find "${name}", which it extends: ${remedy}`);
}

/** Merges a file with those that it extends, and makes their paths absolute. `chain` has the files that extend it. */
function load(file, sources, chain = []) {
  if (chain.includes(file)) throw new ConfigError(file, "it extends itself");
  sources.add(file);
  const own = parse(file);
  let config = {};
  const merge = (other) => (config = { ...config, ...other, options: { ...config.options, ...other.options } });
  for (const name of [own.extends ?? []].flat()) merge(load(findBase(name, file, sources), sources, [...chain, file]));

  const expand = (path) => path.replace("${configDir}", () => dirname(chain[0] ?? file));
  const absolute = (path) => resolve(dirname(file), expand(path));
  const options = { ...own.compilerOptions };
  for (const name of ["baseUrl", "outDir"]) if (options[name]) options[name] = absolute(options[name]);
  for (const name of ["rootDirs", "typeRoots"]) if (options[name]) options[name] = options[name].map(absolute);
  // These are relative to `baseUrl` if there is one, which a later file may still set.
  if (options.paths) config.resolvePath = (path, baseUrl) => resolve(baseUrl ?? dirname(file), expand(path));
  for (const name of ["files", "include", "exclude"]) if (own[name]) config[name] = own[name].map(absolute);
  // References are not inherited.
  const references = (own.references ?? []).map(({ path }) => absolute(path));
  return merge({ file, options, references });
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
  let directory = dirname(entry);
  while (!isFile(join(directory, "tsconfig.json"))) {
    if (directory === dirname(directory)) return { options: {}, files: [] };
    directory = dirname(directory);
  }
  const file = join(directory, "tsconfig.json");
  try {
    const nearest = load(file, sources);
    const config = findOwner(nearest, entry, sources) ?? nearest;
    const { baseUrl, paths } = config.options;
    for (const name in paths) paths[name] = paths[name].map((path) => config.resolvePath(path, baseUrl));
    return { ...config, isReferenced: config !== nearest };
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    throw new ConfigError(file, `a value has the wrong type, here or in a file that this names (${error.message})`);
  }
}
