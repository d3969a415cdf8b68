// `npm start`: runs the application with a temporary Forebay and stand-ins for the providers, until Ctrl-C.
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

import { findPorts, stop } from "../../issue-board/local/services.js";
import { adminToken, startApplication, startHost, url } from "./deployment.js";
import { KEYS, startStandIns } from "./stand-ins.js";

for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => stop());
await start().catch(stop);

async function start() {
  const [app, standIns, intake, admin] = await findPorts(4);
  const ports = { app, standIns, intake, admin };
  const providers = await startStandIns(standIns, {
    beforeWord: () => setTimeout(300),
    onPost: ({ channel, text }) => console.log(`Slack ${channel}: ${text}`),
  });
  console.log("Starting Forebay, and building the pack");
  await startHost("forebay", ports, { intake, admin });
  await startApplication(ports, providers.webhookSecret);

  console.log(`
Application:     ${url(app)}
Support mailbox: ${KEYS.support}
Billing mailbox: ${KEYS.billing}
Slack:           ${KEYS.slack}

Console:         ${url(admin)}/console/
Admin token:     ${adminToken}

Each line that you type here is a customer's mail. Those about an invoice go to billing.
Ctrl-C stops everything, and deletes its data.`);
  for await (const text of createInterface(process.stdin)) {
    const [mailbox, subject] = /invoice/i.test(text) ? ["billing", "My invoice"] : ["support", "My order"];
    await providers.receive(`${url(intake)}/in/mail`, { mailbox, thread: "1", subject, text });
  }
}
