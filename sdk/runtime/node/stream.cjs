// `node:stream` for packs. It is Node's own code, from readable-stream, which lacks the conversions to and from web
// streams.

const Stream = require("readable-stream/lib/stream.js");

Stream.Readable.fromWeb = (stream, options) => Stream.Readable.from(stream, { objectMode: false, ...options });
Stream.Readable.toWeb = (stream) => ReadableStream.from(stream);

module.exports = Stream;
