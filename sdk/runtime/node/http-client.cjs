// The client of `node:http` and `node:https`. A request is sent with `fetch` once it has ended, and so becomes a step.
//
// The host makes the connections, so agents and sockets only accept their settings. It also decodes the response.

const { EventEmitter } = require("node:events");
const { Readable, Writable } = require("node:stream");

const { METHODS, STATUS_CODES } = require("constants:http");

/** Options that would change who is at either end of the connection, and so must not be ignored. */
const UNSUPPORTED_OPTIONS = ["cert", "key", "pfx", "socketPath"];

const withCode = (code, error) => Object.assign(error, { code });

/** A function, because older packages call it from their own constructors. */
function Agent(options) {
  EventEmitter.call(this);
  this.options = { ...options };
}
Object.setPrototypeOf(Agent.prototype, EventEmitter.prototype);
Agent.prototype.destroy = () => {};

/** Stands in for a connection that is already open. */
class Socket extends EventEmitter {
  connecting = false;
  destroyed = false;

  constructor(request) {
    super();
    this.destroy = (error) => request.destroy(error);
    this.setTimeout = (ms, callback) => (request.setTimeout(ms, callback), this);
    for (const name of ["ref", "unref", "setKeepAlive", "setNoDelay"]) this[name] = () => this;
  }
}

class IncomingMessage extends Readable {
  httpVersion = "1.1";
  complete = false;
  #response;
  #chunks;

  constructor(response, request) {
    super();
    this.#response = response;
    this.req = request;
    this.socket = this.connection = request.socket;
    this.statusCode = response.status;
    this.statusMessage = response.statusText;
    this.headers = Object.fromEntries(response.headers);
    if (response.headers.has("set-cookie")) this.headers["set-cookie"] = response.headers.getSetCookie();
    this.rawHeaders = [...response.headers].flat();
    this.trailers = {};
  }

  _read() {
    this.#chunks ??= this.#response.body?.getReader();
    const onChunk = ({ done, value }) => {
      this.complete = done;
      this.push(done ? null : Buffer.from(value.buffer, value.byteOffset, value.length));
    };
    Promise.resolve(this.#chunks?.read() ?? { done: true }).then(onChunk, (error) => this.destroy(error));
  }

  setTimeout() {
    return this;
  }
}

class ClientRequest extends Writable {
  headersSent = false;
  #headers = new Map();
  #chunks = [];
  #controller = new AbortController();
  #url;
  #timer;

  constructor(options, callback) {
    // The request is closed when its response has been read, and not when it has been written.
    super({ autoDestroy: false });
    for (const name of UNSUPPORTED_OPTIONS) {
      if (options[name] ?? options.agent?.options?.[name]) {
        throw new Error(`the option \`${name}\` is not available in a pack, because the host makes the connections`);
      }
    }
    this.protocol = options.protocol;
    this.method = (options.method ?? "GET").toUpperCase();
    this.path = options.path || "/";
    this.host = options.hostname ?? options.host ?? "localhost";
    // Anything else would become part of the host's name.
    if (!this.path.startsWith("/")) throw new TypeError("the path must start with a slash: a pack cannot use a proxy");
    const host = this.host.split(":").length > 2 && !this.host.startsWith("[") ? `[${this.host}]` : this.host;
    this.#url = `${this.protocol}//${host}${options.port ? `:${options.port}` : ""}${this.path}`;
    if (options.auth) this.setHeader("authorization", `Basic ${Buffer.from(options.auth).toString("base64")}`);
    for (const [name, value] of Object.entries(options.headers ?? {})) this.setHeader(name, value);

    this.socket = this.connection = new Socket(this);
    process.nextTick(() => this.destroyed || this.emit("socket", this.socket));
    if (callback) this.once("response", callback);
    if (options.timeout) this.setTimeout(options.timeout);
    if (options.signal) this.#follow(options.signal);
  }

  setHeader(name, value) {
    if (this.headersSent) throw withCode("ERR_HTTP_HEADERS_SENT", new Error("Cannot set headers after they are sent"));
    validateHeaderName(name);
    validateHeaderValue(name, value);
    this.#headers.set(name.toLowerCase(), value);
    return this;
  }

  getHeader(name) {
    return this.#headers.get(name.toLowerCase());
  }

  hasHeader(name) {
    return this.#headers.has(name.toLowerCase());
  }

  removeHeader(name) {
    this.#headers.delete(name.toLowerCase());
  }

