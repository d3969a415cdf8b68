// Syncs the issues of an API into a table, as the example `issue-sync` does.
import { type SyncPage, connector, sync } from "forebay-sdk";

type Issue = { id: number; title: string; state: string; updated_at: string };

const issues = sync({
  name: "issue",
  async page(ctx, page: number = 0) {
    return (await ctx.destination("api").get("/issues", { query: { page } })).json<SyncPage<Issue, number>>();
  },
  key: (issue: Issue) => issue.id,
  version: (issue) => issue.updated_at,
  row: ({ id, title, state, updated_at }) => ({ id, title, state, updated_at }),
  save: (ctx, rows) => ctx.destination("app").execute("save_issue", rows),
  delete: (ctx, keys) => ctx.destination("app").execute("delete_issue", keys.map((id) => ({ id }))),
});

export default connector({ run: (ctx) => ctx.continueAs("round"), flows: { round: issues.round } });
