// Generated from docs/reference/openapi.json. CONTRIBUTING.md says how to regenerate it.

export const ROUTES = {
  send_messages: ["POST", "/api/v1/messages"],
  start_run: ["POST", "/api/v1/runs"],
  list_runs: ["GET", "/api/v1/runs"],
  show_run: ["GET", "/api/v1/runs/{id}"],
  cancel_run: ["POST", "/api/v1/runs/{id}/cancel"],
  send_signal: ["POST", "/api/v1/signals"],
  delete_tenant: ["DELETE", "/api/v1/tenants/{tenant}"],
  set_tenant: ["PATCH", "/api/v1/tenants/{tenant}"],
  list_connections: ["GET", "/api/v1/connections"],
  show_connection: ["GET", "/api/v1/connections/{app}"],
  remove_connection: ["DELETE", "/api/v1/connections/{app}"],
  set_connection: ["PUT", "/api/v1/connections/{app}"],
  create_connection_link: ["POST", "/api/v1/connections/{app}/links"],
} as const;

/** The error codes of the client's operations. */
export type ErrorCode =
  | "already_ended"
  | "busy"
  | "conflict"
  | "forbidden"
  | "forbidden_origin"
  | "idempotency_conflict"
  | "incomplete_body"
  | "invalid"
  | "not_found"
  | "not_serving"
  | "quota_exceeded"
  | "rejected"
  | "store_busy"
  | "store_outcome_unknown"
  | "store_unavailable"
  | "store_unusable"
  | "tenant_busy"
  | "tenant_disabled"
  | "timeout"
  | "too_large"
  | "too_many_failures"
  | "unauthorized"
  | "unprocessable"
  | "unstorable";

