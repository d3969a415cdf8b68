// Accounts, passwords and sessions. Only `tenantOf` has anything to do with Forebay.
import { createHash, randomBytes, scrypt, timingSafeEqual } from "node:crypto";
import { promisify } from "node:util";

import pg from "pg";

export const db = new pg.Pool({ connectionString: process.env.DATABASE_URL, connectionTimeoutMillis: 5_000 });
db.on("error", console.error);

const SESSION_DAYS = 7;

const sha256 = (text) => createHash("sha256").update(text).digest("hex");
const hashPassword = (password, salt) => promisify(scrypt)(password, salt, 32);
const normalize = (email) => email.trim().toLowerCase();

// A tenant's name has no capitals, and `org_2NNE` and `org_2nne` must not share one.
const tenantOf = (id) => `t-${sha256(id).slice(0, 32)}`;

/** Returns the new account, or nothing if the address is taken. */
export async function createAccount(email, password) {
  const id = `org_${randomBytes(15).toString("base64url")}`;
  const salt = randomBytes(16);
  const { rows } = await db.query(
    "INSERT INTO account VALUES ($1, $2, $3, $4, $5) ON CONFLICT (email) DO NOTHING RETURNING *",
    [id, tenantOf(id), normalize(email), salt, await hashPassword(password, salt)],
  );
  return rows[0];
}

/** Returns the account that has this address and password, if there is one. */
export async function authenticate(email, password) {
  const [account] = (await db.query("SELECT * FROM account WHERE email = $1", [normalize(email)])).rows;
  if (!account) return undefined;
  const hash = await hashPassword(password, account.password_salt);
  return timingSafeEqual(hash, account.password_hash) ? account : undefined;
}

export async function findByTenant(tenant) {
  return (await db.query("SELECT * FROM account WHERE tenant = $1", [tenant])).rows[0];
}

export async function findBySession(request) {
  const sql = `SELECT account.* FROM account JOIN session ON account_id = id
    WHERE token_hash = $1 AND expires_at > now()`;
  return (await db.query(sql, [sessionHash(request)])).rows[0];
}

export async function beginSession(response, account) {
  const token = randomBytes(32).toString("hex");
  const expires = new Date(Date.now() + SESSION_DAYS * 86_400_000);
  await db.query("DELETE FROM session WHERE account_id = $1 AND expires_at < now()", [account.id]);
  await db.query("INSERT INTO session VALUES ($1, $2, $3)", [sha256(token), account.id, expires]);
  const secure = process.env.ORIGIN.startsWith("https:");
  response.cookie("session", token, { httpOnly: true, sameSite: "lax", secure, expires });
}

export async function endSession(request) {
  await db.query("DELETE FROM session WHERE token_hash = $1", [sessionHash(request)]);
}

const sessionHash = (request) => sha256(request.headers.cookie?.match(/(?:^|; )session=(\w+)/)?.[1] ?? "");
