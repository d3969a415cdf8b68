// Evaluates a bundle in the engine (QuickJS, built from sdk/engine) for `build.js`, and takes a snapshot of the result:
// a Wasm module that starts with the memory which the evaluation has left.
//
// Node.js runs the engine, because it compiles lazily and so starts at once. The engine's memory then replaces the
// module's initial data. Nothing else has changed: the table is constant, and the stack pointer is back at its start.
// Wizer would take the same snapshot, but Wasmtime needs seconds to compile the engine.

import { readFileSync } from "node:fs";

import { withMemory } from "./snapshot.js";

const EVALUATION_SECONDS_MAX = 20;

const binary = readFileSync(new URL("engine.wasm", import.meta.url));
const compiled = new WebAssembly.Module(binary);

/** Returns the CPU time of this process in seconds. Unlike the time of day, it ignores other load. */
function cpuTime() {
  const { user, system } = process.cpuUsage();
  return (user + system) / 1e6;
}

let deadline = Infinity;

/** The engine's clock stands at 0 until the deadline. Any real time would stay in its memory, and so in the pack. */
const now = () => (cpuTime() > deadline ? 1n : 0n);

/** Calls a function of a fresh engine with `input`. Of the host, only the clock is available. */
function call(name, input, ...args) {
  const imports = {};
  for (const { module: from, name } of WebAssembly.Module.imports(compiled)) {
    const unavailable = () => {
      throw new Error(`\`${name}\` of ${from} is not available while a pack loads`);
    };
    (imports[from] ??= {})[name] = name === "now" ? now : unavailable;
  }
  const { exports } = new WebAssembly.Instance(compiled, imports);
  const buffer = () =>
    Buffer.from(exports.memory.buffer, exports.quickjs_buffer_address(), exports.quickjs_buffer_length());
  exports.quickjs_reserve(input.length);
  buffer().set(input);
  const hasSucceeded = exports[name](...args);
  return hasSucceeded ? { output: buffer(), memory: Buffer.from(exports.memory.buffer) } : { error: `${buffer()}` };
}

/** Returns either the core `module` that holds the evaluated `source`, or the `error` that it has thrown and its stack. */
export function evaluate(source) {
  try {
    const bytecode = call("quickjs_compile", Buffer.from(source));
    if (!bytecode.output) return bytecode;
    deadline = cpuTime() + EVALUATION_SECONDS_MAX;
    const { memory, error } = call("quickjs_load", bytecode.output, 0n);
    if (memory) return { module: withMemory(binary, memory) };
    const timeout = `top-level code has computed for ${EVALUATION_SECONDS_MAX} s: does it have an endless loop?`;
    return { error: cpuTime() > deadline ? error.replace(/.*/, timeout) : error };
  } catch ({ message }) {
    return { error: `top-level code has crashed the engine (${message})` };
  }
}
