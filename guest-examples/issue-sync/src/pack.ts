// Keeps the issues in each customer's Gitea repositories in a table of the application's database.
import { type Context, ROUTE_SECRET, connector, sync } from "forebay-sdk";

type Issue = { id: number; title: string; state: string; updated_at: string; pull_request?: object };
type Hook = { id: number; config: { url: string } };
type Connection = { revoked: boolean; routes: { issues: string } };

const issues = sync({
  name: "issue",
  async page(ctx, cursor?: { owner: string; page: number }) {
    const gitea = ctx.destination("gitea");
    const { owner, page } = cursor ?? { owner: (await gitea.get("/user")).json<{ login: string }>().login, page: 1 };
    const query = { owner, type: "issues", state: "all", limit: 50, page };
    const response = await gitea.get("/repos/issues/search", { query });
    const [records, total] = [response.json<Issue[]>(), Number(response.header("x-total-count"))];
    return { records, total, next: (records.length > 0 || page * 50 < total) && { owner, page: page + 1 } };
  },
  key: (issue: Issue) => issue.id,
  version: (issue) => issue.updated_at,
  row: ({ id, title, state, updated_at }) => ({ id, title, state, updated_at }),
  save: (ctx, rows) => ctx.destination("app").execute("save_issue", rows),
  delete: (ctx, keys) => ctx.destination("app").execute("delete_issue", keys.map((id) => ({ id }))),
});

export default connector({
  run(ctx) {
    if (ctx.event.trigger === "schedule") return ctx.continueAs("round");
    const { action, issue } = ctx.event.json<{ action: string; issue?: Issue }>();
    if (!issue || issue.pull_request) return ctx.ignore("not an issue");
    return action === "deleted" ? issues.delete(ctx, issue.id, issue.updated_at) : issues.save(ctx, issue);
  },
  flows: {
    round: issues.round,
    // A disconnected account's issues stay until the application starts this for its connection.
    clear: issues.clear,
    // This also runs when a customer enters another token, so it must be safe to repeat.
    async subscribe(ctx) {
      const earlier = await findHooks(ctx);
      const config = { url: ctx.event.json<Connection>().routes.issues, content_type: "json", secret: ROUTE_SECRET };
      const hook = { type: "gitea", active: true, events: ["issues"], config };
      await ctx.destination("gitea").post("/user/hooks", { json: hook, registers: "issues" });
      await deleteHooks(ctx, earlier);
      // With the schedule's source, the first round cannot overlap a later one.
      await ctx.start("round", {}, { sourceKey: "sync" });
    },
    async unsubscribe(ctx) {
      if (!ctx.event.json<Connection>().revoked) await deleteHooks(ctx, await findHooks(ctx));
    },
  },
});

async function findHooks(ctx: Context): Promise<Hook[]> {
  const hooks = (await ctx.destination("gitea").get("/user/hooks?limit=50")).json<Hook[]>();
  return hooks.filter(({ config }) => config.url === ctx.event.json<Connection>().routes.issues);
}

async function deleteHooks(ctx: Context, hooks: Hook[]): Promise<void> {
  for (const { id } of hooks) await ctx.destination("gitea").delete(`/user/hooks/${id}`, { allow: [404] });
}
