// Keeps the board's parts current. A part that has not changed keeps what the user has typed.
const shown = {};

async function refresh() {
  const response = await fetch("/parts", { signal: AbortSignal.timeout(10_000) });
  // The session has ended.
  if (response.redirected) return location.assign("/");
  if (!response.ok) throw new Error(response.statusText);
  for (const [id, html] of Object.entries(await response.json())) {
    if (shown[id] !== html) document.getElementById(id).innerHTML = shown[id] = html;
  }
}

for (;;) {
  document.getElementById("stale").hidden = await refresh().then(() => true, () => false);
  await new Promise((resolve) => setTimeout(resolve, 2_000));
  // A tab gets no frames while it is hidden.
  await new Promise(requestAnimationFrame);
}
