// Evaluates a bundle in QuickJS, and snapshots the result as a component.
//
// `componentize-qjs` compiles the whole engine each time that it runs, which takes seconds. It therefore runs only once
// per set of imports, to make a component that contains no pack yet. Node.js runs the core modules of that component,
// which it compiles lazily, and has them evaluate the bundle. Their memory then replaces the component's initial data.
// Nothing else in them changes: the tables are constant, and the stack pointer is back where it started.

import { createHash } from "node:crypto";
import { mkdir, readFile, readdir, rename, writeFile } from "node:fs/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";

import { coreModules, withMemory } from "./wasm-binary.js";

// Later versions have this feature without a flag.
if (process.versions.node.startsWith("20.")) setFlagsFromString("--experimental-wasm-extended-const");

const EVALUATION_SECONDS_MAX = 20;

/** An address in the first page. The engine's stack takes the first MiB, and grows downwards. */
const UNUSED_STACK_ADDRESS = 1024;

/** The names under which the first core module exports the addresses of the two libraries that follow it. */
const LIBRARIES = { wit_dylib_initialize: "componentize_qjs_runtime.wasm", __wasm_call_ctors: "wit-dylib.wasm" };

/**
 * Returns the module of the component without a pack. Its `encode-read` evaluates the first argument, which finds the
 * host's interfaces in `forebayImport$NAME` and assigns its own exports to `forebayFlow`.
 *
 * This is one line, so that its frames in a stack are not taken for those of the author's code.
 */
function loaderModule(imports, version) {
  const statements = imports.map((name) => `import forebayImport$${name} from "forebay:connector/${name}@${version}";`);
  return `${statements.join("")}
    let forebayFlow = {
      prepare() {}, decodeRead() {}, run() {},
      encodeRead: (forebaySource) => {
        try {
          eval(forebaySource);
        } catch (error) {
          const stack = String(error?.stack ?? "").replace(/^[^]*?(?=^ +at |$(?![^]))/m, "");
          throw { tag: "reject", val: (String(error) + "\\n" + stack).toWellFormed() };
        }
        throw { tag: "reject", val: "" };
      },
    };
    export { forebayFlow as flow };`.replaceAll("\n", " ");
}

/** Returns the component without a pack, from `cacheDirectory` if possible. */
async function emptyComponent({ witPath, imports, version, cacheDirectory }) {
  const options = { jsSource: loaderModule(imports, version), world: "pack", stubWasi: true, sync: true };
  const key = createHash("sha256").update(JSON.stringify(options));
  key.update(await readFile(new URL("package-lock.json", import.meta.url)));
  for (const name of (await readdir(witPath)).sort()) key.update(await readFile(`${witPath}/${name}`));
  const file = `${cacheDirectory}/${key.digest("hex")}`;
  const digest = (bytes) => createHash("sha256").update(bytes).digest();

  // The file starts with a digest of the rest, because a crash of the machine can truncate it.
  const cached = await readFile(file).catch(() => Buffer.alloc(0));
  if (digest(cached.subarray(32)).equals(cached.subarray(0, 32))) return cached.subarray(32);
  console.error("preparing the JavaScript engine for these `imports` (first build only)");
  const { componentize } = await import("componentize-qjs");
  const { component } = await componentize({ ...options, witPath });
  await mkdir(cacheDirectory, { recursive: true });
  // Concurrent builds must not see half of a file.
  await writeFile(`${file}.${process.pid}`, Buffer.concat([digest(component), component]));
  await rename(`${file}.${process.pid}`, file);
  return component;
}

/** Links the engine's core modules as the component does, and returns their exports. The host is not available. */
function instantiate(modules) {
  const exports = {};
  for (const module of modules) {
    const library = WebAssembly.Module.exports(module).map(({ name }) => LIBRARIES[name]).find(Boolean);
    const imports = {};
    for (const { module: from, name, kind } of WebAssembly.Module.imports(module)) {
      const unavailable = () => {
        throw new Error(`\`${name}\` of ${from} is not available while a pack loads`);
      };
      const provided = exports[`${library}:${name.replace(/^__/, "")}`] ?? exports[name];
      const isInterface = kind === "function" && from.includes(":");
      (imports[from] ??= {})[name] = isInterface ? unavailable : (provided ?? unavailable);
    }
    Object.assign(exports, new WebAssembly.Instance(module, imports).exports);
  }
  return exports;
}

/** Calls `encode-read` by the canonical ABI, and returns the text of its error. */
function evaluate(exports, version, source) {
  const name = `forebay:connector/flow@${version}#encode-read`;
  const memory = () => Buffer.from(exports.memory.buffer);
  const length = Buffer.byteLength(source);
  const address = exports.cabi_realloc(0, 0, 1, length);
  memory().write(source, address);
  // The empty list of keys needs only an aligned address.
  const result = exports[name](address, length, 4, 0);
  // The string follows the discriminants of the result and of the failure, which are padded to 8 bytes.
  const start = memory().readUInt32LE(result + 16);
  const error = memory().toString("utf8", start, start + memory().readUInt32LE(result + 20));
  exports[`cabi_post_${name}`](result);
  return error;
}

/**
 * Returns a function that evaluates a script in a fresh engine. That returns either the `component`, or the `error`
 * that the script has thrown, followed by its stack.
 */
export async function loadEngine(options) {
  const empty = await emptyComponent(options);
  // The other groups only stand in for WASI.
  const binaries = coreModules(empty).find((group) => group.length > 0);
  const modules = binaries.map((binary) => new WebAssembly.Module(binary));
  return (script) => {
    const exports = instantiate(modules);
    const run = () => evaluate(exports, options.version, script);
    let error;
    try {
      error = runInNewContext("run()", { run }, { timeout: EVALUATION_SECONDS_MAX * 1000 });
    } catch ({ code, message }) {
      error =
        code === "ERR_SCRIPT_EXECUTION_TIMEOUT"
          ? `top-level code has run for ${EVALUATION_SECONDS_MAX} s: does it have an endless loop?`
          : `top-level code has crashed the engine (${message}): does it recurse without end?`;
    }
    if (error) return { error };
    const memory = Buffer.from(exports.memory.buffer);
    // The host frees the pages from the first data onwards when a pool slot passes to another pack. This includes the
    // stack among them, which would otherwise stay resident in every slot that the pack has ever used.
    memory[UNUSED_STACK_ADDRESS] = 1;
    return { component: withMemory(empty, binaries[0], memory) };
  };
}
