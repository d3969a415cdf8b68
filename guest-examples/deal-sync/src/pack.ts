// When a Stripe invoice is paid, marks its HubSpot deals as won and then tells the team in Slack.
import { type Context, Failure, config, connector } from "forebay-sdk";

interface StripeEvent {
  type: string;
  data: { object: { id: string; number: string } };
}

interface Deal {
  id: string;
  properties: { dealname: string };
}

export default connector({
  async run(ctx) {
    const { type, data } = ctx.event.json<StripeEvent>();
    if (type !== "invoice.paid") return ctx.ignore(`\`${type}\` is not handled`);
    const invoice = data.object;

    const hubspot = ctx.destination("hubspot");
    const filter = { propertyName: config.get("invoice_property"), operator: "EQ", value: invoice.id };
    const search = await hubspot.post("/crm/v3/objects/deals/search", {
      json: { filterGroups: [{ filters: [filter] }], properties: ["dealname"], limit: 50 },
    });
    const deals = search.json<{ results: Deal[] }>().results;
    if (deals.length === 0) return announce(ctx, `Invoice ${invoice.number} is paid, but has no deal.`);

    const json = { properties: { dealstage: config.get("paid_stage") } };
    await Promise.all(deals.map((deal) => hubspot.patch(`/crm/v3/objects/deals/${deal.id}`, { json })));
    const names = deals.map((deal) => deal.properties.dealname).join(", ");
    await announce(ctx, `Invoice ${invoice.number} is paid. Won: ${names}`);
  },
});

const TRANSIENT = ["ratelimited", "rate_limited", "service_unavailable"];

/** Posts to Slack, which reports errors with status 200. */
async function announce(ctx: Context, message: string) {
  const text = message.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");
  const json = { channel: config.get("channel"), text };
  const response = await ctx.destination("slack").post("/chat.postMessage", { json });
  const { ok, error } = response.json<{ ok: boolean; error: string }>();
  // Other errors, such as `not_in_channel`, need a person. Retrying slowly posts the message once they have acted.
  const delayMs = TRANSIENT.includes(error) ? 30_000 : 900_000;
  if (!ok) throw Failure.retryRequest(`Slack: ${error}`, { response, delayMs });
}
