// `Blob` and `File`, which sdk/runtime/features/blob.js installs as globals.
//
// Their content is a list of *parts*, each of which is in memory or in the host's object store (see parts.ts). Unlike
// with a polyfill, a flow can thus slice and send a large body without reading it.

import { BodySource } from "./body-source.js";
import { Failure } from "./failure.js";
import { EXTRACT, type Extracted, type Part, copyBytes, copyParts, readParts } from "./parts.js";
import { sizeOf, sliceParts, tagOf } from "./parts.js";
import { decodeBody, decodeLatin1, encode, encodeLatin1 } from "./text.js";

/** What `JSON.stringify` makes of a `Blob`: references to its stored parts, and the others in base64. */
export interface BlobJson {
  type: string;
  parts: (string | { id: string; offset: number; length: number })[];
  name?: string;
  lastModified?: number;
}

/** Lets this module pass parts to the public constructor, which would otherwise convert and copy them. */
class Verbatim {
  constructor(readonly parts: Part[]) {}
}

function toParts(sources: unknown): Part[] {
  if (sources instanceof Verbatim) return sources.parts;
  if (typeof sources !== "object" || sources === null || !(Symbol.iterator in sources)) {
    throw new TypeError("the parts of a Blob must be an array");
  }
  return Array.from(sources as Iterable<unknown>).flatMap((source): Part[] => {
    if (source instanceof PartsBlob) return source[EXTRACT]().parts;
    if (isForeignBlob(source)) throw new TypeError("a Blob of another library cannot be a part: pass its bytes");
    return [copyBytes(source) ?? encode(source as string)];
  });
}

/**
 * Recognizes a `Blob` or `File` by its tag. Callers rule out this module's own first, so it is that of another library,
 * whose bytes can only be read asynchronously.
 *
 * @internal
 */
export const isForeignBlob = (value: unknown): boolean => tagOf(value) === "Blob" || tagOf(value) === "File";

/** @internal */
export class PartsBlob {
  readonly #parts: Part[];
  readonly #type: string;

  constructor(sources: unknown = [], options?: { type?: string } | null) {
    const type = String(options?.type ?? "");
    this.#parts = toParts(sources);
    this.#type = /^[ -~]*$/.test(type) ? type.toLowerCase() : "";
  }

  get size(): number {
    return sizeOf(this.#parts);
  }

  get type(): string {
    return this.#type;
  }

  slice(start = 0, end = Infinity, type = ""): PartsBlob {
    const toPosition = (index: number) => (index < 0 ? Math.max(this.size + index, 0) : index);
    const [from, to] = [start, end].map((index) => toPosition(Math.trunc(index) || 0));
    return new PartsBlob(new Verbatim(sliceParts(this.#parts, from, to)), { type });
  }

  async arrayBuffer(): Promise<ArrayBuffer> {
    return copyParts(this.#parts).buffer;
  }

  async bytes(): Promise<Uint8Array> {
    return copyParts(this.#parts);
  }

  async text(): Promise<string> {
    return decodeBody(readParts(this.#parts), { declaredType: () => this.#type });
  }

  stream(): unknown {
    return new BodySource(this.#parts).stream;
  }

  toJSON(): BlobJson {
    const parts = this.#parts.map((part) => ("id" in part ? { ...part } : btoa(decodeLatin1(part))));
    return { type: this.#type, parts };
  }

  [EXTRACT](): Extracted {
    return { parts: this.#parts, type: this.#type };
  }

  get [Symbol.toStringTag](): string {
    return "Blob";
  }
}

/** @internal */
export class PartsFile extends PartsBlob {
  readonly #name: string;
  readonly #lastModified: number;

  constructor(sources: unknown, name: string, options?: { type?: string; lastModified?: number } | null) {
    if (arguments.length < 2) throw new TypeError("a File needs its parts and a name");
    super(sources, options);
    this.#name = String(name).toWellFormed();
    this.#lastModified = Number(options?.lastModified ?? Date.now()) || 0;
  }

  get name(): string {
    return this.#name;
  }

  get lastModified(): number {
    return this.#lastModified;
  }

  toJSON(): BlobJson {
    return { ...super.toJSON(), name: this.#name, lastModified: this.#lastModified };
  }

  get [Symbol.toStringTag](): string {
    return "File";
  }
}

/** @internal */
export function createBlob(parts: Part[], type: string): Blob {
  return new PartsBlob(new Verbatim(parts), { type }) as unknown as Blob;
}

/**
 * Restores a `Blob` or `File` that has passed through JSON, such as the input of a child. Its stored parts last as long
 * as the run that received them.
 */
export function blobFromJson(json: BlobJson | Blob): Blob {
  if (json instanceof PartsBlob) return json as unknown as Blob;
  const { parts, type, name, lastModified } = (json ?? {}) as BlobJson;
  const isCount = (value: number) => Number.isSafeInteger(value) && value >= 0;
  const isPart = (part: BlobJson["parts"][0]) =>
    typeof part === "string" || (typeof part?.id === "string" && isCount(part.offset) && isCount(part.length));
  if (!Array.isArray(parts) || !parts.every(isPart)) throw Failure.invalidInput("the value is not the JSON of a Blob");
  const blob = createBlob(
    parts.map((part) => (typeof part === "string" ? encodeLatin1(atob(part)) : { ...part })),
    type,
  );
  return name === undefined ? blob : (new PartsFile([blob], name, { type, lastModified }) as unknown as Blob);
}
