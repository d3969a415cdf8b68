// The client with which an application calls a Forebay host. It needs only `fetch` and Web Crypto.
//
// It is not part of any pack, and shares no code with the SDK for connectors in `../src`. A *pack* is a connector that
// runs in the host, a *flow* is one of its functions, and a *run* is one job that executes a flow.

import type { components, operations } from "./api.js";
import { DirectCaller, type DirectOptions, type DirectRequest } from "./direct.js";
import { ApiError } from "./errors.js";
import { type FeedEvent, type FeedOptions, follow, hasEnded, runsOf } from "./feed.js";
import { stringifyJson } from "./json.js";
import { Notifications } from "./notifications.js";
import { type CallOptions, Transport, type TransportOptions, checkName, sleep } from "./transport.js";

export type { ErrorCode } from "./api.js";
export type { DirectOptions, DirectRequest } from "./direct.js";
export { ApiError, ForebayError, UnreachableError, VerificationError } from "./errors.js";
export { followRun, hasEnded } from "./feed.js";
export type { FeedEvent, FeedOptions, FollowRunOptions, StreamedResponse } from "./feed.js";
export type { Notification, Notifications, RequestHeaders } from "./notifications.js";
export type { CallOptions, RequestOptions } from "./transport.js";
export type { Connections, Messages, Runs, Schedules, Tenants };

type Schemas = components["schemas"];
export type Connection = Schemas["Connection"];
export type HeldStep = Schemas["HeldStep"];
export type Link = Schemas["Link"];
export type LinkRequest = Schemas["LinkRequest"];
export type ListedRun = Schemas["ListedRun"];
export type Resolution = Schemas["Resolution"];
export type Run = Schemas["Run"];
export type RunStatus = Schemas["RunStatus"];
export type RunToken = Schemas["RunToken"];
export type ScheduleUpdate = Schemas["ScheduleUpdate"];
export type SendMessage = Schemas["SendMessage"];
export type SendResult = Schemas["SendResult"];
export type SendSignal = Schemas["SendSignal"];
export type SentSignal = Schemas["SentSignal"];
export type StartRun = Schemas["StartRun"];
export type StartedRun = Schemas["StartedRun"];
export type TenantSchedule = Schemas["TenantSchedule"];

type RunQuery = NonNullable<operations["list_runs"]["parameters"]["query"]>;

/** The filters of a list of runs. */
export type RunFilter = Omit<RunQuery, "tenant" | "after" | "limit"> & {
  /** The number of runs after which the list ends. By default, it has all of them. */
  limit?: number;
};

/** What has become of a held step, and its response if it was carried out. */
export type Decision = Pick<Schemas["ResolveRun"], "as" | "response">;

/** The options of {@link Forebay}. */
export interface ForebayOptions extends TransportOptions {
  /** The secret of the destination that notifications go to. During a rotation, pass both. */
  notificationSecret?: string | string[];
}

/** The options of the calls about one connection. */
export interface ConnectionOptions extends CallOptions {
  /** Its name or ID. Defaults to `default`. */
  connection?: string;
}

/** The options of the calls that take a run's ID. */
export interface RunOptions extends CallOptions {
  /** Treats a run of any other tenant as `not_found`. Pass this whenever the ID comes from a customer. */
  tenant?: string;
}

const PAGE_ITEMS = 100;
/** The least time between two requests that wait for a run. */
const WAIT_INTERVAL_MS = 1_000;
/** The longest wait of one request. Proxies commonly give up after a minute. */
const WAIT_MS_MAX = 30_000;
/** A listed step is no longer held, or the token may see its run without being allowed to resolve it. */
const SKIPPED_CODES = ["not_uncertain", "already_ended", "not_found", "forbidden"];

/** A client of one Forebay deployment. Every call but a direct one is retried while the host is unreachable or busy. */
export class Forebay {
  readonly tenants: Tenants;
  readonly connections: Connections;
  readonly runs: Runs;
  readonly schedules: Schedules;
  readonly messages: Messages;
  readonly notifications: Notifications;
  readonly #transport: Transport;

  constructor(options: ForebayOptions) {
    const transport = new Transport(options);
    this.tenants = new Tenants(transport);
    this.connections = new Connections(transport);
    this.runs = new Runs(transport);
    this.schedules = new Schedules(transport);
    this.messages = new Messages(transport);
    this.notifications = new Notifications(options.notificationSecret);
    this.#transport = transport;
  }

