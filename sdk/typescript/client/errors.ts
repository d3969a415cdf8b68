// The errors that the application's client throws. `index.ts` exports them.

import type { ErrorCode } from "./api.js";

/** The base of the client's errors. An aborted call rejects with its signal's reason instead, as `fetch` does. */
export class ForebayError extends Error {
  override name = "ForebayError";
}

/** An error response, after any retries. */
export class ApiError extends ForebayError {
  override name = "ApiError";
  /** The HTTP status. */
  readonly status: number;
  /** The API's error code, or `unexpected_response` if something else has answered, such as a proxy. */
  readonly code: ErrorCode | "unexpected_response" | (string & {});
  /** Why `connections.submit` has not kept a key, such as `key_rejected` or `account_taken`. */
  readonly reason?: string;
  /** The delay that the response has asked for, or 0. */
  readonly retryAfterMs: number;

  constructor(status: number, code: ApiError["code"], message: string, reason?: string, retryAfterMs = 0) {
    super(message);
    this.status = status;
    this.code = code;
    this.reason = reason;
    this.retryAfterMs = retryAfterMs;
  }
}

/** The last attempt got no response, for the reason in `cause`. The request may still have taken effect. */
export class UnreachableError extends ForebayError {
  override name = "UnreachableError";
}

/** A request is not a recent notification that was signed with one of the secrets. */
export class VerificationError extends ForebayError {
  override name = "VerificationError";
}
