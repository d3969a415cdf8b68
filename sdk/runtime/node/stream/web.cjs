// `node:stream/web` for packs, which are the global web streams.

module.exports = { ...require("../../features/streams.js"), TextDecoderStream, TextEncoderStream };
