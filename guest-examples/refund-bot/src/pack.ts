import { Octokit } from "@octokit/rest";
import { connector } from "forebay-sdk";
import Stripe from "stripe";

/** The parts of GitHub's `issues` event that the flow reads. */
interface IssueEvent {
  action: string;
  label?: { name: string };
  issue: { number: number; title: string };
  repository: { name: string; owner: { login: string } };
}

// The host adds the real credentials.
const github = new Octokit();
const stripe = new Stripe("placeholder");

export default connector({
  async run(ctx) {
    const { action, label, issue, repository } = ctx.event.json<IssueEvent>();
    if (action !== "labeled" || label?.name !== "refund") return ctx.ignore("not a refund");
    const charge = issue.title.match(/\bch_\w+/)?.[0];
    if (!charge) return ctx.ignore("the title names no charge");

    const ticket = { owner: repository.owner.login, repo: repository.name, issue_number: issue.number };
    try {
      const refund = await stripe.refunds.create({ charge, metadata: { issue: issue.number } });
      await github.issues.update({ ...ticket, title: `${issue.title} (${refund.id})`, state: "closed" });
    } catch (error) {
      if (!(error instanceof Stripe.errors.StripeInvalidRequestError)) throw error;
      await github.issues.createComment({ ...ticket, body: `Stripe refused the refund: ${error.message}` });
    }
  },
});
