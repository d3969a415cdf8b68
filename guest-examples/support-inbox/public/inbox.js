// Shows the newest summary of each thread. Mail and the model's answers are only ever set as text.
import { followRun } from "/forebay.js";

/** No feed announces a new run, so the page asks for the list. A late reader still gets the whole answer. */
const LIST_MS = 2_000;

const $ = (selector, parent = document) => parent.querySelector(selector);

async function ask(path, body) {
  const post = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(path, { ...(body && post), signal: AbortSignal.timeout(30_000) });
  const json = await response.json();
  if (!response.ok) throw new Error(json.error);
  return json;
}

/** Shows the error of something that the user has asked for. */
function report(action) {
  $("#error").textContent = "";
  action.catch((error) => ($("#error").textContent = error.message));
}

async function read(id, card) {
  const getUrl = async () => (await ask(`/summaries/${id}/feed`, {})).url;
  for await (const event of followRun(getUrl)) {
    if (event.type === "response") {
      $(".summary", card).textContent = event.messages.map((chunk) => chunk.choices?.[0]?.delta.content).join("");
    } else if (event.type === "emit" && event.name === "thread") {
      $("h2", card).textContent = event.value.subject;
      $("small", card).textContent = `${event.value.mailbox}, ${event.value.new} new of ${event.value.total}`;
    } else if (event.type === "emit" && event.name === "summary") {
      $(".summary", card).textContent = event.value;
      $("button", card).disabled = false;
      // An approval can take days, and a browser has only six connections to a host.
      return;
    }
  }
}

function addCard(id, thread) {
  const card = $("template").content.firstElementChild.cloneNode(true);
  card.id = id;
  $("button", card).onclick = () => report(ask(`/summaries/${id}/approval`, { thread }).then(list));
  $("#threads").prepend(card);
  read(id, card).catch((error) => {
    console.error(error);
    // The next list adds it again.
    card.remove();
  });
  return card;
}

async function list() {
  const summaries = await ask("/summaries");
  for (const card of document.querySelectorAll("article")) {
    if (!summaries.some(({ id }) => id === card.id)) card.remove();
  }
  for (const { id, thread, state } of summaries.toReversed()) {
    const card = document.getElementById(id) ?? addCard(id, thread);
    $(".status", card).textContent = state;
    $("button", card).hidden = state !== "Waiting for approval";
  }
}

async function showSettings() {
  const { accounts, nextDigest } = await ask("/settings");
  $("#accounts").textContent = accounts.map(({ label, status }) => `${label}: ${status}`).join("\n") || "None yet.";
  const next = nextDigest && new Date(nextDigest).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" });
  $("#digest").textContent = next ? `The next is on ${next}.` : "Connect Slack to get one.";
  if (next) $("[name=time]").value = new Date(nextDigest).toTimeString().slice(0, 5);
}

for (const form of document.forms) {
  form.onsubmit = (event) => {
    event.preventDefault();
    const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
    report(ask(form.action, { ...Object.fromEntries(new FormData(form)), zone }).then(showSettings));
    if (form.key) form.key.value = "";
  };
}

report(showSettings());
for (;;) {
  $("#stale").hidden = await list().then(() => true, () => false);
  await new Promise((resolve) => setTimeout(resolve, LIST_MS));
  // A tab gets no frames while it is hidden.
  await new Promise(requestAnimationFrame);
}
