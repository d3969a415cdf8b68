// `URL` and `URLSearchParams` from whatwg-url, the standard's reference implementation.
//
// It works on one code point at a time, which is slow in an interpreter. Input that needs no normalization therefore
// takes a shortcut through the engine's built-in functions.

import "./encoding.js";

import { URL, URLSearchParams } from "whatwg-url";
import parser from "whatwg-url/lib/url-state-machine.js";
import form from "whatwg-url/lib/urlencoded.js";

import { install } from "../install.js";

const { basicURLParse } = parser;
const { parseUrlencodedString } = form;

/** An HTTP URL without credentials or a fragment, whose host is not an IP address. */
const PLAIN_URL =
  /^(https?):\/\/((?:[a-z\d-]+\.)*[a-z][a-z\d-]*)(\/[\w!$%&'()*+,./:;=@~-]*)?(?:\?([\w!$%&()*+,./:;=?@[\]~-]*))?$/;
const NEEDS_NORMALIZATION = /\/(?:\.|%2e)/i;

parser.basicURLParse = (input, options) => {
  // Stripe's client assigns the default port to each of its URLs.
  if (options?.stateOverride === "port" && input === "443" && options.url.scheme === "https") {
    options.url.port = null;
    return options.url;
  }
  const match = !options?.url && !NEEDS_NORMALIZATION.test(input) && PLAIN_URL.exec(input);
  if (!match) return basicURLParse(input, options);
  const [, scheme, host, path = "/", query = null] = match;
  return {
    scheme,
    username: "",
    password: "",
    host,
    port: null,
    path: path.slice(1).split("/"),
    query,
    fragment: null,
  };
};

form.parseUrlencodedString = (input) => {
  try {
    const pairs = input.replaceAll("+", " ").split("&").filter(Boolean);
    return pairs.map((pair) => {
      const end = pair.indexOf("=");
      return (end < 0 ? [pair, ""] : [pair.slice(0, end), pair.slice(end + 1)]).map(decodeURIComponent);
    });
  } catch {
    // The standard tolerates malformed escapes.
    return parseUrlencodedString(input);
  }
};

const encodeField = (text) =>
  encodeURIComponent(text).replace(/%20|[!'()~]/g, (match) => (match === "%20" ? "+" : escape(match)));

form.serializeUrlencoded = (pairs) => pairs.map((pair) => pair.map(encodeField).join("=")).join("&");

install({ URL, URLSearchParams });