  getHeaders() {
    return Object.fromEntries(this.#headers);
  }

  getHeaderNames() {
    return [...this.#headers.keys()];
  }

  /** As in Node.js, a timeout only emits its event. */
  setTimeout(ms, callback) {
    clearTimeout(this.#timer);
    if (callback) this.once("timeout", callback);
    const expire = () => [this.socket, this].forEach((emitter) => emitter.emit("timeout"));
    if (ms > 0 && !this.res) this.#timer = setTimeout(expire, ms);
    return this;
  }

  abort() {
    this.aborted = true;
    this.emit("abort");
    this.destroy();
  }

  flushHeaders() {}
  setNoDelay() {}
  setSocketKeepAlive() {}

  _write(chunk, _, done) {
    this.headersSent = true;
    this.#chunks.push(chunk);
    done();
  }

  _final(done) {
    this.headersSent = true;
    const bytes = Buffer.concat(this.#chunks.splice(0));
    const headers = [...this.#headers].flatMap(([name, value]) => [value].flat().map((item) => [name, `${item}`]));
    const { method } = this;
    const options = { method, headers, body: bytes.length > 0 ? bytes : null, redirect: "manual" };
    const onError = (error) => this.destroy(error.cause?.code === "failed" ? withCode("ECONNRESET", error) : error);
    // Outside of the promise, so that a listener's error is uncaught, as in Node.js.
    const onResponse = (response) => process.nextTick(() => this.#receive(response));
    fetch(this.#url, { ...options, signal: this.#controller.signal }).then(onResponse, onError);
    done();
  }

  _destroy(error, done) {
    clearTimeout(this.#timer);
    this.socket.destroyed = true;
    if (this.res) {
      this.res.destroy();
      return done(error);
    }
    this.#controller.abort();
    done(error ?? withCode("ECONNRESET", new Error("socket hang up")));
  }

  #receive(response) {
    if (this.destroyed) return;
    clearTimeout(this.#timer);
    this.res = new IncomingMessage(response, this);
    this.res.once("close", () => this.destroy());
    if (!this.emit("response", this.res)) this.res.resume();
  }

  #follow(signal) {
    const abort = () => {
      const error = new Error("The operation was aborted", { cause: signal.reason });
      this.destroy(Object.assign(withCode("ABORT_ERR", error), { name: "AbortError" }));
    };
    if (signal.aborted) return abort();
    signal.addEventListener("abort", abort);
    this.once("close", () => signal.removeEventListener("abort", abort));
  }
}

function validateHeaderName(name) {
  if (typeof name === "string" && /^[\w!#$%&'*+.^`|~-]+$/.test(name)) return;
  throw withCode("ERR_INVALID_HTTP_TOKEN", new TypeError(`Header name must be a valid HTTP token ["${name}"]`));
}

function validateHeaderValue(name, value) {
  if (value === undefined) {
    throw withCode("ERR_HTTP_INVALID_HEADER_VALUE", new TypeError(`Invalid value "undefined" for header "${name}"`));
  }
  if (/[^\t -~\x80-\xff]/.test(value)) {
    throw withCode("ERR_INVALID_CHAR", new TypeError(`Invalid character in header content ["${name}"]`));
  }
}

function urlOptions({ protocol, hostname, port, pathname, search, username, password }) {
  const auth = username || password ? `${decodeURIComponent(username)}:${decodeURIComponent(password)}` : undefined;
  return { protocol, hostname, port, path: pathname + search, auth };
}

/** Returns the exports of the module `http` or `https`. */
module.exports = (name) => {
  /** Takes a URL, options or both, and then a callback. */
  function request(...args) {
    const callback = typeof args.at(-1) === "function" ? args.pop() : undefined;
    const hasUrl = typeof args[0] === "string" || args[0] instanceof URL;
    const options = { ...(hasUrl ? urlOptions(new URL(args.shift())) : {}), ...args[0] };
    options.protocol ??= `${name}:`;
    if (options.protocol !== `${name}:`) {
      const message = `Protocol "${options.protocol}" not supported. Expected "${name}:"`;
      throw withCode("ERR_INVALID_PROTOCOL", new TypeError(message));
    }
    return new ClientRequest(options, callback);
  }
  const get = (...args) => request(...args).end();
  const classes = { Agent, ClientRequest, IncomingMessage };
  const helpers = { METHODS, STATUS_CODES, validateHeaderName, validateHeaderValue };
  const supported = { ...classes, ...helpers, get, globalAgent: new Agent(), request };
  return require("./unsupported.cjs")(name, supported, "a pack can only make requests");
};
