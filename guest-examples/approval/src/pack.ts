// Asks for the approval of an expense in Slack, escalates if nobody decides, and pays it after a delay.
import { type Context, Failure, config, connector, minutes, seconds } from "forebay-sdk";

type Expense = { id: string; employee: string; amount: number; currency: string; purpose: string };
type Decision = { approved: boolean; by: string };
type Click = { user: { id: string }; actions: { action_id: string }[] };

export default connector({
  async run(ctx) {
    const expense = ctx.event.json<Expense>();
    const decision =
      (await ask(ctx, "channel", expense)) ?? (await ctx.call<Decision | undefined>("escalate", expense));
    if (!decision) return { status: "expired" };
    if (!decision.approved) return { status: "rejected", by: decision.by };

    await ctx.sleep(seconds(config.number("payout_delay_seconds", 3_600)));
    const { id, employee, amount, currency } = expense;
    const payout = await ctx.destination("payments").post("/payouts", { json: { id, employee, amount, currency } });
    return { status: "paid", by: decision.by, payout: payout.json<{ id: string }>().id };
  },
  flows: {
    escalate: (ctx) => ask(ctx, "escalation_channel", ctx.event.json<Expense>()),
  },
});

/** Posts the expense to the channel that a setting names, and waits for a click. */
async function ask(ctx: Context, setting: string, expense: Expense): Promise<Decision | undefined> {
  const json = { channel: config.get(setting), text: "An expense needs approval", blocks: card(expense) };
  const response = await ctx.destination("slack").post("/chat.postMessage", { json });
  // Slack reports errors with status 200.
  const { ok, error } = response.json<{ ok: boolean; error: string }>();
  if (!ok) throw Failure.retryRequest(`Slack: ${error}`, { response, delayMs: minutes(1) });

  const timeout = seconds(config.number("decision_seconds", 259_200));
  const signal = await ctx.waitFor("decision", expense.id, { timeout });
  if (!signal) return undefined;
  const { user, actions }: Click = JSON.parse(signal.form<{ payload: string }>().payload);
  return { approved: actions[0].action_id === "approve", by: user.id };
}

function card({ id, employee, amount, currency, purpose }: Expense) {
  const plain = (text: string) => ({ type: "plain_text", text });
  const button = (action_id: string, label: string) => ({ type: "button", action_id, text: plain(label), value: id });
  return [
    { type: "section", text: plain(`${employee} claims ${amount} ${currency} for ${purpose}`) },
    { type: "actions", elements: [button("approve", "Approve"), button("reject", "Reject")] },
  ];
}
