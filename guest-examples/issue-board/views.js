// The pages. `html` escapes every value that is not itself a result of `html`.

class Html extends String {}

function escape(value) {
  if (value instanceof Html) return value;
  if (Array.isArray(value)) return value.map(escape).join("");
  if (value === undefined || value === null || value === false) return "";
  return String(value).replace(/[&<>"']/g, (character) => `&#${character.charCodeAt(0)};`);
}

const html = (strings, ...values) => new Html(String.raw({ raw: strings }, ...values.map(escape)));

/** What users call the flows that they see. */
export const TITLES = { import: "Importing issues", sync: "Syncing issues", close: "Closing issues" };

/** What users read after a failure. The run's `error.message` is written for developers. */
function advice(flow) {
  const next = flow === "close" ? "Then try again." : "Otherwise, we will try again within an hour.";
  return `Replace your token if it lacks write:issue. ${next}`;
}

const REFUSALS = {
  key_rejected: "Gitea has refused that token. Check that it is complete, and has read:user and write:issue.",
  invalid_field: "That is not a token. Copy it from Gitea again.",
  check_failed: "Gitea is not answering, so we could not check the token. Try again in a few minutes.",
  too_many_attempts: "You have tried too many tokens. Try again in ten minutes.",
  account_taken: "That Gitea account is connected to another board. Disconnect it there first.",
  account_mismatch: "That token belongs to another Gitea account. To change accounts, disconnect first.",
};

/** Says why Forebay has not kept a token, and what to do. */
export const refusal = (reason) => REFUSALS[reason] ?? "We could not store the token. Try again in a minute.";

const page = (menu, error, content) => String(html`<!doctype html>
  <html lang="en">
  <meta name="viewport" content="width=device-width">
  <title>Issue board</title>
  <link rel="stylesheet" href="/style.css">
  <header><h1>Issue board</h1>${menu}</header>
  ${error && html`<p class="alert" role="alert">${error}</p>`}
  <main>${content}</main>`);

export const failure = () => page(null, "Something has gone wrong on our side. Try again in a minute.", html`
  <a href="/">Back to the board</a>`);

// Enter presses a form's first button.
export const welcome = (error) => page(null, error, html`
  <section class="narrow">
    <h2>Your Gitea issues in one place</h2>
    <form method="post" action="/sign-in">
      <label>Email <input name="email" type="email" autocomplete="username" required></label>
      <label>Password <input name="password" type="password" minlength="8" required></label>
      <button class="primary">Sign in</button>
      <button formaction="/sign-up">Sign up</button>
    </form>
  </section>`);

const menu = (account) => html`
  <span class="muted">${account.email}</span>
  <form method="post" action="/sign-out"><button>Sign out</button></form>
  <form action="/delete"><button>Delete account…</button></form>`;

// Because of the checkbox, a double tap cannot confirm, wherever the button is.
const confirmation = (action, title, text) => (account) => page(menu(account), null, html`
  <section class="narrow">
    <h2>${title}</h2>
    <p>${text} Your issues in Gitea stay as they are.</p>
    <form method="post" action="${action}">
      <label class="check"><input name="sure" type="checkbox" required> I am sure</label>
      <button class="danger">${title}</button> <a href="/">Cancel</a>
    </form>
  </section>`);

export const confirmDelete = confirmation("/delete", "Delete everything",
  "This deletes your account, your token and our copy of your issues.");
export const confirmDisconnect = confirmation("/disconnect", "Disconnect Gitea",
  "This stops your jobs, and deletes your token and our copy of your issues.");

export const board = (account, error) => page(menu(account), error, html`
  <div>
    <section><h2>Gitea</h2><div id="connection">Loading…</div></section>
    <section><h2>Activity</h2><div id="runs"></div></section>
    <section><h2>Inbox</h2><div id="notices" aria-live="polite"></div></section>
  </div>
  <div>
    <section><h2>Repositories</h2><div id="repositories"></div></section>
    <section><h2>Latest issues</h2><div id="issues"></div></section>
  </div>
  <p id="stale" class="alert" role="status" hidden>This page is out of date. We keep trying to update it.</p>
  <script type="module" src="/live.js"></script>`);

/** Returns the contents of the board's elements, by their IDs. */
export const parts = ({ connection, runs, notices, repositories, issues }) => ({
  connection: showConnection(connection),
  runs: list(runs, showRun),
  notices: list(notices, ({ text, created_at }) => html`<span>${text}</span>${showTime(created_at)}`),
  repositories: list(repositories, showRepository),
  issues: list(issues, showIssue),
});

function list(items, show) {
  if (items.length === 0) return html`<p class="muted">Nothing yet.</p>`;
  return html`<ul>${items.map((item) => html`<li>${show(item)}</li>`)}</ul>`;
}

const showTime = (time) => html`<small>${new Date(time).toISOString().slice(11, 16)} UTC</small>`;

function showConnection(connection) {
  const status = connection?.status;
  if (status === "connecting") return html`<p aria-busy="true">Connecting…</p>`;
  if (status === "disconnecting") return html`<p aria-busy="true">Disconnecting…</p>`;
  return html`
    ${status === "ready" && html`<p class="ready">Connected as ${connection.label}.</p>`}
    ${status === "rejected" && html`<p class="rejected">Your token no longer works. Your jobs wait for a new one.</p>`}
    <p>Create a token in Gitea under Settings, Applications, with read:user and write:issue.</p>
    <form class="inline" method="post" action="/connect">
      <label>Access token <input name="token" type="password" autocomplete="off" required></label>
      <button class="${status !== "ready" && "primary"}">${connection ? "Replace" : "Connect"}</button>
    </form>
    ${connection && html`<form class="inline" action="/disconnect"><button>Disconnect…</button></form>`}`;
}

function showRun({ flow, status, progress, waiting, result, created_at, finished_at }) {
  const { records: done, total } = progress ?? {};
  const needsToken = waiting?.reason === "connection_rejected";
  const outcome = result?.left > 0 || result?.complete === false ? "incomplete" : status;
  return html`
    <span>${TITLES[flow]} ${showTime(created_at)}</span>
    ${!finished_at && html`<span>${needsToken ? "waiting for a new token" : "in progress"}</span>`}
    ${!finished_at && total > 0 && html`
      <small>${done} of ${total}</small><progress value="${done}" max="${total}"></progress>`}
    ${finished_at && html`<span class="${outcome}">${outcome}</span>`}
    ${result && html`<small class="detail">${flow === "close" ? showClosed(result) : showSynced(result)}</small>`}
    ${status === "failed" && html`<small class="detail">${advice(flow)}</small>`}`;
}

const showSynced = ({ saved }) => `${saved} synced.`;

const showClosed = ({ repository, closed, left, blocked }) => html`
  ${closed} closed in ${repository}.
  ${left > 0 && `${left} blocked and still open: #${blocked.join(", #")}${left > blocked.length ? " and more" : ""}.`}`;

const showRepository = ({ repository, open, total }) => html`
  <span>${repository} <small>${open} of ${total} open</small></span>
  <form method="post" action="/close">
    <button name="repository" value="${repository}" ${open === 0 && "disabled"}>Close all</button>
  </form>`;

const showIssue = ({ title, repository, number, state }) => html`
  <span>${title} <small>${repository}#${number}</small></span><span class="${state}">${state}</span>`;
