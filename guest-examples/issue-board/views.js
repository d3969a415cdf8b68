// The pages. `html` escapes every value that is not itself a result of `html`.

class Html extends String {}

function escape(value) {
  if (value instanceof Html) return value;
  if (Array.isArray(value)) return value.map(escape).join("");
  if (value === undefined || value === null || value === false) return "";
  return String(value).replace(/[&<>"']/g, (character) => `&#${character.charCodeAt(0)};`);
}

const html = (strings, ...values) => new Html(String.raw({ raw: strings }, ...values.map(escape)));

/** What users call the flows. */
export const TITLES = { sync: "Syncing issues", close: "Closing issues" };

/** What users read after a failure. The run's `error.message` is written for developers. */
const ADVICE = {
  sync: "We will try again within an hour.",
  close: "Check that the repository and its issues still exist.",
};

const page = (menu, error, content) => String(html`<!doctype html>
  <html lang="en">
  <meta name="viewport" content="width=device-width">
  <title>Issue board</title>
  <link rel="stylesheet" href="/style.css">
  <header><h1>Issue board</h1>${menu}</header>
  ${error && html`<p class="alert" role="alert">${error}</p>`}
  <main>${content}</main>`);

export const welcome = (error) => page(null, error, html`
  <section class="narrow">
    <h2>Your Gitea issues in one place</h2>
    <form method="post" action="/sign-up">
      <label>Email <input name="email" type="email" required></label>
      <label>Password <input name="password" type="password" minlength="8" required></label>
      <button class="primary">Sign up</button>
      <button formaction="/sign-in">Sign in</button>
    </form>
  </section>`);

const menu = (account) => html`
  <span class="muted">${account.email}</span>
  <form method="post" action="/sign-out"><button>Sign out</button></form>
  <button popovertarget="delete">Delete account…</button>
  <section id="delete" popover>
    <p>This deletes your account, your token and our copy of your issues.</p>
    <form method="post" action="/delete"><button class="danger">Delete everything</button></form>
  </section>`;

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
  if (connection?.status === "ready") return html`<p class="ready">Connected as ${connection.account}.</p>`;
  const isRejected = connection?.status === "rejected";
  return html`
    ${isRejected && html`<p class="rejected">Your token no longer works. Your jobs wait for a new one.</p>`}
    <p>Create a token in Gitea under Settings, Applications, with read:user and write:issue.</p>
    <form class="inline" method="post" action="/connect">
      <label>Access token <input name="token" type="password" autocomplete="off" required></label>
      <button class="primary">${isRejected ? "Reconnect" : "Connect"}</button>
    </form>`;
}

function showRun({ flow, status, progress, waiting, result, error, created_at, finished_at }) {
  const { records: done, total } = progress ?? {};
  const isBlocked = ["connection_rejected", "connection_missing"].includes(waiting?.reason);
  return html`
    <span>${TITLES[flow]} ${showTime(created_at)}</span>
    ${!finished_at && html`<span>${isBlocked ? "waiting for you to reconnect" : "in progress"}</span>`}
    ${!finished_at && total > 0 && html`
      <small>${done} of ${total}</small><progress value="${done}" max="${total}"></progress>`}
    ${result && html`<small>${result.closed ?? result.saved} issues</small>`}
    ${finished_at && html`<span class="${status}">${status}</span>`}
    ${error && html`<small class="detail">${ADVICE[flow]}</small>`}`;
}

const showRepository = ({ name, open, total }) => html`
  <span>${name} <small>${open} of ${total} open</small></span>
  <form method="post" action="/close">
    <button name="repository" value="${name}" ${open === 0 && "disabled"}>Close all</button>
  </form>`;

const showIssue = ({ title, repository, number, state }) => html`
  <span>${title} <small>${repository}#${number}</small></span><span class="${state}">${state}</span>`;
