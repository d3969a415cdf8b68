// A body as a list of parts, each of which is in memory or in the host's object store.
//
// The host keeps a large response in that store as a *blob*, and gives the flow only its ID. `Blob`, `FormData`,
// `Request` and `Response` all hold parts, so they can pass such a body on without reading it.

import type { Attachment, HostResponse } from "./contract.js";
import { encode } from "./text.js";

/**
 * A range of a blob in the object store.
 *
 * @internal
 */
export interface Stored {
  id: string;
  offset: number;
  length: number;
}

/**
 * Parts are never modified, so that they can be shared.
 *
 * @internal
 */
export type Part = Uint8Array | Stored;

/**
 * A body, and the content type that it implies.
 *
 * @internal
 */
export interface Extracted {
  parts: Part[];
  type: string;
}

/**
 * The method of `Blob` and `FormData` that returns them as a body. Code that calls it need not import those classes.
 *
 * @internal
 */
export const EXTRACT = Symbol("extract");

/**
 * The host's object store. The runtime sets it.
 *
 * @internal
 */
export const objectStore = {} as { readBlob(id: string, offset: number, length: number): Uint8Array };

/** The most that `read-blob` can be asked for. No guest has that much memory. */
const READ_BYTES_MAX = 0xffff_ffff;

/** @internal */
export const sizeOf = (parts: Part[]): number => parts.reduce((size, part) => size + part.length, 0);

/** @internal */
export const tagOf = (value: unknown): unknown => (value as any)?.[Symbol.toStringTag];

/** @internal */
export function partsOf({ body, blob }: HostResponse): Part[] {
  return [blob ? { id: blob.id, offset: 0, length: Number(blob.size) } : body];
}

/**
 * Returns a copy of the bytes of a buffer or view, or `undefined` for any other value.
 *
 * @internal
 */
export function copyBytes(value: unknown): Uint8Array | undefined {
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength).slice();
  return value instanceof ArrayBuffer ? new Uint8Array(value).slice() : undefined;
}

/**
 * Converts bytes, a `Blob`, `FormData` or `URLSearchParams`. Returns `undefined` for any other value.
 *
 * @internal
 */
export function extract(body: any): Extracted | undefined {
  if (body[EXTRACT]) return body[EXTRACT]();
  if (tagOf(body) === "URLSearchParams") {
    return { parts: [encode(body)], type: "application/x-www-form-urlencoded;charset=UTF-8" };
  }
  const bytes = copyBytes(body);
  return bytes && { parts: [bytes], type: "" };
}

/** @internal */
export function sliceParts(parts: Part[], start: number, end: number): Part[] {
  const slices: Part[] = [];
  for (const part of parts) {
    const from = Math.max(start, 0);
    const to = Math.min(end, part.length);
    if (from < to) {
      const isStored = "id" in part;
      slices.push(isStored ? { id: part.id, offset: part.offset + from, length: to - from } : part.subarray(from, to));
    }
    start -= part.length;
    end -= part.length;
  }
  return slices;
}

/**
 * Returns all bytes, possibly without copying them.
 *
 * If they do not fit in memory, the host ends the call. An exception would not do, because clients catch those of a
 * read and go on with an empty body.
 *
 * @internal
 */
export function readParts(parts: Part[]): Uint8Array {
  if (parts.length === 1) return readPart(parts[0]);
  const chunks = parts.map(readPart);
  const all = new Uint8Array(sizeOf(chunks));
  let position = 0;
  for (const chunk of chunks) {
    all.set(chunk, position);
    position += chunk.length;
  }
  return all;
}

function readPart(part: Part): Uint8Array {
  if (!("id" in part)) return part;
  const bytes = objectStore.readBlob(part.id, part.offset, Math.min(part.length, READ_BYTES_MAX));
  if (bytes.length < part.length) throw new RangeError("the range of the blob extends beyond its end");
  return bytes;
}

/**
 * Like {@link readParts}, for a caller that may modify the bytes.
 *
 * @internal
 */
export function copyParts(parts: Part[]): Uint8Array<ArrayBuffer> {
  const bytes = readParts(parts);
  const isExclusive = bytes !== parts[0] && bytes.length === bytes.buffer.byteLength;
  return (isExclusive ? bytes : bytes.slice()) as Uint8Array<ArrayBuffer>;
}

/**
 * Returns the bytes that are in memory, and adds the others to `attachments`, which the host inserts later.
 *
 * @internal
 */
export function attachParts(parts: Part[], attachments: Attachment[]): Uint8Array {
  const inline: Uint8Array[] = [];
  let position = 0;
  for (const part of parts) {
    if (!("id" in part)) {
      inline.push(part);
      position += part.length;
    } else if (part.length > 0) {
      const { id, offset, length } = part;
      attachments.push({ position: BigInt(position), blob: id, offset: BigInt(offset), length: BigInt(length) });
    }
  }
  return readParts(inline);
}
