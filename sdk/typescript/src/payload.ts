// The types of what a flow receives: a *payload* is the headers and body of an event, a signal or a response.
//
// `http.ts` implements them. They are separate to avoid an import cycle: a `Failure` can carry a response, and reading
// a payload can throw a `Failure`.

/** An HTTP header. The name is lowercase, and the value is not necessarily UTF-8. */
export interface Header {
  name: string;
  value: Uint8Array;
}

/** The headers and body of an event, signal, request or response. */
export interface Payload {
  readonly headers: Header[];
  readonly body: Uint8Array;

  /** Returns a header. The values of a repeated one are joined with commas, as in `Headers`. */
  header(name: string): string | undefined;

  /** Returns each value of a header. Use it for `set-cookie`, whose values may contain commas. */
  headerValues(name: string): string[];

  /**
   * Decodes the body as UTF-8 if it is valid, and otherwise by its byte order mark or declared charset. Throws a
   * permanent failure if it does not decode. `new TextDecoder().decode(body)` replaces invalid bytes instead.
   */
  text(): string;

  /**
   * Parses the body as JSON, or throws a permanent failure. An integer that a number cannot hold exactly becomes a
   * `BigInt`. `T` is not checked.
   */
  json<T = unknown>(): T;

  /**
   * Parses the body as a URL-encoded form, or throws a permanent failure. A repeated field has its last value, and
   * causes a warning in the run's log. `T` is not checked.
   */
  form<T = Record<string, string | undefined>>(): T;

  /** Returns each value of a field of the form. Use it for a field that can be repeated. */
  formValues(name: string): string[];

  /** Parses the query of an event or signal like a form. Secrets are `<redacted>`. Most providers do not sign it. */
  query<T = Record<string, string | undefined>>(): T;

  /** Returns each value of a parameter of the query. */
  queryValues(name: string): string[];

  /** Leaves out the headers and the body, so that a flow that happens to return a response does not store it again. */
  toJSON(): object;

  /** @internal */
  declaredType(): string | undefined;
}

/** A provider's response. */
export type HttpResponse = Payload & { readonly status: number };

/** A request as the host receives it. The path includes the query. */
export type HttpRequest = Payload & { readonly method: string; readonly path: string };

/** The recorded response to a step. If its body is in the object store, `body`, `text` and `json` read it. */
export interface Response extends HttpResponse {
  /** The body. If it is in the object store, it can be sliced and sent without being read. */
  readonly blob: Blob;
  /** The target of the last redirect that the host followed: a path below the base URL, or else an absolute URL. */
  readonly redirectedTo: string | undefined;
}
