// One server that stands in for a mail provider, Slack and OpenAI.
import { createHmac, randomBytes, randomUUID } from "node:crypto";
import { once } from "node:events";

import express from "express";

/** The keys that a customer would paste, and the operator's key for the model. */
export const KEYS = {
  support: "support-mailbox-key",
  billing: "billing-mailbox-key",
  slack: "xoxb-stand-in",
  openai: "sk-stand-in",
};

/**
 * Starts the server. The model awaits `beforeWord(answer)` before each word, and Slack passes each message to `onPost`.
 *
 * A model never gives the same answer twice, so each of this one's starts with its number.
 */
export async function startStandIns(port, { beforeWord, onPost }) {
  const signingKey = randomBytes(24);
  const threads = { support: new Map(), billing: new Map() };
  const answers = [];
  const app = express().use(express.json());

  const accept = (...names) => (request, response, next) => {
    request.caller = names.find((name) => request.get("authorization") === `Bearer ${KEYS[name]}`);
    return request.caller ? next() : response.sendStatus(401);
  };

  app.use("/mail", accept("support", "billing"));
  app.get("/mail/me", ({ caller }, response) => response.json({ address: `${caller}@acme.example` }));
  app.get("/mail/threads/:id", ({ caller, params }, response) => response.json(threads[caller].get(params.id)));

  app.use("/slack", accept("slack"));
  app.get("/slack/auth.test", (_, response) => response.json({ ok: true, team: "Acme", team_id: "T1" }));
  app.post("/slack/chat.postMessage", ({ body }, response) => {
    onPost(body);
    response.json({ ok: true });
  });

  app.post("/openai/chat/completions", accept("openai"), async ({ body, socket }, response) => {
    const answer = { number: answers.length + 1, port: socket.remotePort, words: 0, isAborted: false };
    answers.push(answer);
    response.on("close", () => (answer.isAborted = !response.writableEnded));
    response.type("text/event-stream");
    const send = (delta, finish_reason = null) => {
      const chunk = { object: "chat.completion.chunk", choices: [{ index: 0, delta, finish_reason }] };
      response.write(`data: ${JSON.stringify(chunk)}\n\n`);
    };
    const mail = body.messages.at(-1).content.replaceAll("\n\n", " ");
    for (const content of `Summary ${answer.number}: the customer writes “${mail}”`.split(/(?= )/)) {
      await beforeWord(answer);
      if (answer.isAborted) return;
      send({ content });
      answer.words += 1;
    }
    send({}, "stop");
    response.end("data: [DONE]\n\n");
  });

  /** Adds a message to a thread, and announces it with a webhook to `url`. */
  async function receive(url, { mailbox, thread, subject, text }) {
    threads[mailbox].getOrInsert(thread, { subject, messages: [] }).messages.push(text);
    const body = JSON.stringify({ type: "message.received", mailbox: `${mailbox}@acme.example`, thread });
    const id = randomUUID();
    const seconds = Math.floor(Date.now() / 1000);
    const signature = createHmac("sha256", signingKey).update(`${id}.${seconds}.${body}`).digest("base64");
    const headers = { "webhook-id": id, "webhook-timestamp": seconds, "webhook-signature": `v1,${signature}` };
    const response = await fetch(url, { method: "POST", headers, body });
    if (!response.ok) throw new Error(`${url}: ${await response.text()}`);
  }

  await once(app.listen(port, "127.0.0.1"), "listening");
  return { answers, receive, webhookSecret: `whsec_${signingKey.toString("base64")}` };
}
