// Lets several flows take turns in one sandbox, which otherwise runs only one.

import { ambient } from "./ambient.js";
import type { StepHost } from "./contract.js";
import { latestRequest } from "./failure.js";
import { objectStore } from "./parts.js";
import { Steps } from "./steps.js";

type Rejections = Map<Promise<unknown>, unknown>;

/** What a flow sees of the test host besides its steps. */
interface Surroundings {
  readonly settings: Record<string, string>;
  readonly stateLimit: number | null;
  readonly readBlob: typeof objectStore.readBlob;
}

/**
 * What the test host shares with the runner of `forebay pack test`.
 *
 * @internal
 */
export const runner = {} as {
  /** The flow that is executing. The runner takes the time, the settings and the random numbers from it. */
  current?: Execution;
  /** Where the runtime keeps the rejections that have no handler. */
  rejections: { unhandled: Rejections };
  /** Runs all promise callbacks. */
  runJobs(): void;
  /** Calls `task` once no promise callback is running or waits to run, so that it may enter a flow. */
  whenIdle<T>(task: () => Promise<T>): Promise<T>;
};

/**
 * One call of a flow, from its start.
 *
 * @internal
 */
export class Execution {
  readonly steps: Steps;
  /** The reasons of the rejected promises that have no handler. */
  readonly unhandled: Rejections = new Map();
  /** The flow's own {@link latestRequest}, while it is not executing. */
  #latestRequest?: number;

  constructor(
    journal: Pick<StepHost, "start" | "withdraw" | "shield" | "tag">,
    readonly world: Surroundings,
    /** What `Date.now` returns. */
    public clock: number,
    /** The state of the random numbers. */
    public seed: bigint,
  ) {
    this.steps = new Steps({ ...journal, stateLimit: () => world.stateLimit, now: () => this.clock });
  }

  /** Calls the flow's code, and returns when all of its promise callbacks have run. */
  enter<T>(call: () => T): T {
    // The engine has one queue, and the callbacks that are in it now do not belong to this flow.
    runner.runJobs();
    const { current, rejections } = runner;
    const { unhandled } = rejections;
    const { steps } = ambient;
    const { readBlob } = objectStore;
    const { handle } = latestRequest;
    runner.current = this;
    rejections.unhandled = this.unhandled;
    ambient.steps = this.steps;
    objectStore.readBlob = this.world.readBlob;
    latestRequest.handle = this.#latestRequest;
    try {
      const result = call();
      runner.runJobs();
      return result;
    } finally {
      runner.current = current;
      rejections.unhandled = unhandled;
      ambient.steps = steps;
      objectStore.readBlob = readBlob;
      this.#latestRequest = latestRequest.handle;
      latestRequest.handle = handle;
    }
  }
}
