// A test guest that performs the operations listed in the event. Its note is the JSON array of their results.
import { type Context, Failure, config, connector } from "forebay-sdk";

interface Call {
  path: string;
  retry_on?: string;
  retry_ms?: number;
}

type Op =
  | { call: Call }
  | { join: Call[] }
  | { race: Call[] }
  | { pool: { width: number; calls: Call[] } }
  | { reject_unless: string };

export default connector({
  async run(ctx) {
    const results: string[] = [];
    for (const op of ctx.event.json<{ ops: Op[] }>().ops) {
      const last = results.at(-1)?.split(" ")[1] ?? "";
      const send = (call: Call) => sendCall(ctx, call, last);
      if ("call" in op) results.push(await send(op.call));
      else if ("join" in op) results.push(...(await Promise.all(op.join.map(send))));
      else if ("race" in op) results.push(await Promise.race(op.race.map(send)));
      else if ("pool" in op) {
        const calls = op.pool.calls.values();
        const work = async () => {
          for (const call of calls) results.push(await send(call));
        };
        await Promise.all(Array.from({ length: op.pool.width }, work));
      } else if (config.get("value") !== op.reject_unless) throw Failure.reject("scripted rejection");
    }
    ctx.note(JSON.stringify(results));
  },
});

/** Returns `STATUS BODY`. */
async function sendCall(ctx: Context, call: Call, last: string): Promise<string> {
  const response = await ctx.destination("api").get(call.path.replace("{last}", last));
  const body = response.text();
  if (call.retry_on && body.includes(call.retry_on)) {
    throw response.retryAfter(call.retry_ms ?? 0, "scripted step retry");
  }
  return `${response.status} ${body}`;
}
