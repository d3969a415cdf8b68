// Runs in a page of the console, after axe-core. It checks the page and each dialog that the page can open.

/** Returns what axe-core finds serious or critical in `element`, in both colour schemes. */
async function findViolations(name, element) {
  const root = document.documentElement;
  const theme = root.dataset.theme;
  const findings = [];
  for (const scheme of ["light", "dark"]) {
    root.dataset.theme = scheme;
    for (const animation of document.getAnimations()) animation.finish();
    // Only the colours differ between the schemes. Preloading would fetch the style sheets again.
    const rules = scheme === "dark" ? { runOnly: ["color-contrast", "link-in-text-block"] } : {};
    const { violations } = await axe.run(element, { ...rules, preload: false, resultTypes: ["violations"] });
    for (const { id, impact, nodes } of violations) {
      if (impact === "serious" || impact === "critical") findings.push(`${name}, ${scheme}: ${id}: ${nodes[0].html}`);
    }
  }
  root.dataset.theme = theme;
  return findings;
}

/** Returns the buttons that are outside the window, and the tables that have to be scrolled. */
function findHidden(name, element) {
  const isOutside = (button) => {
    const { left, right } = button.getBoundingClientRect();
    return button.checkVisibility() && (left < 0 || right > document.documentElement.clientWidth);
  };
  const buttons = [...element.querySelectorAll("button")].filter(isOutside);
  const tables = [...element.querySelectorAll(".table-container")].filter((box) => box.scrollWidth > box.clientWidth);
  return [
    ...buttons.map((button) => `${name}: the button “${button.textContent}” is outside the window`),
    ...tables.map((box) => `${name}: the table “${box.firstChild.ariaLabel}” is too wide`),
  ];
}

/** Resolves once `find` returns something. A dialog may first have to fetch its fields. */
function appearance(find) {
  return new Promise(function poll(resolve) {
    if (find()) resolve(find());
    else requestAnimationFrame(() => poll(resolve));
  });
}

/** The labels of the buttons whose dialogs have been checked, each with the page that it is on. */
const checkedDialogs = new Set();

window.checkConsole = async () => {
  const findings = [...findHidden("page", document), ...(await findViolations("page", document))];
  const opensDialog = ({ textContent: label }) => /…$|^(Details|Inspect|Parameters and result)$/.test(label);
  for (const button of [...document.querySelectorAll("main button")].filter(opensDialog)) {
    const label = button.textContent;
    const key = [innerWidth, location.hash.split(/[/?]/)[1], button.closest("table")?.ariaLabel, label].join(" ");
    if (checkedDialogs.has(key) || !button.isConnected) continue;
    checkedDialogs.add(key);
    button.click();
    const dialog = await appearance(() => document.querySelector("dialog[open]"));
    await appearance(() => !dialog.textContent.includes("Loading…"));
    for (const details of dialog.querySelectorAll("details")) details.open = true;
    findings.push(...findHidden(label, dialog), ...(await findViolations(label, dialog)));
    dialog.close();
  }
  return findings;
};
