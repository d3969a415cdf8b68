// Connects an incoming Twilio call to the caller's account manager, and then logs it in the CRM.
import { connector, hours } from "forebay-sdk";

interface Contact {
  id: string;
  name: string;
  manager_phone: string;
}

export default connector({
  async run(ctx) {
    const call = ctx.event.form<{ CallSid: string; From: string }>();
    const crm = ctx.destination("crm");
    const [lookup, callback] = await Promise.all([
      crm.get("/contacts", { query: { phone: call.From }, allow: [404] }),
      ctx.callback(),
    ]);
    // If a run ends without a response, the route sends its fallback.
    if (lookup.status === 404) return { status: "unknown-caller" };
    const contact = lookup.json<Contact>();

    // By default, Twilio requests `statusCallback` once, when the dialed call has ended.
    const body = xml`<Response>
  <Say>Hello ${contact.name}. Connecting you to your account manager.</Say>
  <Dial><Number statusCallback="${callback.url}">${contact.manager_phone}</Number></Dial>
</Response>`;
    await ctx.respond({ headers: { "content-type": "text/xml" }, body });

    // Twilio ends a call after four hours. There is no report if the route has sent its fallback instead.
    const report = await callback.wait({ timeout: hours(5) });
    const { CallStatus: status = "unreported", CallDuration = "0" } = report?.form() ?? {};
    const json = { call: call.CallSid, status, seconds: Number(CallDuration) };
    await crm.post(`/contacts/${encodeURIComponent(contact.id)}/calls`, { json });
    return { status };
  },
});

/** Escapes the values in a template. */
function xml(parts: TemplateStringsArray, ...values: string[]): string {
  const escape = (value: string) => value.replace(/[<>&"']/g, (character) => `&#${character.charCodeAt(0)};`);
  return String.raw({ raw: parts }, ...values.map(escape));
}
