// Syncs each customer's Gitea issues into the application's table, and closes issues on request.
import { Failure, connector, sync } from "forebay-sdk";

type Issue = {
  id: number;
  number: number;
  title: string;
  state: string;
  updated_at: string;
  repository: { full_name: string };
};

const issues = sync({
  name: "issue",
  async page(ctx, page: number = 1) {
    const query = { created: true, type: "issues", state: "all", limit: 10, page };
    const response = await ctx.destination("gitea").get("/repos/issues/search", { query });
    const records = response.json<Issue[]>();
    const total = Number(response.header("x-total-count"));
    return { records, total, next: records.length > 0 ? page + 1 : null };
  },
  key: (issue: Issue) => issue.id,
  version: (issue) => issue.updated_at,
  row({ id, repository, number, title, state }) {
    return { id, repository: repository.full_name, number, title, state };
  },
  save: (ctx, rows) => ctx.destination("db").execute("save_issue", rows),
  delete: (ctx, keys) => ctx.destination("db").execute("delete_issue", keys.map((id) => ({ id }))),
});

export default connector({
  // The schedule calls `run`, which hands over to the sync.
  run: (ctx) => ctx.continueAs("round"),
  flows: {
    round: issues.round,

    // Closes the issues with these numbers.
    async close(ctx) {
      const { repository, numbers } = ctx.event.json<{ repository: string; numbers: number[] }>();
      const gitea = ctx.destination("gitea");
      for (const [index, number] of numbers.entries()) {
        ctx.progress({ records: index, total: numbers.length });
        const path = `/repos/${repository}/issues/${number}`;
        const response = await gitea.patch(path, { json: { state: "closed" }, allow: [404] });
        if (response.status === 404) throw Failure.reject(`${repository}#${number} no longer exists`);
        await issues.save(ctx, response.json<Issue>());
      }
      ctx.progress({ records: numbers.length, total: numbers.length });
      return { closed: numbers.length };
    },
  },
});