  /**
   * Calls a tenant's API once, with the tenant's credential, and returns the provider's response whatever its status.
   *
   * `path` is appended to the destination's base URL. If the host refuses or fails the call, this throws an `ApiError`
   * with a code such as `connection_missing`, `connection_rejected` or `rate_limited`.
   */
  async request(tenant: string, destination: string, path: string | URL, init: DirectRequest = {}): Promise<Response> {
    return new DirectCaller(this.#transport, tenant, destination, init.connection).request(path, init);
  }

  /** Returns a `fetch` that makes each request of a vendor's client a direct call. That client needs no key. */
  fetchFor(tenant: string, destination: string, { connection }: DirectOptions = {}): typeof fetch {
    const caller = new DirectCaller(this.#transport, tenant, destination, connection);
    return (input, init) => caller.fetch(input, init);
  }
}

/** The application's customers. */
class Tenants {
  readonly #transport: Transport;

  /** @internal */
  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Creates a tenant, unless it exists. */
  async create(tenant: string, { signal }: CallOptions = {}): Promise<void> {
    await this.#transport.call("set_tenant", { path: { tenant }, body: {}, signal });
  }

  /** Irrevocably deletes a tenant, unless it is gone. Its data is erased in the background. */
  async delete(tenant: string, { signal }: CallOptions = {}): Promise<void> {
    await unlessMissing(this.#transport.call("delete_tenant", { path: { tenant }, signal }));
  }
}

/**
 * The connections of tenants to apps. An *app* defines how customers connect to one provider, by OAuth2 or with a key,
 * and a *connection* is one account there. A tenant can have several to one app, each with a name.
 */
class Connections {
  readonly #transport: Transport;

  /** @internal */
  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Yields the connections of a tenant. Only the status `removed` yields the disconnected and replaced ones. */
  list(
    tenant: string,
    { app, status, signal }: CallOptions & { app?: string; status?: Connection["status"] } = {},
  ): AsyncGenerator<Connection, void> {
    const query = { ...inTenant(tenant), app, status };
    return items((page) => this.#transport.call("list_connections", { query: { ...query, ...page }, signal }));
  }

  /** Returns a connection, or `null` if the tenant has no such one. Only its ID finds one that has been removed. */
  async get(tenant: string, app: string, { connection, signal }: ConnectionOptions = {}): Promise<Connection | null> {
    const query = { ...inTenant(tenant), connection };
    return unlessMissing(this.#transport.call("show_connection", { path: { app }, query, signal }));
  }

  /** Returns a single-use link at which the customer connects to an app. It needs a `return_url` or an `origin`. */
  async link(
    tenant: string,
    app: string,
    body: LinkRequest,
    { connection, signal }: ConnectionOptions = {},
  ): Promise<Link> {
    const query = { ...inTenant(tenant), connection };
    return this.#transport.call("create_connection_link", { path: { app }, query, body, signal });
  }

  /**
   * Connects a tenant with what the customer has entered for the fields of the app's form, such as an API key. If
   * the app cannot name accounts, `sameAccount` says whether that renews the connection.
   *
   * @throws {ApiError} With a `reason` if the key is not kept. That is `key_rejected` or `invalid_field` with the code
   * `unprocessable`, or else another error code of a link, such as `check_failed`, `too_many_attempts`, `account_taken`
   * or `account_mismatch`.
   */
  async submit(
    tenant: string,
    app: string,
    fields: Record<string, string>,
    { connection, sameAccount, signal }: ConnectionOptions & { sameAccount?: boolean } = {},
  ): Promise<Connection> {
    const query = { ...inTenant(tenant), connection };
    const body = { fields, same_account: sameAccount };
    return this.#transport.call("set_connection", { path: { app }, query, body, signal });
  }

  /**
   * Disconnects a tenant from an app, unless it is not connected. With `erase`, which needs the role `operate` too, the
   * connection's records and state are erased, and its waiting work ends.
   */
  async delete(
    tenant: string,
    app: string,
    { connection, erase, signal }: ConnectionOptions & { erase?: boolean } = {},
  ): Promise<void> {
    const query = { ...inTenant(tenant), connection, erase };
    await unlessMissing(this.#transport.call("remove_connection", { path: { app }, query, signal }));
  }
}

/** Runs of flows. */
class Runs {
  readonly #transport: Transport;

  /** @internal */
  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Starts one run, however often the request is retried, and returns without waiting for it. */
  async start(tenant: string, run: StartRun, { signal }: CallOptions = {}): Promise<StartedRun> {
    return this.#transport.call("start_run", { query: inTenant(tenant), body: withKey(run), signal });
  }

  /** Returns a run. */
  async get(id: string, options: RunOptions = {}): Promise<Run> {
    const request = { path: { id }, signal: options.signal };
    if (!("tenant" in options)) return this.#transport.call("show_run", request);
    // A tenant that is `undefined`, as from a missing session, must not lift the limit.
    const tenant = checkName("tenant", options.tenant);
    let run: Run | null = null;
    try {
      run = await this.#transport.call("show_run", request);
    } catch (error) {
      // Neither the code nor the message may tell a customer that the run exists.
      if (!(error instanceof ApiError && ["not_found", "forbidden"].includes(error.code))) throw error;
    }
    if (run?.tenant === tenant) return run;
    throw new ApiError(404, "not_found", `tenant \`${tenant}\` has no such run that this token may read`);
  }

  /** Yields a tenant's runs, newest first. */
  list(tenant: string, filter: RunFilter = {}, { signal }: CallOptions = {}): AsyncGenerator<ListedRun, void> {
    const query = { ...filter, ...inTenant(tenant) };
    return items((page) => this.#transport.call("list_runs", { query: { ...query, ...page }, signal }), filter.limit);
  }

  /** Returns a run once it has ended. That includes a failure, so check its `status`. */
  async wait(id: string, options: RunOptions = {}): Promise<Run> {
    await this.#checkTenant(id, options);
    const { signal } = options;
    for (;;) {
      const earliest = performance.now() + WAIT_INTERVAL_MS;
      // With `wait_ms`, the host confirms that the commit which ended the run cannot be lost any more.
      const run = await this.#transport.call("show_run", { path: { id }, query: { wait_ms: WAIT_MS_MAX }, signal });
      if (hasEnded(run)) return run;
      // A host that is stopping answers at once, which must not cause a busy loop.
      await sleep(Math.max(earliest - performance.now(), 0), signal);
    }
  }

  /**
   * Yields a run as it is now, and again when its status, error, reason for waiting or progress has changed. The last
   * value is that of the ended run. A short state may be missed.
   */
  async *watch(id: string, options: RunOptions = {}): AsyncGenerator<Run, void> {
    await this.#checkTenant(id, options);
    const url = this.#transport.url("follow_run", { path: { id } });
    let previous: string | undefined;
    for await (const run of runsOf({ transport: this.#transport, url }, options.signal)) {
      const current = stringifyJson([run.status, run.error, run.waiting, run.progress]);
      if (current !== previous) yield run;
      previous = current;
    }
  }

  /** Yields a run's feed from its start: its changes, emitted values and streamed responses. It ends with the run. */
  async *follow(id: string, options: RunOptions & FeedOptions = {}): AsyncGenerator<FeedEvent, void> {
    await this.#checkTenant(id, options);
    const url = this.#transport.url("follow_run", { path: { id } });
    yield* follow({ transport: this.#transport, url }, options);
  }

  /**
   * Returns a short-lived token that can only read the feed of this run, and those of its descendants if this client
   * may. Give its `url` to a browser, for {@link followRun}. It expires after 15 minutes by default.
   */
  async createToken(id: string, options: RunOptions & { expiresInSecs?: number } = {}): Promise<RunToken> {
    await this.#checkTenant(id, options);
    const body = { expires_in_secs: options.expiresInSecs };
    return this.#transport.call("create_run_token", { path: { id }, body, signal: options.signal });
  }

  /**
   * Cancels a run. It is `cancelling` until its flow has compensated, that is, has finished its clean-up.
   *
   * @throws {ApiError} With the code `already_ended` if it is too late.
   */
  async cancel(id: string, options: RunOptions = {}): Promise<Run> {
    await this.#checkTenant(id, options);
    return this.#transport.call("cancel_run", { path: { id }, signal: options.signal });
  }

  /**
   * Says what has become of a step in the run's `waiting.held`, whose request may have been carried out. The decision
   * applies only to the attempt that `held` describes, however often the request is retried.
   *
   * @throws {ApiError} With the code `not_uncertain` if that attempt has been resolved already.
   */
  async resolve(
    id: string,
    { step, attempt }: Pick<HeldStep, "step" | "attempt">,
    decision: Decision,
    options: RunOptions = {},
  ): Promise<Run> {
    if (!Number.isInteger(step) || !Number.isInteger(attempt)) {
      throw new TypeError("pass an element of the run's `waiting.held`");
    }
    await this.#checkTenant(id, options);
    const body = { ...decision, step, attempt };
    return this.#transport.call("resolve_run", { path: { id }, body, signal: options.signal });
  }

  /** Resolves the held steps of a tenant's runs that match `filter`, and returns their number. */
  async resolveAll(tenant: string, as: Resolution, filter: RunFilter = {}, options: CallOptions = {}): Promise<number> {
    // The steps are chosen first, so that one which is held again is not resolved twice.
    const steps: [string, HeldStep][] = [];
    for await (const run of this.list(tenant, { ...filter, stuck: true }, options)) {
      for (const held of run.waiting?.held ?? []) steps.push([run.id, held]);
    }
    let resolved = 0;
    // The oldest run goes first.
    for (const [id, held] of steps.reverse()) {
      try {
        await this.resolve(id, held, { as }, options);
        resolved += 1;
      } catch (error) {
        if (!(error instanceof ApiError && SKIPPED_CODES.includes(error.code))) throw error;
      }
    }
    return resolved;
  }

  /** Sends one signal to the run that waits for it, or that will. */
  async signal(tenant: string, body: SendSignal, { signal }: CallOptions = {}): Promise<SentSignal> {
    return this.#transport.call("send_signal", { query: inTenant(tenant), body: withKey(body), signal });
  }

  /** Throws if `options` has a tenant to which the run does not belong. A run never changes its tenant. */
  async #checkTenant(id: string, options: RunOptions): Promise<void> {
    if ("tenant" in options) await this.get(id, options);
  }
}

/** The schedules that packs offer: those with an `app`, and those in `api.schedules`. */
class Schedules {
  readonly #transport: Transport;

  /** @internal */
  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Returns a pack's schedules as they apply to a tenant, or to one `connection` of it. */
  async list(
    tenant: string,
    pack: string,
    { connection, signal }: CallOptions & { connection?: string } = {},
  ): Promise<TenantSchedule[]> {
    const path = { pack, tenant };
    return (await this.#transport.call("list_schedules", { path, query: { connection }, signal })).items;
  }

  /** Pauses a schedule, or changes when it ticks. Omitted keys stay as they are, and `""` or 0 removes one. */
  async update(
    tenant: string,
    pack: string,
    body: ScheduleUpdate,
    { signal }: CallOptions = {},
  ): Promise<TenantSchedule> {
    return this.#transport.call("patch_schedule", { path: { pack, tenant }, body, signal });
  }
}

/** Messages to destinations. */
class Messages {
  readonly #transport: Transport;

  /** @internal */
  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Stores one message for delivery, however often the request is retried. */
  async send(tenant: string, message: SendMessage, { signal }: CallOptions = {}): Promise<SendResult> {
    const body = withKey(message);
    const sent = await this.#transport.call("send_messages", { query: inTenant(tenant), body, signal });
    return sent.items[0];
  }
}

function inTenant(tenant: string): { tenant: string } {
  return { tenant: checkName("tenant", tenant) };
}

/** Gives a request the key that all of its attempts share, unless it has one. */
function withKey<Body extends { idempotency_key?: string | null }>(body: Body): Body {
  return { ...body, idempotency_key: body.idempotency_key ?? crypto.randomUUID() };
}

async function unlessMissing<Reply>(reply: Promise<Reply>): Promise<Reply | null> {
  try {
    return await reply;
  } catch (error) {
    if (error instanceof ApiError && error.code === "not_found") return null;
    throw error;
  }
}

/** Yields up to `limit` items of a list. A short or empty page is not necessarily the last. */
async function* items<Item>(
  fetchPage: (page: { after?: string; limit: number }) => Promise<{ items: Item[]; next: string | null }>,
  limit = Infinity,
): AsyncGenerator<Item, void> {
  let remaining = limit;
  let after: string | undefined;
  while (remaining > 0) {
    const page = await fetchPage({ after, limit: Math.min(remaining, PAGE_ITEMS) });
    remaining -= page.items.length;
    yield* page.items;
    if (page.next === null) return;
    after = page.next;
  }
}
