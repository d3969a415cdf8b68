// Summarizes each burst of mail in a thread, posts the summary to Slack once a person approves, and sends a digest.
import { type Context, Failure, connector, days } from "forebay-sdk";
import OpenAI from "openai";

type Thread = { subject: string; messages: string[] };

const CHANNEL = "#support";
const DIGEST_LINES_MAX = 100;

// The host adds the real key, and retries.
const openai = new OpenAI({ apiKey: "placeholder", maxRetries: 0 });

export default connector({
  run: (ctx) => (ctx.event.route === "digest" ? digest(ctx) : summarize(ctx)),
});

async function summarize(ctx: Context) {
  ctx.tag("summary");
  // The run belongs to one mailbox, whose key this request gets. The thread includes the mail of earlier bursts.
  const { mailbox, thread } = ctx.event.json<{ mailbox: string; thread: string }>();
  const response = await ctx.destination("mail").get(`/threads/${encodeURIComponent(thread)}`);
  const { subject, messages } = response.json<Thread>();
  ctx.emit("thread", { mailbox, subject, total: messages.length, new: ctx.events.length });

  const chunks = await openai.chat.completions.create(
    {
      model: "gpt-4.1-mini",
      stream: true,
      max_completion_tokens: 500,
      messages: [
        { role: "developer", content: "Summarize this customer's messages in two sentences." },
        { role: "user", content: messages.join("\n\n") },
      ],
    },
    { fetchOptions: { forebay: { stream: "answer" } } },
  );
  let summary = "";
  for await (const chunk of chunks) summary += chunk.choices[0]?.delta.content ?? "";
  ctx.emit("summary", summary);

  if (!(await ctx.waitFor("approval", thread, { timeout: days(3) }))) return { approved: false };
  // What a person has approved is posted, even if newer mail replaces the run now.
  await ctx.compensate(async () => {
    await post(ctx, `${subject}: ${summary}`);
    await ctx.tenantRecords.put(`digest/${ctx.event.id}`, `${subject} (${mailbox})`);
  });
  return { approved: true };
}

/** Lists the summaries that have been approved since the last digest, from all of the customer's mailboxes. */
async function digest(ctx: Context) {
  for (;;) {
    const { records } = await ctx.tenantRecords.list<string>({ prefix: "digest/", limit: DIGEST_LINES_MAX });
    if (records.length === 0) return;
    await post(ctx, ["Since the last digest:", ...records.map(({ value }) => `• ${value}`)].join("\n"));
    await ctx.tenantRecords.write(records.map(({ key }) => ({ key, delete: true })));
  }
}

async function post(ctx: Context, plain: string) {
  // Slack would take `<!channel>` in a mail for a mention.
  const text = plain.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");
  const response = await ctx.destination("slack").post("/chat.postMessage", { json: { channel: CHANNEL, text } });
  const { ok, error } = response.json<{ ok: boolean; error?: string }>();
  if (!ok) throw Failure.reject(`Slack: ${error}`);
}