export interface components {
    schemas: {
        Connection: {
            account: string | null;
            app: string;
            cause: string | null;
            error: string | null;
            /** @enum {string} */
            status: "connecting" | "ready" | "rejected" | "disconnecting" | "removed";
            tenant: string;
        };
        DestinationName: string;
        /** Progress of a tenant's deletion. */
        Erasure: {
            /**
             * Format: uint64
             * Number of events erased so far.
             */
            events: number;
            /**
             * Format: uint64
             * Number of messages erased so far.
             */
            messages: number;
            /** When the tenant was deleted. */
            started_at: components["schemas"]["Timestamp"];
        };
        EventId: string;
        /** A failed execution. */
        Failure: {
            /** Classification, which determines whether the execution is retried. */
            class: components["schemas"]["FailureClass"];
            /** Description from the guest or the host, at most 2 KiB. Never contains a payload or a secret. */
            message: string;
        };
        /** @enum {string} */
        FailureClass: "retry" | "rejected" | "invalid_input" | "panic" | "exception" | "trap" | "out_of_fuel" | "deadline" | "memory" | "bad_output" | "non_deterministic" | "repeated_write" | "account_changed" | "read_failed" | "read_rejected" | "flow_limit" | "host_crash" | "host";
        /** A link at which a customer gives consent. */
        Link: {
            /** When the link stops working, unless it has been opened. */
            expires_at: components["schemas"]["Timestamp"];
            /** The redirect URI, which must be registered with the provider. Null for a form. */
            redirect_uri: string | null;
            /** The URL to send the customer's browser to. It works once. */
            url: string;
        };
        /** Request for a link. */
        LinkRequest: {
            /** Create the tenant if it does not exist. */
            create_tenant?: boolean;
            /** If set, the link only works from a page at this origin, such as `https://app.example.com`. A customer then cannot pass it to a victim. */
            origin?: string | null;
            /** Where the browser goes afterwards: one of the credential's `return_urls`, optionally with a query. The host adds `status`, `error`, `tenant` and `credential`. Without it, the host shows the result on a page of its own. */
            return_url?: string | null;
            /** Values for the variables in the credential's URLs, such as `shop`. For a form, these fix some of the fields that are not secret. */
            variables?: {
                [key: string]: string;
            };
        };
        ListedRun: components["schemas"]["Run"] & {
            event_id: string;
        };
        MessageId: string;
        MessageType: string;
        Notification: {
            data: {
                cause: string | null;
                flow: string;
                pack: string;
                run_id: string;
                status: components["schemas"]["RunStatus"];
                tenant: string;
            };
            timestamp: string;
            /** @enum {string} */
            type: "forebay.run.failed";
        } | {
            data: {
                cause: string | null;
                flow: string;
                pack: string;
                run_id: string;
                status: components["schemas"]["RunStatus"];
                tenant: string;
            };
            timestamp: string;
            /** @enum {string} */
            type: "forebay.run.stuck";
        } | {
            data: {
                cause: string | null;
                flow: string;
                pack: string;
                run_id: string;
                status: components["schemas"]["RunStatus"];
                tenant: string;
            };
            timestamp: string;
            /** @enum {string} */
            type: "forebay.run.ended";
        } | {
            data: {
                app: string;
                cause: string;
                tenant: string;
            };
            timestamp: string;
            /** @enum {string} */
            type: "forebay.connection.ready";
        } | {
            data: {
                app: string;
                cause: string;
                tenant: string;
            };
            timestamp: string;
            /** @enum {string} */
            type: "forebay.connection.rejected";
        } | {
            data: {
                app: string;
                cause: string;
                tenant: string;
            };
            timestamp: string;
            /** @enum {string} */
            type: "forebay.connection.removed";
        } | {
            data: {
                tenant: string;
            };
            timestamp: string;
            /** @enum {string} */
            type: "forebay.notifications.dropped";
        };
        PackName: string;
        /**
         * How much of its storage quota a tenant uses, in rows or bytes. Each level includes the effects of the lower ones.
         * @enum {string}
         */
        QuotaLevel: "ok" | "near" | "reached" | "overrun" | "runaway";
        RouteName: string;
        Run: {
            created_at: string;
            error: components["schemas"]["Failure"] | null;
            execution_id: string;
            finished_at: string | null;
            flow: string;
            id: string;
            pack: string;
            progress: unknown;
            result: unknown;
            status: components["schemas"]["RunStatus"];
            tenant: string;
            waiting: {
                /** @enum {string} */
                reason: "queued" | "earlier_run" | "hold" | "sleep" | "signal" | "child" | "request" | "retry" | "rate_limit" | "destination_paused" | "destination_failing" | "uncertain" | "connection_missing" | "connection_rejected";
                target: string | null;
                until: string | null;
            } | null;
        };
        /**
         * What a run is doing, or how it has ended.
         * @enum {string}
         */
        RunStatus: "queued" | "running" | "waiting" | "retrying" | "cancelling" | "succeeded" | "ignored" | "failed" | "cancelled";
        /** Messages that are stored in order: all of them, or none. */
        SendBatch: {
            /** The messages. */
            messages: components["schemas"]["SendMessage"][];
        };
        /** Request body of `POST /api/v1/messages`. */
        SendBody: components["schemas"]["SendMessage"] | components["schemas"]["SendBatch"];
        /** A message to send. It needs `destination` or `type`, and exactly one of `body`, `body_text` and `body_base64`. */
        SendMessage: {
            /** Any JSON value but null, delivered byte for byte. The content type defaults to `application/json`. */
            body?: unknown;
            /** A binary body, in padded base64. The content type defaults to `application/octet-stream`. */
            body_base64?: string | null;
            /** A text body. The content type defaults to `text/plain; charset=utf-8`. */
            body_text?: string | null;
            /** Value of the `content-type` header. */
            content_type?: string | null;
            /**
             * Format: uint64
             * Delay in milliseconds from the time of storage. Alternative to `due_at`.
             */
            delay_ms?: number | null;
            destination?: components["schemas"]["DestinationName"] | null;
            due_at?: components["schemas"]["Timestamp"] | null;
            expire_at?: components["schemas"]["Timestamp"] | null;
            /** Up to 63 additional request headers. `authorization` and those that the host sets are not allowed. */
            headers?: {
                [key: string]: string;
            };
            /** Makes retries safe: the tenant's first use of a key is the only one that stores anything. */
            idempotency_key?: string | null;
            /** On an ordered destination, messages with the same key are delivered in order. 1 to 255 bytes. */
            ordering_key?: string | null;
            type?: components["schemas"]["MessageType"] | null;
        };
        /** Response to `POST /api/v1/messages`. */
        SendResponse: {
            /** One result for each message of the request, in order. */
            items: components["schemas"]["SendResult"][];
        };
        /** Result for one message of a request. */
        SendResult: {
            /** Whether the idempotency key was already known. If so, `messages` are the original ones. */
            duplicate: boolean;
            /** One entry per destination. Empty if nothing subscribes to the type. */
            messages: components["schemas"]["SentMessage"][];
        };
        /** Request body of `POST /api/v1/signals`. */
        SendSignal: {
            /** Any JSON value, up to the pack's `limits.response_kib`. Defaults to null. */
            body?: unknown;
            /** Makes retries safe: for each tenant, pack and name, only the first use of a key sends a signal. */
            idempotency_key?: string | null;
            /** What it is about, such as the ID of an expense. At most 512 bytes, and empty by default. */
            key?: string;
            /** What the signal means, such as `decision`. Except for an operator of all tenants, it must be one of the `api.signals` in the pack's manifest. The name `callback` is reserved. */
            name: components["schemas"]["SignalName"];
            /** The pack whose runs can receive the signal. */
            pack: components["schemas"]["PackName"];
        };
        /** A stored message. */
        SentMessage: {
            /** Destination name. */
            destination: components["schemas"]["DestinationName"];
            /** Message ID (`msg_…`). */
            id: components["schemas"]["MessageId"];
        };
        /** Response to `POST /api/v1/signals`. */
        SentSignal: {
            /** Whether the idempotency key was already known. If so, this is the original signal. */
            duplicate: boolean;
            /** ID of the signal's event, which shows whether a run has consumed it. */
            event_id: components["schemas"]["EventId"];
        };
        SignalName: string;
        StartedRun: components["schemas"]["Run"] & {
            duplicate: boolean;
        };
        /** Request body of `POST /api/v1/runs`. */
        StartRun: {
            /** One of the `api.flows` in the pack's manifest. An operator of all tenants can start any of its `flows`. */
            flow: components["schemas"]["RouteName"];
            /** Makes retries safe: for each tenant, pack and flow, only the first use of a key starts a run. */
            idempotency_key?: string | null;
            /** Any JSON value, which the flow receives byte for byte as the body of its event. Defaults to null. */
            input?: unknown;
            /** Pack name. Its active generation executes the run. */
            pack: components["schemas"]["PackName"];
            /** Runs of the pack with the same key execute one at a time, in order, and share their state. 1 to 512 bytes. Except for an operator of all tenants, the flow must be in the manifest's `api.with_source_key`. */
            source_key?: string | null;
        };
        /** A tenant and its settings. */
        Tenant: {
            /** Whether the tenant is in this host's configuration file, and so cannot be deleted. */
            configured: boolean;
            erasure: components["schemas"]["Erasure"] | null;
            /** Tenant name. */
            name: components["schemas"]["TenantName"];
            /** The packs whose routes and schedules apply, or null for all. */
            packs: components["schemas"]["PackName"][] | null;
            /** Lifecycle state. */
            state: components["schemas"]["TenantState"];
            /** What the tenant stores, and its quota. */
            storage: components["schemas"]["TenantStorage"];
            /**
             * Format: uint32
             * Scheduling weight.
             */
            weight: number;
        };
        TenantName: string;
        /** Changes to a tenant. An omitted key is unchanged, and null resets a key other than `state` to its default. */
        TenantSettings: {
            /** The installed packs whose routes and schedules apply. Defaults to all, including future ones. */
            packs?: components["schemas"]["PackName"][] | null;
            /**
             * Format: uint64
             * Quota of stored bytes, in MiB. Defaults to `quota.stored_mib`, or to none for a tenant in the configuration file.
             */
            quota_mib?: number | null;
            /**
             * Format: uint64
             * Quota of stored rows. Defaults to `quota.stored_rows`, or to none for a tenant in the configuration file.
             */
            quota_rows?: number | null;
            state?: components["schemas"]["TenantState"] | null;
            /**
             * Format: uint32
             * Scheduling weight. Defaults to 1.
             */
            weight?: number | null;
        };
        /**
         * Lifecycle state of a tenant.
         * @enum {string}
         */
        TenantState: "active" | "suspended" | "disabled" | "deleting";
        /** What a tenant stores, in all states, and its quota. */
        TenantStorage: {
            /**
             * Format: uint64
             * Unfinished messages from the send API. Without a quota of rows, the limit is 10,000,000.
             */
            backlog: number;
            /**
             * Format: uint64
             * The part of `bytes` that is in blobs, and so in the object store.
             */
            blob_bytes: number;
            /**
             * Format: uint64
             * Uncompressed size of their bodies, headers, journals, documents and contents.
             */
            bytes: number;
            /**
             * Format: uint64
             * Quota of bytes, or null if there is none.
             */
            bytes_max: number | null;
            /** How much of the quota is used. From `reached` on, new webhooks, sends and replays are refused. */
            level: components["schemas"]["QuotaLevel"];
            /**
             * Format: uint64
             * Number of events, variants, runs, lanes, messages, logged attempts, source states, audit entries and blobs.
             */
            rows: number;
            /**
             * Format: uint64
             * Quota of rows, or null if there is none.
             */
            rows_max: number | null;
        };
        /** Format: date-time */
        Timestamp: string;
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export interface operations {
    list_connections: {
        parameters: {
            query?: {
                after?: string;
                limit?: number;
                tenant?: string;
            };
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": {
                        items: components["schemas"]["Connection"][];
                        next: string | null;
                    };
                };
            };
        };
    };
    show_connection: {
        parameters: {
            query?: {
                tenant?: string;
            };
            header?: never;
            path: {
                app: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Connection"];
                };
            };
        };
    };
    set_connection: {
        parameters: {
            query?: {
                tenant?: string;
            };
            header?: never;
            path: {
                app: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": {
                    fields: {
                        [key: string]: string;
                    };
                };
            };
        };
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Connection"];
                };
            };
        };
    };
    remove_connection: {
        parameters: {
            query?: {
                tenant?: string;
            };
            header?: never;
            path: {
                app: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Connection"];
                };
            };
        };
    };
    create_connection_link: {
        parameters: {
            query?: {
                tenant?: string;
            };
            header?: never;
            path: {
                app: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["LinkRequest"];
            };
        };
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Link"];
                };
            };
        };
    };
    send_messages: {
        parameters: {
            query?: {
                /** Owning tenant. Defaults to the token's, or else to `default`. */
                tenant?: components["schemas"]["TenantName"];
            };
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["SendBody"];
            };
        };
        responses: {
            202: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["SendResponse"];
                };
            };
        };
    };
    list_runs: {
        parameters: {
            query?: {
                after?: string;
                flow?: string;
                limit?: number;
                pack?: string;
                status?: components["schemas"]["RunStatus"];
                tenant?: string;
            };
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": {
                        items: components["schemas"]["ListedRun"][];
                        next: string | null;
                    };
                };
            };
        };
    };
    start_run: {
        parameters: {
            query?: {
                /** Owning tenant. Defaults to the token's, or else to `default`. */
                tenant?: components["schemas"]["TenantName"];
                /** Wait up to this many milliseconds for the run to end. The response can come earlier, so check its `status`. */
                wait_ms?: number;
            };
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["StartRun"];
            };
        };
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["StartedRun"];
                };
            };
            202: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["StartedRun"];
                };
            };
        };
    };
    show_run: {
        parameters: {
            query?: {
                /** Return the page of `children` that begins at this step. */
                from_child?: number;
                /** Return the page that begins at this step, in `steps` and in the journal. */
                from_step?: number;
                /** Include the state that the run saw, and the complete requests and responses of a page of its steps. */
                journal?: boolean;
                /** Wait up to this many milliseconds for the run to end. The response can come earlier, so check its `status`. */
                wait_ms?: number;
            };
            header?: never;
            path: {
                id: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Run"];
                };
            };
        };
    };
    cancel_run: {
        parameters: {
            query?: {
                /** End the run at once, without letting its flow compensate. */
                force?: boolean;
            };
            header?: never;
            path: {
                id: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Run"];
                };
            };
        };
    };
    send_signal: {
        parameters: {
            query?: {
                /** Owning tenant. Defaults to the token's, or else to `default`. */
                tenant?: components["schemas"]["TenantName"];
            };
            header?: never;
            path?: never;
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["SendSignal"];
            };
        };
        responses: {
            202: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["SentSignal"];
                };
            };
        };
    };
    delete_tenant: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                tenant: string;
            };
            cookie?: never;
        };
        requestBody?: never;
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Tenant"];
                };
            };
        };
    };
    set_tenant: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                tenant: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["TenantSettings"];
            };
        };
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["Tenant"];
                };
            };
        };
    };
}
