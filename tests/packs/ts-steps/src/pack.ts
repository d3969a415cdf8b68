// Reports a GitHub push to an API, in as many sequential steps as the push asks for.
//
// `tests/packs/steps` and `tests/bench/peers/flow.js` are the same flow. Keep them alike.
import { connector } from "forebay-sdk";

interface Push {
  id: string;
  key: string;
  steps: number;
  after: string;
  repository: { full_name: string };
}

export default connector({
  async run(ctx) {
    const { id, key, steps, after, repository } = ctx.event.json<Push>();
    let token = "";
    for (let step = 0; step < steps; step++) {
      const status = { id, key, steps, step, commit: after, repository: repository.full_name, token };
      const response = await ctx.destination("api").post("/statuses", { json: status });
      token = response.json<{ token: string }>().token;
    }
  },
});
