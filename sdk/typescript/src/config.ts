// `config`, through which a flow reads the pack's settings.
//
// Top-level code runs at build time, when there is no host to ask. The runtime calls `provideSettings` afterwards.

import { Failure } from "./failure.js";

let lookUp = (_name: string): string | undefined => {
  throw new Error("settings are not available at the top level of a module: read them in `run`");
};

/** @internal */
export function provideSettings(provider: typeof lookUp): void {
  lookUp = provider;
}

/** The pack's `[settings]`, with the operator's overrides for the tenant. Requires the `config` import. */
export const config = {
  /** Returns the value of a setting, or `undefined` if it is not set. */
  get: (name: string): string | undefined => lookUp(name),

  /** Parses a numeric setting, or returns `fallback` if it is not set. */
  number(name: string, fallback: number): number {
    const text = lookUp(name);
    if (text === undefined) return fallback;
    if (text.trim() === "" || !Number.isFinite(Number(text))) throw Failure.retry(`setting ${name} is not a number`);
    return Number(text);
  },
};
