// One app for all customers of a CRM: subscribes when a customer connects, and fills in the company of new contacts.
import { connector } from "forebay-sdk";

type CrmEvent = { type: string; contact: number };

export default connector({
  // The host has found the event's tenant, and adds that tenant's token to each request.
  async run(ctx) {
    const { type, contact } = ctx.event.json<CrmEvent>();
    if (type !== "contact.created") return ctx.ignore(`\`${type}\` is not handled`);
    const crm = ctx.destination("crm");
    const { email } = (await crm.get(`/contacts/${contact}`)).json<{ email: string }>();
    await crm.patch(`/contacts/${contact}`, { json: { company: email.split("@")[1] } });
  },
  flows: {
    // This also runs when a customer reconnects, so it must be safe to repeat.
    async subscribe(ctx) {
      await ctx.destination("crm").put("/subscription", { json: { events: ["contact.created"] } });
    },
    async unsubscribe(ctx) {
      // If the customer has withdrawn their consent, the API would refuse the request.
      if (ctx.event.json<{ revoked: boolean }>().revoked) return;
      await ctx.destination("crm").delete("/subscription", { allow: [404] });
    },
  },
});
