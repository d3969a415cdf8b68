import { createOpenAI } from "@ai-sdk/openai";
import { isStepCount, streamText, tool } from "ai";
import { type Context, connector } from "forebay-sdk";
import { z } from "zod";

const TURNS_MAX = 10;

// The host adds the real credential.
const openai = createOpenAI({ apiKey: "placeholder" });
const Order = z.object({ id: z.string().regex(/^\w+$/) });

async function support(ctx: Context) {
  const shop = ctx.destination("shop");
  const { stream } = streamText({
    model: openai.chat("gpt-4.1-mini"),
    instructions: "You answer the customers of a shop. Refund an order only if its parcel is lost.",
    prompt: ctx.event.json<{ question: string }>().question,
    stopWhen: isStepCount(TURNS_MAX),
    tools: {
      findOrder: tool({
        description: "Returns an order and the status of its parcel",
        inputSchema: Order,
        execute: async ({ id }) => (await shop.get(`/orders/${id}`)).json(),
      }),
      refundOrder: tool({
        description: "Refunds an order in full",
        inputSchema: Order,
        execute: async ({ id }) => (await shop.post(`/orders/${id}/refund`)).json(),
      }),
    },
  });

  let answer = "";
  for await (const part of stream) {
    // The stream reports errors instead of throwing them.
    if (part.type === "error") throw part.error;
    if (part.type === "text-delta") answer += part.text;
  }
  return { answer };
}

export default connector({ flows: { support } });
