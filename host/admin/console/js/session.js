// Browser-side state: the token (in session storage), what it permits, and the theme (in local storage).

const TOKEN_KEY = "forebay.token";
const THEME_KEY = "forebay.theme";
const THEMES = ["auto", "light", "dark"];

/** The response of `/api/v1/whoami`, which is set before any view is shown. @type {Schema<"Identity">} */
export let caller;

/** Records who is signed in. */
export function setCaller(value) {
  caller = value;
}

/**
 * Returns true if the token may call the API operation with this ID, in `tenant` if that is given. The host enforces
 * this regardless.
 */
export function can(operation, tenant) {
  if (caller.excluded_tenants?.includes(tenant) && caller.excluded_operations?.includes(operation)) return false;
  // The list also has entries such as `cancel_run.force`, for the restricted options that the token may set.
  return caller.operations.includes(operation);
}

/** Returns true if the token has the role `admin`, which some uses of an operation need in addition. */
export function isAdmin() {
  return caller.roles.includes("admin");
}

/** Returns true if the token may operate all tenants, which includes what a pack offers to no application. */
export function isOperator() {
  return caller.tenant === null && (isAdmin() || caller.roles.includes("operate"));
}

/**
 * Returns a function like `can`, for the operations on one execution or message.
 * @param {Get} get
 * @param {Params<"GET", "/api/v1/whoami">} subject
 * @returns {Promise<(operation: string) => boolean>}
 */
export async function rightsTo(get, subject) {
  const { operations } = await get("/api/v1/whoami", subject);
  return (operation) => operations.includes(operation);
}

/** Returns true if the token may see payloads, and so may search by keys. */
export function canRead() {
  // A journal has the complete requests and responses of a run, so this permission stands for seeing payloads.
  return can("show_execution.journal");
}

/** Returns the tenant that the token is limited to, or null. */
export function ownTenant() {
  return caller.tenant;
}

/** Returns this tab's bearer token, or null if there is none. */
export function token() {
  return sessionStorage.getItem(TOKEN_KEY);
}

/** Stores the token until the tab is closed. */
export function storeToken(value) {
  sessionStorage.setItem(TOKEN_KEY, value);
}

/** Removes the stored token. */
export function clearToken() {
  sessionStorage.removeItem(TOKEN_KEY);
}

/**
 * Stores the token of a link that the host has printed, `#token=TOKEN` with an optional path, and removes it from the
 * URL. Returns true if there was one. API tokens contain dots, so nobody can sign a victim in with a token of their own.
 */
export function acceptSignInLink() {
  const link = /^#token=([\w-]+)(\/.*)?$/.exec(location.hash);
  if (!link) return false;
  storeToken(link[1]);
  history.replaceState(null, "", `#${link[2] ?? "/"}`);
  return true;
}

/** Returns the server's version, which the host has written into the page's HTML. */
export function version() {
  return document.querySelector(`meta[name="forebay-version"]`)?.getAttribute("content") ?? "";
}

/** Returns the selected theme: `auto`, `light` or `dark`. */
export function theme() {
  const stored = localStorage.getItem(THEME_KEY) ?? "";
  return THEMES.includes(stored) ? stored : "auto";
}

/** Cycles to the next theme and returns it. */
export function nextTheme() {
  const next = THEMES[(THEMES.indexOf(theme()) + 1) % THEMES.length];
  localStorage.setItem(THEME_KEY, next);
  applyTheme();
  return next;
}

/** Applies the theme to the page. */
export function applyTheme() {
  document.documentElement.dataset.theme = theme();
}
