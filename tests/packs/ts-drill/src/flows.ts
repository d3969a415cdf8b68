// The flows of `tests/e2e/flows/runs/drill.rs`. The body of each request ends in `=NAME.NUMBER`.

import { type Context, config, connector, days } from "forebay-sdk";

interface Input {
  name: string;
  round?: number;
}

/** What the flows need of `stripe`. Each of the two packs brings its own version. */
interface Refunds {
  create(params: { charge: string; metadata: { effect: string } }): Promise<{ id: string }>;
  update(id: string, params: { metadata: { effect: string } }): Promise<unknown>;
}

const write = (path: string, name: string, number: number) =>
  fetch(`https://api.stripe.com/${path}`, { method: "POST", body: `effect=${name}.${number}` });

export const drill = (refunds: Refunds) =>
  connector({
    flows: {
      async chain(ctx: Context) {
        const { name, round = 0 } = ctx.event.json<Input>();
        await write(`${name}/${config.get("release")}/round`, name, round);
        await ctx.sleep(200);
        return ctx.continueAs("chain", { name, round: round + 1 });
      },

      /** The first sleep ends by itself, and the second lasts until the test ends it. */
      async sleeper(ctx: Context) {
        const { name } = ctx.event.json<Input>();
        await write("reminders", name, 0);
        await ctx.sleep(2_000);
        await write("reminders", name, 1);
        await Promise.race([ctx.sleep(days(1)), ctx.waitFor("go", name)]);
        await write("reminders", name, 2);
      },

      async approval(ctx: Context) {
        const { name } = ctx.event.json<Input>();
        const refund = await refunds.create({ charge: "ch_1", metadata: { effect: `${name}.0` } });
        await ctx.waitFor("go", name);
        await refunds.update(refund.id, { metadata: { effect: `${name}.1` } });
      },
    },
  });
