// Syncs the issues in each customer's Gitea repositories into the application's table, and closes them on request.
import { type Context, connector, sync } from "forebay-sdk";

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
  async page(ctx, cursor?: { owner: string; page: number }) {
    const gitea = ctx.destination("gitea");
    const { owner, page } = cursor ?? { owner: (await gitea.get("/user")).json<{ login: string }>().login, page: 1 };
    const query = { owner, type: "issues", state: "all", limit: 10, page };
    const response = await gitea.get("/repos/issues/search", { query });
    const records = response.json<Issue[]>();
    const total = Number(response.header("x-total-count"));
    return { records, total, next: records.length > 0 ? { owner, page: page + 1 } : null };
  },
  key: (issue: Issue) => issue.id,
  version: (issue) => issue.updated_at,
  row({ id, repository, number, title, state }) {
    return { id, repository: repository.full_name, number, title, state };
  },
  save: (ctx, rows) => ctx.destination("db").execute("save_issue", rows),
  delete: (ctx, keys) => ctx.destination("db").execute("delete_issue", keys.map((id) => ({ id }))),
});

// The table is only a copy, so a round may delete any number of rows, as after the deletion of a large repository.
const ROUND = { confirm_deletions: Number.MAX_SAFE_INTEGER };

const startRound = (ctx: Context) => ctx.continueAs("round", ROUND);

export default connector({
  run: startRound, // The schedule calls this.
  flows: {
    import: startRound,
    round: issues.round,
    clear: issues.clear,
    close,
    async connect(ctx) {
      // With the schedule's source key, two rounds never overlap.
      await ctx.start("import", null, { sourceKey: "sync" });
    },
    disconnect: (ctx) => ctx.call("clear"),
  },
});

/** Closes the issues that are open in a repository now, which may not be those in the table. */
async function close(ctx: Context) {
  const { repository } = ctx.event.json<{ repository: string }>();
  const gitea = ctx.destination("gitea");
  let open = await listOpen(ctx, repository);
  const total = open.length;
  let closed = 0;
  while (open.length > 0) {
    const blocked: Issue[] = [];
    for (const issue of open) {
      ctx.progress({ records: closed, total });
      // Gitea answers 404 if the issue has just been deleted, and 412 if an open issue blocks it.
      const path = `/repos/${repository}/issues/${issue.number}`;
      const response = await gitea.patch(path, { json: { state: "closed" }, allow: [404, 412] });
      if (response.status === 412) blocked.push(issue);
      if (response.status >= 400) continue;
      await issues.save(ctx, response.json<Issue>());
      closed += 1;
    }
    // Closing one issue can unblock another, so try again until nothing changes.
    if (blocked.length === open.length) break;
    open = blocked;
  }
  ctx.progress({ records: closed, total });
  // This finds what else has changed.
  await ctx.call("round", ROUND, { sourceKey: "sync" });
  return { repository, closed, left: open.length, blocked: open.slice(0, 20).map(({ number }) => number) };
}

async function listOpen(ctx: Context, repository: string): Promise<Issue[]> {
  // A new issue shifts the pages, so that another is listed twice.
  const open = new Map<number, Issue>();
  for (let page = 1; ; page++) {
    const query = { type: "issues", state: "open", limit: 50, page };
    const response = await ctx.destination("gitea").get(`/repos/${repository}/issues`, { query, allow: [404] });
    const records = response.status === 404 ? [] : response.json<Issue[]>();
    if (records.length === 0) return [...open.values()];
    for (const issue of records) open.set(issue.id, issue);
  }
}
