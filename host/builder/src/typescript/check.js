// Runs the compiler on a pack's module, on what that imports, and on the declaration files of its project.
//
// Usage, in the pack's directory: node check.js ENTRY
// The options are the defaults below, then the project's choices, then those that must match how the pack is built.

import { writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { fileURLToPath } from "node:url";

import { TEXT_EXTENSIONS } from "./text-files.js";
import { ConfigError, hasClassicJsx, matches, patternsOf, readProject } from "./tsconfig.js";

const here = fileURLToPath(new URL(".", import.meta.url));
const entry = process.argv[2];

/** The options that a project decides. The others concern output, or have been removed from the compiler. */
const CHOICES = `
  allowArbitraryExtensions allowJs allowUmdGlobalAccess allowUnreachableCode allowUnusedLabels checkJs customConditions
  erasableSyntaxOnly exactOptionalPropertyTypes experimentalDecorators isolatedModules moduleDetection
  noFallthroughCasesInSwitch noImplicitAny noImplicitOverride noImplicitReturns noImplicitThis
  noPropertyAccessFromIndexSignature noUncheckedIndexedAccess noUnusedLocals noUnusedParameters rootDirs strict
  strictBindCallApply strictBuiltinIteratorReturn strictFunctionTypes strictNullChecks strictPropertyInitialization
  useDefineForClassFields useUnknownInCatchVariables verbatimModuleSyntax`.match(/\w+/g);

/** The major version of TypeScript in which `strict` became the default. */
const STRICT_SINCE = 6;

const DECLARATIONS = [
  // This is the SDK that is bundled. Unlike `paths`, a declaration leaves the pack's own mappings in place.
  'declare module "forebay-sdk" { export * from "forebay-bundled-sdk"; }',
  ...["?raw", ...TEXT_EXTENSIONS.map((extension) => `.${extension}`)].map(
    (suffix) => `declare module "*${suffix}" { const text: string; export default text; }`,
  ),
];

/** Whether a project that does not mention `strict` is strict under its own compiler. */
function isStrictByDefault({ file }) {
  try {
    return !file || parseInt(createRequire(file)("typescript/package.json").version, 10) >= STRICT_SINCE;
  } catch {
    return true;
  }
}

/** Expresses `baseUrl`, which the compiler no longer has, as the last resort of each mapping. */
function mappings({ paths = {}, baseUrl }) {
  const result = {};
  for (const [name, targets] of Object.entries({ ...(baseUrl && { "*": [] }), ...paths })) {
    // Such a target would now find a package's JavaScript before its `@types`. Packages are searched last anyway.
    const kept = targets.filter((target) => !target.endsWith("/node_modules/*"));
    if (baseUrl) kept.push(`${baseUrl}/${name}`);
    if (kept.length > 0) result[name] = kept;
  }
  return result;
}

/** Narrows a pattern of `include` to the declaration files that it matches. */
function declarationsIn(pattern) {
  if (pattern.endsWith(".d.ts")) return [pattern];
  if (/[^*]\*(\.ts)?$/.test(pattern)) return [pattern.replace(/\*(\.ts)?$/, "*.d.ts")];
  return /\.([cm]?[jt]sx?|json)$/.test(pattern) ? [] : [`${pattern}/**/*.d.ts`];
}

function configure(project) {
  const { options, exclude = [] } = project;
  const { jsxFactory, jsxFragmentFactory, jsxImportSource, outDir } = options;
  return {
    compilerOptions: {
      strict: isStrictByDefault(project),
      allowJs: true,
      ...Object.fromEntries(Object.entries(options).filter(([name]) => CHOICES.includes(name))),
      // A web worker is the standard environment that is closest to the sandbox: it has `fetch`, `URL` and `crypto`,
      // but no `document`, `window` or `localStorage`.
      lib: ["es2026", "esnext.disposable", ...(options.lib ?? ["webworker"])],
      paths: mappings(options),
      ...(hasClassicJsx(options)
        ? { jsx: "react", jsxFactory, jsxFragmentFactory }
        : { jsx: "react-jsx", jsxImportSource }),
      target: "es2025",
      module: "preserve",
      moduleResolution: "bundler",
      allowImportingTsExtensions: true,
      // The bundler reports these imports if they are missing.
      noUncheckedSideEffectImports: false,
      skipLibCheck: true,
      // Node's types describe `Buffer` and the modules that the build provides. It rejects the other modules.
      types: ["node"],
      typeRoots: ["../node_modules/@types"],
      noEmit: true,
      rootDir: "/",
    },
    files: ["modules.d.ts", entry],
    include: [process.cwd(), ...patternsOf(project), ...(options.typeRoots ?? [])]
      .filter((pattern) => !pattern.includes("/node_modules/"))
      .flatMap(declarationsIn),
    // A project may exclude its pack.
    exclude: [...exclude, ...(outDir ? [outDir] : [])].filter((pattern) => !matches(pattern, entry)),
  };
}

try {
  writeFileSync(`${here}tsconfig.json`, JSON.stringify(configure(readProject(entry))));
} catch (error) {
  if (!(error instanceof ConfigError)) throw error;
  console.error(error.message);
  process.exit(1);
}
writeFileSync(`${here}modules.d.ts`, DECLARATIONS.join("\n"));
process.argv.splice(2, Infinity, "--pretty", "false", "--project", here);
await import("../node_modules/typescript/bin/tsc");
