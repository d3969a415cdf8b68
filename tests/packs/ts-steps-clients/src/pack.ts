// Reports a GitHub push with Stripe's client, and then with Octokit.
//
// `tests/bench/peers/clients.js` is the same flow. Keep them alike.
import { Octokit } from "@octokit/rest";
import { connector } from "forebay-sdk";
import Stripe from "stripe";

interface Push {
  id: string;
  key: string;
  steps: number;
  /** Keeps the instance alive after its work, so that a test can count the pages that it has written. */
  lingers?: boolean;
  after: string;
  repository: { full_name: string };
}

const github = new Octokit();
const stripe = new Stripe("placeholder");

export default connector({
  async run(ctx) {
    const { id, key, steps, lingers, after, repository } = ctx.event.json<Push>();
    const status = (step: number, token: string) =>
      JSON.stringify({ id, key, steps, step, commit: after, repository: repository.full_name, token });
    const refund = await stripe.refunds.create({ charge: "ch_1", metadata: { status: status(0, "") } });
    const [owner = "", repo = ""] = repository.full_name.split("/");
    const description = status(1, (refund as unknown as { token: string }).token);
    await github.repos.createCommitStatus({ owner, repo, sha: after, state: "success", description });
    if (lingers) await ctx.sleep(1_000);
  },
});
