// Keeps the issues in each customer's Gitea repositories in a table of the application's database.
import { type Context, ROUTE_SECRET, connector } from "forebay-sdk";

type Issue = { id: number; title: string; state: string; updated_at: string };
type Hook = { id: number; config: { url: string } };
type Connection = { revoked: boolean; routes: { issues: string } };
/** Where a round goes on. `seen` counts the issues of the earlier pages, and `total` is what the first has announced. */
type Page = { owner: string; round: number; page: number; seen: number; total?: number };

const PREFIX = "issue/";

export default connector({
  async run(ctx) {
    if (ctx.event.trigger === "schedule") return syncPage(ctx, await firstPage(ctx));
    const { action, issue } = ctx.event.json<{ action: string; issue?: Issue & { pull_request?: object } }>();
    if (!issue || issue.pull_request) return ctx.ignore("not an issue");
    if (action !== "deleted") return save(ctx, [issue]);
    await deleteRows(ctx, [PREFIX + issue.id]);
    await ctx.records.delete(PREFIX + issue.id);
  },
  flows: {
    // This also runs when a customer enters another token, so it must be safe to repeat.
    async subscribe(ctx) {
      const earlier = await findHooks(ctx);
      const config = { url: ctx.event.json<Connection>().routes.issues, content_type: "json", secret: ROUTE_SECRET };
      const hook = { type: "gitea", active: true, events: ["issues"], config };
      await ctx.destination("gitea").post("/user/hooks", { json: hook, registers: "issues" });
      await deleteHooks(ctx, earlier);
      // With the schedule's source, the first round cannot overlap a later one.
      await ctx.start("page", await firstPage(ctx), { sourceKey: "sync" });
    },
    async unsubscribe(ctx) {
      if (!ctx.event.json<Connection>().revoked) await deleteHooks(ctx, await findHooks(ctx));
    },
    page: (ctx) => syncPage(ctx, ctx.event.json<Page>()),
  },
});

async function findHooks(ctx: Context): Promise<Hook[]> {
  const hooks = (await ctx.destination("gitea").get("/user/hooks?limit=50")).json<Hook[]>();
  return hooks.filter(({ config }) => config.url === ctx.event.json<Connection>().routes.issues);
}

async function deleteHooks(ctx: Context, hooks: Hook[]): Promise<void> {
  for (const { id } of hooks) await ctx.destination("gitea").delete(`/user/hooks/${id}`, { allow: [404] });
}

async function firstPage(ctx: Context): Promise<Page> {
  const { login } = (await ctx.destination("gitea").get("/user")).json<{ login: string }>();
  return { owner: login, round: await ctx.records.beginRound(), page: 1, seen: 0 };
}

async function syncPage(ctx: Context, { owner, round, page, seen, total }: Page): Promise<void> {
  const query = { owner, type: "issues", state: "all", limit: 50, page };
  const response = await ctx.destination("gitea").get("/repos/issues/search", { query });
  const issues = response.json<Issue[]>();
  total ??= Number(response.header("x-total-count"));
  if (issues.length > 0) {
    await save(ctx, issues);
    return ctx.continueAs("page", { owner, round, page: page + 1, seen: seen + issues.length, total });
  }
  // A deletion during the round shifts the pages, so that an issue is missed. The next round sweeps instead.
  if (seen !== total) return;
  await ctx.records.sweep(PREFIX, round, (keys) => deleteRows(ctx, keys));
}

/** The record comes first, so that a sweep knows every row. */
async function save(ctx: Context, issues: Issue[]): Promise<void> {
  const rows = issues.map(({ id, title, state, updated_at }) => ({ id, title, state, updated_at }));
  await ctx.records.write(rows.map((value) => ({ key: PREFIX + value.id, value })));
  await ctx.destination("app").execute("save_issue", rows);
}

/** No later sweep would name these keys again, so this goes on even if the run is cancelled. */
async function deleteRows(ctx: Context, keys: string[]): Promise<void> {
  const rows = keys.map((key) => ({ id: key.slice(PREFIX.length) }));
  await ctx.compensate(() => ctx.destination("app").execute("delete_issue", rows));
}
