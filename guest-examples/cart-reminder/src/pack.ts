// Sends one reminder when a Shopify checkout has been idle for a day, unless it becomes an order first.
import { config, connector, hours } from "forebay-sdk";

interface Checkout {
  email: string | null;
  buyer_accepts_marketing: boolean;
  updated_at: string;
  completed_at: string | null;
  abandoned_checkout_url: string;
  line_items: { title: string }[];
}

/** Shopify does not order webhooks, so an update can arrive after a newer one, or after the order. */
type Cart = { phase: "open"; updatedAt: number } | { phase: "ordered" | "reminded" };

export default connector<Cart>({
  run(ctx) {
    if (ctx.timer === "remind") {
      ctx.send("mail", { json: ctx.event.json(), idempotencyKey: `cart:${ctx.event.sourceKey}` });
      return ctx.setState({ phase: "reminded" });
    }
    const topic = ctx.event.header("x-shopify-topic");
    if (topic === "orders/create") {
      ctx.cancelTimer("remind");
      return ctx.setState({ phase: "ordered" });
    }
    if (topic !== "checkouts/create" && topic !== "checkouts/update") return ctx.ignore(`\`${topic}\` is not handled`);

    const checkout = ctx.event.json<Checkout>();
    const updatedAt = Date.parse(checkout.updated_at);
    const cart = ctx.state() ?? { phase: "open", updatedAt };
    if (cart.phase !== "open") return ctx.ignore(`already ${cart.phase}`);
    if (updatedAt < cart.updatedAt) return ctx.ignore("a newer update has arrived");
    ctx.setState({ phase: "open", updatedAt });

    if (checkout.completed_at || !checkout.email || !checkout.buyer_accepts_marketing) return ctx.cancelTimer("remind");
    // Every update replaces the timer, which restarts the wait.
    ctx.setTimer("remind", hours(config.number("idle_hours", 24)), {
      to: checkout.email,
      template: "cart-reminder",
      items: checkout.line_items.map((item) => item.title),
      link: checkout.abandoned_checkout_url,
    });
  },
});
