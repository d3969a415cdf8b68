// Reports a GitHub push to an API, in as many steps as the push asks for.
//
// `tests/packs/steps` and `tests/bench/peers/flow.js` are the same flow. Keep them alike.
import { connector } from "forebay-sdk";

interface Push {
  id: string;
  key: string;
  steps: number;
  parallel?: boolean;
  /** Set only by `forebay-bench scale-out`, which has no peers. */
  record?: boolean;
  after: string;
  repository: { full_name: string };
}

/** Has the token for the next request, or a list whose last item has it. */
interface Created {
  token: string;
  items?: { token: string }[];
}

export default connector({
  async run(ctx) {
    const { id, key, steps, parallel, record, after, repository } = ctx.event.json<Push>();
    const send = (step: number, token: string | null) => {
      const status = { id, key, steps, step, commit: after, repository: repository.full_name, token };
      return ctx.destination("api").post("/statuses", { json: status });
    };
    if (record) await ctx.records.put(key, after);
    if (parallel) {
      await Promise.all(Array.from({ length: steps }, (_, step) => send(step, null)));
      return;
    }
    let token = "";
    for (let step = 0; step < steps; step++) {
      const created = (await send(step, token)).json<Created>();
      token = (created.items?.at(-1) ?? created).token;
    }
  },
});
