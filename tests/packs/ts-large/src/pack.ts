// Parses a large webhook, and sends it on in the way that its `action` says.
import { Failure, connector } from "forebay-sdk";

export default connector({
  async run(ctx) {
    const push = ctx.event.json<{ action: string; path: string }>();
    const copies = [];
    while (push.action === "hoard") copies.push(ctx.event.json());
    if (push.action === "oversize") await ctx.destination("api").post("", { body: new Uint8Array(41 << 20) });
    if (push.action === "message") return void ctx.send("api", { json: push });
    const json = push.action === "base64" ? { content: Buffer.from(ctx.event.body).toString("base64") } : push;
    const response = await ctx.destination("api").post(push.path, { json });
    if (response.text() === "busy") throw Failure.retryRequest("the API is busy", { response, delayMs: 0 });
  },
});
