// Lets several flows take turns in one sandbox, which otherwise runs only one.

import { ambient } from "./ambient.js";
import { type StepHost, Steps } from "./steps.js";
import type { World } from "./test-world.js";

type Rejections = Map<Promise<unknown>, unknown>;

/**
 * What the test host shares with the runner of `forebay pack test`.
 *
 * @internal
 */
export const runner = {} as {
  /** The flow that is executing. The runner takes the time, the settings and the random numbers from it. */
  current?: Execution;
  promises: Pick<StepHost, "createPromise" | "fulfill" | "reject">;
  /** Calls a function and runs the promise callbacks that result from it, and no others. */
  runApart<T>(call: () => T, unhandled: Rejections): T;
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

  constructor(
    journal: Pick<StepHost, "start" | "withdraw">,
    readonly world: World,
    /** What `Date.now` returns. */
    public clock: number,
    /** The state of the random numbers. */
    public seed: bigint,
  ) {
    this.steps = new Steps({ ...journal, ...runner.promises, now: () => this.clock });
  }

  /** Calls the flow's code, and returns when all of its promise callbacks have run. */
  enter<T>(call: () => T): T {
    const [{ current }, { steps, readBlob }] = [runner, ambient];
    runner.current = this;
    Object.assign(ambient, { steps: this.steps, readBlob: this.world.readBlob });
    try {
      return runner.runApart(call, this.unhandled);
    } finally {
      runner.current = current;
      Object.assign(ambient, { steps, readBlob });
    }
  }
}
