// `TextDecoderStream` and `TextEncoderStream`.

import { install } from "../install.js";

/** Returns the two ends of a stream that passes on the non-empty results of `convert` and then of `finish`. */
function converter(convert, finish) {
  const emit = (controller, chunk) => void (chunk.length > 0 && controller.enqueue(chunk));
  const { readable, writable } = new TransformStream({
    transform: (chunk, controller) => emit(controller, convert(chunk)),
    flush: (controller) => emit(controller, finish()),
  });
  return { readable, writable };
}

class TextDecoderStream {
  constructor(label, options) {
    const decoder = new TextDecoder(label, options);
    const { encoding, fatal, ignoreBOM } = decoder;
    const convert = (bytes) => decoder.decode(bytes, { stream: true });
    Object.assign(this, { encoding, fatal, ignoreBOM, ...converter(convert, () => decoder.decode()) });
  }
}

class TextEncoderStream {
  encoding = "utf-8";

  constructor() {
    const encoder = new TextEncoder();
    // A chunk may end between the halves of a surrogate pair.
    let pending = "";
    const convert = (chunk) => {
      const text = `${pending}${chunk}`;
      pending = /[\ud800-\udbff]/.test(text.slice(-1)) ? text.slice(-1) : "";
      return encoder.encode(pending ? text.slice(0, -1) : text);
    };
    Object.assign(
      this,
      converter(convert, () => encoder.encode(pending)),
    );
  }
}

install({ TextDecoderStream, TextEncoderStream });
