/** Returns the result of `run`, or the name of its error. Engines word their messages differently. */
export function attempt(run) {
  try {
    return run();
  } catch (error) {
    return `throws ${error.name}`;
  }
}

/** Like `attempt`, for a promise. */
export const settled = (promise) => promise.catch((error) => `rejects ${error.name}`);
