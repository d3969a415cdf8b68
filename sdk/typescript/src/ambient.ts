// Connects the SDK's modules to the running flow, and to the optional parts of the runtime.
//
// The build includes a global such as `Blob` or `URL` only if the pack's code mentions it (see
// sdk/runtime/features.js). Importing its module would put it in every pack, so the SDK reaches it through this file
// instead.

import type { Part } from "./parts.js";
import type { Records } from "./records.js";
import type { Steps } from "./steps.js";

/**
 * What code that has no `ctx`, such as `fetch`, needs of the host. The runtime sets it.
 *
 * @internal
 */
export const ambient = {} as {
  /** The flow's event loop, which starts the operations that the host carries out, such as requests. */
  steps: Steps;
  /** Set if the pack has the class `Blob`. */
  createBlob(parts: Part[], type: string): Blob;
  /** Set if the pack mentions `records`. */
  Records: typeof Records;
  /** The `url`s of the manifest's destinations, without trailing slashes. */
  baseUrls?: string[];
};

/**
 * Returns a global that a pack has only if its code mentions it. Reading one that the build has left out throws, even
 * with `typeof`.
 *
 * @internal
 */
export function optionalGlobal<Name extends "ReadableStream" | "URL">(name: Name) {
  try {
    return globalThis[name];
  } catch {
    return undefined;
  }
}
