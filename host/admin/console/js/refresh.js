// The timer with which main.js renders the current view again. Refreshes never overlap, and stop while the page is
// hidden.

import { ApiError } from "./api.js";

/** Minimum delay between the end of one refresh and the start of the next. */
const INTERVAL_MS = 4_000;
/** The delay of a refresh for a change that the host has announced. It covers the changes that follow meanwhile. */
const SOON_MS = 300;
/** Upper bound of the exponential backoff after errors. */
const BACKOFF_MAX_MS = 30_000;

/** Runs a refresh callback periodically. */
export class Refresher {
  #refresh;
  #onError;
  /** @type {AbortController | null} */
  #controller = null;
  /** @type {number | undefined} */
  #timer;
  #failures = 0;
  #isPaused = false;
  #isRunning = false;
  /** Whether a change has been announced since the last refresh began. */
  #isStale = false;

  /** `refresh(signal)` updates the page. `onError(error, delayMs)` receives a failure and the delay until the retry. */
  constructor(refresh, onError) {
    this.#refresh = refresh;
    this.#onError = onError;
    document.addEventListener("visibilitychange", () => (document.hidden ? this.stop() : this.now()));
  }

  /** Whether auto-refresh is paused. */
  get isPaused() {
    return this.#isPaused;
  }

  /** Pauses or resumes auto-refresh. */
  set isPaused(value) {
    this.#isPaused = value;
    // A refresh in progress is left to finish, because it may be loading another view.
    if (value) clearTimeout(this.#timer);
    else this.now();
  }

  /** Cancels the scheduled refresh and aborts any in progress. */
  stop() {
    clearTimeout(this.#timer);
    this.#controller?.abort();
    this.#controller = null;
  }

  /** Brings the next refresh forward, without aborting one in progress. */
  soon() {
    if (this.#isStale) return;
    this.#isStale = true;
    if (this.#isRunning || this.#isPaused || document.hidden) return;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.now(), SOON_MS);
  }

  /** Refreshes immediately, aborting any refresh in progress. */
  async now() {
    this.stop();
    const controller = (this.#controller = new AbortController());
    const startedAt = performance.now();
    this.#isRunning = true;
    this.#isStale = false;
    let delayMs;
    try {
      await this.#refresh(controller.signal);
      this.#failures = 0;
      // Expensive views, such as searches with few matches, are refreshed less often.
      const intervalMs = this.#isStale ? SOON_MS : INTERVAL_MS;
      delayMs = Math.min(Math.max(intervalMs, 5 * (performance.now() - startedAt)), BACKOFF_MAX_MS);
    } catch (error) {
      if (controller.signal.aborted) return;
      this.#failures += 1;
      delayMs = Math.min(INTERVAL_MS * 2 ** (this.#failures - 1), BACKOFF_MAX_MS);
      if (!(error instanceof ApiError)) console.error(error);
      this.#onError(error, delayMs);
      if (error.status === 401) return;
    }
    if (controller.signal.aborted) return;
    this.#isRunning = false;
    if (this.#isPaused || document.hidden) return;
    this.#timer = setTimeout(() => this.now(), delayMs);
  }
}
