// The feed of the run that is shown: the changes, emitted values and streamed responses that the host sends.
//
// At most one feed is open. It outlives the refreshes of its view, each of which resumes it if it has been closed.

import { ApiError, listen } from "./api.js";
import { ENDED_STATUSES } from "./states.js";

/** Only the latest values and responses are kept, and the end of each response. */
const VALUES_MAX = 100;
const RESPONSES_MAX = 10;
const TEXT_LENGTH_MAX = 64 * 1024;
/** How long a view waits for the events that precede the run's present state. */
const BACKLOG_MS_MAX = 1_000;

/** @type {Feed | null} */
let current = null;

/**
 * Opens or resumes the feed of a run, and returns it. `listener` replaces that of an earlier call.
 * @param {Schema<"Run">} run
 * @param {Listener} listener
 */
export async function followRun(run, listener) {
  if (current?.id !== run.id) {
    closeFeed();
    current = new Feed(run.id);
  }
  const feed = current;
  await feed.resume(run, listener);
  return feed;
}

/** Closes the connection of the feed, if there is one. */
export function closeFeed() {
  current?.close();
}

/** @typedef {{ onRun: () => void, onOutput: (feed: Feed) => void }} Listener */
/**
 * A response as far as it has arrived. `isCut` says that its beginning has been dropped.
 * @typedef {{ stream: string, step: number, attempt: number, state: string, text: string, isCut: boolean }} Streamed
 */

export class Feed {
  /** @type {(Schema<"RunEmit"> & { number: number })[]} */
  values = [];
  /** By execution and step. @type {Map<string, Streamed>} */
  responses = new Map();
  /** @type {string | undefined} */
  #cursor;
  /** @type {AbortController | null} */
  #controller = null;
  /** The execution and status with which the feed has ended. A replay changes them. @type {string | null} */
  #ending = null;
  /** The state of the run that the view has, or is about to fetch. */
  #shown = "";
  /** @type {Listener} */
  #listener = { onRun() {}, onOutput() {} };

  constructor(id) {
    this.id = id;
  }

  /** @param {Schema<"Run">} run @param {Listener} listener */
  async resume(run, listener) {
    this.#listener = listener;
    this.#shown = stateOf(run);
    // A tab that has loaded in the background would keep one of the browser's six connections to the host.
    if (this.#controller || this.#ending === endingOf(run) || document.hidden) return;
    await new Promise((resolve) => {
      setTimeout(resolve, BACKLOG_MS_MAX);
      this.#read(resolve).finally(() => resolve(null));
    });
  }

  close() {
    this.#controller?.abort();
    this.#controller = null;
  }

  async #read(onCaughtUp) {
    const controller = (this.#controller = new AbortController());
    const parameters = { id: this.id, cursor: this.#cursor };
    try {
      for await (const { event, id, data } of listen("/api/v1/runs/{id}/events", parameters, controller.signal)) {
        this.#cursor = id ?? this.#cursor;
        if (event !== "run") {
          this.#add(event, data);
          this.#listener.onOutput(this);
          continue;
        }
        onCaughtUp();
        if (this.#shown !== stateOf(data)) this.#listener.onRun();
        this.#shown = stateOf(data);
        if (!ENDED_STATUSES.includes(data.status)) continue;
        this.#ending = endingOf(data);
        break;
      }
    } catch (error) {
      // The view's own requests report an outage, and its next refresh tries again.
      if (error instanceof ApiError && error.code === "cursor_expired" && current === this) current = null;
    } finally {
      if (this.#controller === controller) this.close();
    }
  }

  #add(event, data) {
    if (event === "emit") {
      const number = (this.values.at(-1)?.number ?? 0) + 1;
      this.values = [...this.values, { ...data, number }].slice(-VALUES_MAX);
    } else if (["chunk", "reset", "end"].includes(event)) {
      this.#addToResponse(event, data);
    }
  }

  /** @param {string} event @param {Schema<"StreamChunk"> & Schema<"StreamEnd">} data */
  #addToResponse(event, { stream, execution_id: executionId, step, attempt, text = "", complete }) {
    const key = `${executionId}/${step}`;
    const state = event !== "end" ? "arriving" : complete ? "complete" : "discarded";
    const earlier = event === "reset" || state === "discarded" ? undefined : this.responses.get(key);
    const whole = (earlier?.text ?? "") + text;
    const isCut = earlier?.isCut || whole.length > TEXT_LENGTH_MAX;
    this.responses.set(key, { stream, step, attempt, state, text: whole.slice(-TEXT_LENGTH_MAX), isCut });
    if (this.responses.size <= RESPONSES_MAX) return;
    // One that is arriving would come back without its beginning. The host limits the number of those.
    const oldest = [...this.responses].find(([, response]) => response.state !== "arriving");
    if (oldest) this.responses.delete(oldest[0]);
  }
}

/** @param {Schema<"Run">} run */
const endingOf = (run) => `${run.execution_id} ${run.status}`;

/** @param {Schema<"Run">} run */
const stateOf = (run) => JSON.stringify([endingOf(run), run.waiting, run.progress]);
