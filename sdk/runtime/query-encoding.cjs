// Encodes the query of a URL for whatwg-url, in place of @exodus/bytes, which has the tables of all legacy encodings.
//
// Only HTML asks the URL parser for an encoding other than UTF-8.

const { isC0ControlPercentEncode, utf8PercentEncodeString } = require("whatwg-url/lib/percent-encoding.js");

/** Escapes control characters, all that is not ASCII, and the characters of the string `reserved`. */
exports.percentEncodeAfterEncoding = (_encoding, query, reserved) =>
  utf8PercentEncodeString(
    query,
    (byte) => isC0ControlPercentEncode(byte) || reserved.includes(String.fromCharCode(byte)),
  );
