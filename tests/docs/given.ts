// The names that a TypeScript fragment in the documentation may use without declaring them.

import type { Connector, Context, Destination } from "forebay-sdk";
import type { Forebay } from "forebay-sdk/client";
import type OpenAI from "openai";
import type Stripe from "stripe";

export { Failure, config, connector, days, hours, isCancelled, minutes, seconds } from "forebay-sdk";
export { TestHost, event } from "forebay-sdk/testing";

export declare const assert: Pick<typeof import("node:assert/strict"), "ok"> & {
  equal(actual: unknown, expected: unknown): void;
  deepEqual(actual: unknown, expected: unknown): void;
};
export declare const ctx: Context;
export declare const forebay: Forebay;
export declare const pack: Connector;

export declare const api: Destination;
export declare const hotel: Destination;
export declare const mail: Destination;
export declare const shop: Destination;
export declare const warehouse: Destination;
export declare const openai: OpenAI;
export declare const stripe: Stripe;
export { default as Stripe } from "stripe";

export declare const attachment: { url: string };
export declare const batch: OpenAI.BatchCreateParams;
export declare const booking: { id: string; startsAt: string };
export declare const downloadUrl: string;
export declare const email: string;
export declare const expense: Expense;
export declare const fallback: string;
export declare const id: string;
export declare const importPage: (context: typeof ctx, cursor?: string) => Promise<string | undefined>;
export declare const invoice: { id: string };
export declare const names: string[];
export declare const orders: Order[];
export declare const primary: string;
export declare const source: string;
export declare const sendDigest: (context: typeof ctx) => Promise<void>;
export declare const uploadUrl: string;
export declare const url: string;

// The shapes of payloads, which complete examples may leave out as well.
declare global {
  type Album = { images: string[] };
  type Change = { contact: string };
  type Contact = { id: string };
  type Expense = { id: string };
  type Job = { state: string };
  type Order = { id: string; status: string };
  type IssueEvent = {
    action: string;
    label?: { name: string };
    issue: { number: number; title: string };
    repository: { name: string; owner: { login: string } };
  };
}

export default pack;
