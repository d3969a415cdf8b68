import pLimit from "p-limit";
import PQueue from "p-queue";
import pRetry, { AbortError } from "p-retry";

import { settled } from "../attempt.js";

const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));

export default {
  "p-limit": async () => {
    const limit = pLimit(2);
    const work = async (item) => [item, await sleep(1), limit.activeCount <= 2];
    return Promise.all([1, 2, 3, 4].map((item) => limit(work, item)));
  },
  "p-retry": async () => [
    await pRetry((attempt) => (attempt < 3 ? Promise.reject(new Error()) : attempt), { minTimeout: 1 }),
    await settled(pRetry(() => Promise.reject(new AbortError(new RangeError())))),
  ],
  "p-queue": async () => {
    const queue = new PQueue({ concurrency: 1, autoStart: false });
    const log = [];
    for (const priority of [1, 3, 2]) queue.add(async () => log.push(priority, await sleep(1)), { priority });
    await queue.start().onIdle();
    return [log, await settled(queue.add(() => new Promise(() => {}), { timeout: 1 }))];
  },
};
