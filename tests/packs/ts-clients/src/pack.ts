// Uses three vendors' clients without changes. `tests/e2e/extended/gitea/clients.rs` checks the results.

import { Octokit } from "@octokit/rest";
import { connector } from "forebay-sdk";
import OpenAI from "openai";
import Stripe from "stripe";

const github = new Octokit({ auth: "placeholder" });
const stripe = new Stripe("placeholder");
const openai = new OpenAI({ apiKey: "placeholder" });
const repo = { owner: "tester", repo: "demo" };

/** `tests/services/api-servers/openai.js` misbehaves if the prompt is `conflict` or `hang`. */
const prompt = (content: string) => ({ model: "gpt-4", messages: [{ role: "user" as const, content }] });

/** Gitea calls the size of a page `limit`. Its `Link` headers have absolute URLs on its own host. */
const listIssues = () => github.paginate(github.issues.listForRepo, { ...repo, state: "all", limit: 2 });

const failure = (call: Promise<unknown>) =>
  call.then(
    () => Promise.reject(new Error("the call has succeeded")),
    (error) => error,
  );

export default connector({
  flows: {
    async pages(ctx) {
      const { count } = ctx.event.json<{ count: number }>();
      for (let number = 0; number < count; number++) {
        await github.issues.create({ ...repo, title: `é ${number}` });
        await stripe.customers.create({ email: "pages@example.com", metadata: { number } });
      }
      const customers = [];
      for await (const { metadata } of stripe.customers.list({ email: "pages@example.com", limit: 2 })) {
        customers.push(metadata.number);
      }
      return { issues: (await listIssues()).map(({ title }) => title).sort(), customers: customers.sort() };
    },

    async errors() {
      const missing = await failure(github.issues.get({ ...repo, issue_number: 999 }));
      const unknown = await failure(stripe.customers.retrieve("cus_unknown"));
      const invalid = await failure(openai.chat.completions.create({ ...prompt("hello"), temperature: 9 }));
      return [
        [missing.name, missing.status, typeof missing.response.data.message],
        [unknown.type, unknown.statusCode, unknown.message],
        [invalid instanceof OpenAI.BadRequestError, invalid.status, invalid.error.param],
      ];
    },

    /** The host does not retry a `409`, but these clients do. */
    async retries() {
      const customer = await stripe.customers.create({ description: "conflict" });
      const completion = await openai.chat.completions.create(prompt("conflict"));
      return [customer.object, completion.choices.length];
    },

    async timeouts() {
      const patient = await openai.chat.completions.create(prompt("hello"), { timeout: 60_000, maxRetries: 0 });
      const options = { maxRetries: 0, fetchOptions: { forebay: { timeout: 1_000, reportUncertain: true } } };
      const hung = await failure(openai.chat.completions.create(prompt("hang"), options));
      return [patient.choices.length, hung instanceof OpenAI.APIConnectionError];
    },

    async stream() {
      let text = "";
      for await (const chunk of await openai.chat.completions.create({ ...prompt("a é 😀"), stream: true })) {
        text += chunk.choices[0].delta.content;
      }
      return text;
    },

    async upload() {
      const response = await fetch("https://api.github.com/repos/tester/demo/raw/large.jsonl");
      const file = new File([await response.blob()], "large é.jsonl");
      const { id, filename } = await openai.files.create({ file, purpose: "fine-tune" });
      const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", await file.arrayBuffer()));
      const hex = Array.from(digest, (byte) => byte.toString(16).padStart(2, "0")).join("");
      return [id, filename, hex, (await file.text()).length];
    },

    /** Makes requests of every client, so that a kill is likely to interrupt one. */
    async order(ctx) {
      const { order } = ctx.event.json<{ order: number }>();
      const customer = await stripe.customers.create({ email: "order@example.com", metadata: { order } });
      // The test's destination has no preset, so a completion that is interrupted would otherwise be held.
      const repeatable = { fetchOptions: { forebay: { idempotent: true } } };
      const [issues] = await Promise.all([
        listIssues(),
        openai.chat.completions.create(prompt(`Order ${order}`), repeatable),
      ]);
      await new Promise((resolve) => setTimeout(resolve, 100));
      await stripe.invoiceItems.create({ customer: customer.id, amount: 100, currency: "eur" });
      return new Set(issues.map(({ id }) => id)).size === issues.length;
    },
  },
});
