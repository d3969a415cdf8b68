// The base class of `Request` and `Response`, with the methods that read a body, such as `json` and `text`.
//
// The bytes are in a `BodySource`, as *parts* that are in memory or in the host's object store.

import { createBlob, isForeignBlob } from "./blob.js";
import { BodySource } from "./body-source.js";
import { parseFormData } from "./form-data.js";
import type { FetchHeaders } from "./headers.js";
import { type Part, copyParts, extract, readParts, tagOf } from "./parts.js";
import { decodeBody, encode, parseBody } from "./text.js";

/**
 * The property with the body. It is not private, because `fetch` and the subclasses need it.
 *
 * @internal
 */
export const BODY = Symbol("body");

/** @internal */
export const TEXT_TYPE = "text/plain;charset=UTF-8";

/**
 * Converts the body of a request or response, and adds the content type that it implies unless there is one.
 *
 * @internal
 */
export function toBodySource(body: any, headers: FetchHeaders): BodySource {
  const extracted = typeof body === "object" ? extract(body) : undefined;
  if (!extracted && typeof body === "object") {
    const source = BodySource.fromStream(body);
    if (source) return source;
    if (isForeignBlob(body)) return new BodySource(undefined, readForeignBlob(body));
    if (tagOf(body) === "FormData" || String(body).startsWith("[object ")) {
      throw new TypeError("a body must be text, bytes, a Blob, FormData or a stream: use JSON.stringify for objects");
    }
  }
  const type = extracted ? extracted.type : TEXT_TYPE;
  if (type && !headers.has("content-type")) headers.set("content-type", type);
  return new BodySource(extracted ? extracted.parts : [encode(body)]);
}

async function* readForeignBlob(blob: Blob): AsyncGenerator<ArrayBuffer> {
  yield await blob.arrayBuffer();
}

/** @internal */
export abstract class Body {
  declare [BODY]: BodySource | null;
  abstract get headers(): FetchHeaders;

  get body(): unknown {
    return this[BODY]?.stream ?? null;
  }

  get bodyUsed(): boolean {
    return this[BODY]?.isDisturbed ?? false;
  }

  arrayBuffer(): Promise<ArrayBuffer> {
    return consume(this, (parts) => copyParts(parts).buffer);
  }

  blob(): Promise<Blob> {
    return consume(this, (parts) => createBlob(parts, this.declaredType().replace(/\s*;\s*/g, ";")));
  }

  bytes(): Promise<Uint8Array> {
    return consume(this, copyParts);
  }

  formData(): Promise<unknown> {
    return consume(this, (parts) => parseFormData(readParts(parts), this.declaredType()));
  }

  json(): Promise<unknown> {
    return consume(this, toJson);
  }

  text(): Promise<string> {
    return consume(this, (parts) => decodeBody(readParts(parts), this));
  }

  /** Returns the content type. The decoders in text.ts call this only if they need its charset. */
  declaredType(): string {
    return this.headers.get("content-type") ?? "";
  }
}

function toJson(parts: Part[], body: Body): unknown {
  return parseBody(readParts(parts), body);
}

function consume<T>(body: Body, convert: (parts: Part[], body: Body) => T): Promise<T> {
  try {
    const parts = body[BODY]?.take() ?? [];
    return Array.isArray(parts) ? Promise.resolve(convert(parts, body)) : parts.then((parts) => convert(parts, body));
  } catch (error) {
    return Promise.reject(error);
  }
}
