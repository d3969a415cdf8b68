// The flow of the row `clients`. `tests/packs/ts-steps-clients` is the same flow. Keep them alike.
import { Octokit } from "@octokit/rest";
import Stripe from "stripe";

const port = Number(process.env.API_PORT);
const github = new Octokit({ baseUrl: `http://127.0.0.1:${port}` });
const stripe = new Stripe("placeholder", { host: "127.0.0.1", port, protocol: "http" });

/** Reports a push with both clients. `runStep` calls a function and records its result durably. */
export async function reportPush({ id, key, steps, after, repository }, runStep) {
  const status = (step, token) =>
    JSON.stringify({ id, key, steps, step, commit: after, repository: repository.full_name, token });
  const refund = await runStep(() => stripe.refunds.create({ charge: "ch_1", metadata: { status: status(0, "") } }));
  const [owner, repo] = repository.full_name.split("/");
  const description = status(1, refund.token);
  await runStep(() => github.repos.createCommitStatus({ owner, repo, sha: after, state: "success", description }));
}
