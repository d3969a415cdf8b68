// Makes the objects that nearly every run creates cheaper, and has no other effect.
//
// A *shape* is the engine's description of an object's properties, which V8 calls a hidden class. The engine frees a
// shape with its last object, so this keeps one sample of each alive. See sdk/shapes.ts.

import { keepShapes } from "./sdk/shapes.js";

const BUILT_IN = [
  () => {},
  async () => {},
  function () {},
  /a/,
  /a/.exec("a"),
  [].values(),
  new Map(),
  new Map().keys(),
  new Set(),
  new Uint8Array(),
  new ArrayBuffer(),
  Object.create(null),
  Promise.withResolvers(),
];
for (const sample of BUILT_IN) keepShapes(sample);

/** The keys of plain objects, in the order in which they are added. */
const RECORDS = [
  // The result of an iterator, and the descriptor with which the bundle names a function.
  ["value", "done"],
  ["value", "configurable"],
  // The usual arguments of `fetch`.
  ["method", "headers", "body"],
  ["content-type"],
  ["Content-Type"],
  // What a request exchanges with the host.
  ["tag", "val"],
  ["name", "value"],
  ["method", "path", "headers", "body"],
  ["destination", "request", "options"],
  ["handle", "outcome", "elapsed"],
  ["status", "headers", "body", "blob", "redirectedTo", "url", "handle"],
];
for (const keys of RECORDS) keepShapes(Object.fromEntries(keys.map((key) => [key, null])));
