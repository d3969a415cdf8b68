// The body of a `Request` or `Response`, and whether it has been read.
//
// A body is normally a list of *parts*, each of which is in memory or in the host's object store (see parts.ts). It
// becomes a stream only if the flow asks for one, because streams cost much *fuel*, the host's measure of computation.

import { ambient, optionalGlobal } from "./ambient.js";
import { toHostDue } from "./duration.js";
import { FetchHeaders } from "./headers.js";
import { type Part, copyBytes, copyParts, sizeOf, sliceParts } from "./parts.js";
import type { Header } from "./payload.js";
import { responseOf } from "./steps.js";
import { encode } from "./text.js";

const CHUNK_BYTES = 1024 * 1024;
/**
 * The chunk size for streams of events, which clients parse byte by byte. At about 7,000 units of fuel per byte, a
 * chunk takes a fraction of a second.
 */
const EVENT_CHUNK_BYTES = 32 * 1024;
const EVENT_TYPES = /event-stream|ndjson|jsonl|json-seq/i;

const SOURCE = Symbol("source");

/** A `ReadableStream`, or an asynchronous iterable as Node.js accepts. */
type Stream = Partial<Pick<ReadableStream, "locked" | "getReader" | "tee"> & AsyncIterable<unknown>> & {
  [SOURCE]?: BodySource;
  /** Whether a web stream has been read or cancelled. The standard hides this, and web-streams-polyfill does not. */
  _disturbed?: boolean;
  /** Whether a stream of Node.js has been read. */
  readableDidRead?: boolean;
};

/** @internal */
export class BodySource {
  /**
   * This must be the first field. `keepShapes` in shapes.ts makes instances cheaper by keeping the engine's hidden
   * class for each prefix of the fields, and cannot recreate one with a private field.
   */
  isUsed = false;
  /** `undefined` if the bytes come from a stream of the flow. */
  readonly #parts: Part[] | undefined;
  /**
   * The response's headers, if the bytes have come from the host. Their content type decides the size of the chunks. A
   * reference to the `Response` would be a cycle, which is freed late.
   */
  readonly #hostHeaders: Header[] | undefined;
  #stream: Stream | undefined;

  constructor(parts: Part[] | undefined, stream?: Stream, hostHeaders?: Header[]) {
    this.#parts = parts;
    this.#hostHeaders = hostHeaders;
    this.#stream = stream;
  }

  /**
   * Returns `undefined` if `value` is not a stream. If it is the stream of another body, this returns that body's
   * source, so that the stream need not be read.
   */
  static fromStream(value: Stream): BodySource | undefined {
    if (!value.getReader && !value[Symbol.asyncIterator]) return undefined;
    const source = value[SOURCE] ?? new BodySource(undefined, value);
    source.checkUsable();
    return source;
  }

  get stream(): Stream {
    if (!this.#stream) {
      const stream = createStream(this, chunksOf(this.#parts!, this.#hostHeaders));
      this.#stream = Object.defineProperty(stream, SOURCE, { value: this });
      // The stream of a body that has been consumed must be locked.
      if (this.isUsed) this.#stream.getReader?.();
    }
    return this.#stream;
  }

  /** The flow may also have read the stream directly, and what is left of it must not pass for the whole body. */
  get isDisturbed(): boolean {
    return Boolean(this.isUsed || this.#stream?._disturbed || this.#stream?.readableDidRead);
  }

  checkUsable(): void {
    if (this.isDisturbed || this.#stream?.locked) throw new TypeError("Body is unusable: Body has already been read");
  }

  /** Consumes the body. */
  take(): Part[] | Promise<Part[]> {
    const stream = this.#stream;
    if (this.isUsed || stream) this.checkUsable();
    this.isUsed = true;
    if (!this.#parts) return drain(stream!);
    // Taking a reader locks the stream, as consuming a body must.
    stream?.getReader?.();
    return this.#parts;
  }

  clone(): BodySource {
    this.checkUsable();
    if (this.#parts) return new BodySource(this.#parts, undefined, this.#hostHeaders);
    if (!this.#stream!.tee) throw new TypeError("a body that is an iterable cannot be cloned: use a ReadableStream");
    const [own, other] = this.#stream!.tee();
    this.#stream = own;
    return new BodySource(undefined, other);
  }
}

function createStream(source: BodySource, chunks: ReturnType<typeof chunksOf>): Stream {
  let isCancelled = false;
  const cancel = async () => void (source.isUsed = isCancelled = true);
  const Readable = optionalGlobal("ReadableStream");
  if (!Readable) {
    // The build includes `ReadableStream` only if the pack's code mentions it or its members, so iterating and
    // cancelling are all that this pack can need.
    const iterate = async function* () {
      source.checkUsable();
      source.isUsed = true;
      yield* chunks;
    };
    return { locked: false, cancel, [Symbol.asyncIterator]: iterate } as Stream;
  }
  const pull = async (controller: ReadableByteStreamController) => {
    source.isUsed = true;
    const { done, value } = await chunks.next();
    if (isCancelled) return;
    if (!done) return controller.enqueue(value);
    controller.close();
    controller.byobRequest?.respond(0);
  };
  return new Readable({ type: "bytes", pull, cancel });
}

/**
 * A body from the host can be of any size, and the flow must not run out of fuel or time while it reads one. An empty
 * sleep between two chunks renews its limits, as waiting for the network would.
 */
async function* chunksOf(parts: Part[], hostHeaders?: Header[]): AsyncGenerator<Uint8Array<ArrayBuffer>, void> {
  const type = hostHeaders && FetchHeaders.fromHost(hostHeaders).get("content-type");
  const length = EVENT_TYPES.test(type ?? "") ? EVENT_CHUNK_BYTES : CHUNK_BYTES;
  // A sleep is a step, which can start only inside a flow. A part with an `id` is in the host's object store.
  const pauses = ambient.steps?.hasStarted && (hostHeaders !== undefined || parts.some((part) => "id" in part));
  for (let start = 0, size = sizeOf(parts); start < size; start += length) {
    if (pauses && start > 0) await ambient.steps.start({ tag: "sleep", val: toHostDue(0) }, responseOf, "pause");
    yield copyParts(sliceParts(parts, start, start + length));
  }
}

async function drain(stream: Stream): Promise<Part[]> {
  const reader = stream.getReader?.();
  const chunks = reader ? { [Symbol.asyncIterator]: () => ({ next: () => reader.read() }) } : stream;
  const parts: Part[] = [];
  for await (const chunk of chunks as AsyncIterable<unknown>) {
    const bytes = typeof chunk === "string" ? encode(chunk) : copyBytes(chunk);
    if (!bytes) throw new TypeError("the chunks of a body must be bytes");
    parts.push(bytes);
  }
  return parts;
}
