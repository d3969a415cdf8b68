// The sequential flow of `tests/packs/ts-steps`, with `fetch`. Keep them alike.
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
      const body = JSON.stringify({ id, key, steps, step, commit: after, repository: repository.full_name, token });
      const headers = { "content-type": "application/json" };
      const response = await fetch("https://api.test/statuses", { method: "POST", headers, body });
      ({ token } = (await response.json()) as { token: string });
    }
  },
});
