// The body of a `Request` or `Response`. It becomes a stream only if the flow asks for one.

import { optionalGlobal } from "./ambient.js";
import { type Part, copyBytes, copyParts, sizeOf, sliceParts } from "./parts.js";
import { encode } from "./text.js";

/** The size of a stream's chunks. Each chunk of a stored part takes a request to the object store. */
const CHUNK_BYTES = 16 * 1024;
const STORED_CHUNK_BYTES = 1024 * 1024;

const SOURCE = Symbol("source");

/** A `ReadableStream`, or an asynchronous iterable as Node.js accepts. */
type Stream = Partial<Pick<ReadableStream, "locked" | "getReader" | "tee"> & AsyncIterable<unknown>> & {
  [SOURCE]?: BodySource;
};

/** @internal */
export class BodySource {
  /** `undefined` if the bytes come from a stream of the flow. */
  readonly #parts: Part[] | undefined;
  #stream: Stream | undefined;
  isUsed = false;

  constructor(parts: Part[] | undefined, stream?: Stream) {
    this.#parts = parts;
    this.#stream = stream;
  }

  /** Returns `undefined` if `value` is not a stream. That of another body is recognized, and need not be read. */
  static fromStream(value: Stream): BodySource | undefined {
    if (!value.getReader && !value[Symbol.asyncIterator]) return undefined;
    const source = value[SOURCE] ?? new BodySource(undefined, value);
    source.checkUsable();
    return source;
  }

  get stream(): Stream {
    if (!this.#stream) {
      this.#stream = Object.defineProperty(this.#createStream(), SOURCE, { value: this });
      if (this.isUsed) this.#stream.getReader?.();
    }
    return this.#stream;
  }

  checkUsable(): void {
    if (this.isUsed || this.#stream?.locked) throw new TypeError("Body is unusable: Body has already been read");
  }

  /** Consumes the body. */
  take(): Part[] | Promise<Part[]> {
    this.checkUsable();
    this.isUsed = true;
    if (!this.#parts) return drain(this.#stream!);
    this.#stream?.getReader?.();
    return this.#parts;
  }

  clone(): BodySource {
    this.checkUsable();
    if (this.#parts) return new BodySource(this.#parts);
    if (!this.#stream!.tee) throw new TypeError("a body that is an iterable cannot be cloned: use a ReadableStream");
    const [own, other] = this.#stream!.tee();
    this.#stream = own;
    return new BodySource(undefined, other);
  }

  #createStream(): Stream {
    const chunks = chunksOf(this.#parts!);
    const cancel = async () => void (this.isUsed = true);
    const Readable = optionalGlobal("ReadableStream");
    if (!Readable) {
      // The pack mentions no other member of a stream, or the build would have included the class.
      const iterate = async function* (source: BodySource) {
        source.checkUsable();
        source.isUsed = true;
        yield* chunks;
      };
      return { locked: false, cancel, [Symbol.asyncIterator]: () => iterate(this) } as Stream;
    }
    const pull = (controller: ReadableByteStreamController) => {
      this.isUsed = true;
      const { done, value } = chunks.next();
      if (!done) return controller.enqueue(value);
      controller.close();
      controller.byobRequest?.respond(0);
    };
    return new Readable({ type: "bytes", pull, cancel });
  }
}

function* chunksOf(parts: Part[]): Generator<Uint8Array<ArrayBuffer>, void> {
  const step = parts.some((part) => "id" in part) ? STORED_CHUNK_BYTES : CHUNK_BYTES;
  for (let start = 0, size = sizeOf(parts); start < size; start += step) {
    yield copyParts(sliceParts(parts, start, start + step));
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
