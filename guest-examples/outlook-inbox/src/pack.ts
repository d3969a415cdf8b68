// Tells a helpdesk about new mail in an Outlook inbox, and keeps the Microsoft Graph subscription for it alive.
import { type Context, config, connector, days } from "forebay-sdk";

type Subscriptions = { value: { id: string; notificationUrl: string }[] };
type Notification = { clientState?: string; resourceData: { id: string } };

export default connector({
  run: (ctx) => (ctx.event.route === "renew" ? renew(ctx) : notify(ctx)),
});

async function renew(ctx: Context) {
  const graph = ctx.destination("graph");
  const notificationUrl = config.get("notification_url");
  const { value } = (await graph.get("/subscriptions")).json<Subscriptions>();
  const current = value.find((each) => each.notificationUrl === notificationUrl);

  const expirationDateTime = new Date(Date.now() + days(3));
  if (current) {
    const json = { expirationDateTime };
    const { status } = await graph.patch(`/subscriptions/${current.id}`, { json, allow: [404] });
    if (status !== 404) return "renewed";
  }
  await graph.post("/subscriptions", {
    json: {
      resource: "/me/mailFolders('inbox')/messages",
      changeType: "created",
      notificationUrl,
      expirationDateTime,
      clientState: await ensureSecret(ctx),
    },
  });
  return "created";
}

/** Stores the secret before Graph learns it, so that it is kept even if the response is lost and the run fails. */
async function ensureSecret(ctx: Context): Promise<string> {
  const known = await ctx.records.get<string>("secret");
  if (known) return known.value;
  const secret = crypto.randomUUID();
  await ctx.records.put("secret", secret);
  return secret;
}

async function notify(ctx: Context) {
  const { clientState, resourceData } = ctx.event.json<Notification>();
  const secret = await ctx.records.get<string>("secret");
  if (!secret || clientState !== secret.value) return ctx.ignore("`clientState` is wrong");
  ctx.send("helpdesk", { json: { mail: resourceData.id } });
}
