// Generated from docs/reference/openapi.json. CONTRIBUTING.md says how to regenerate it.

export const ROUTES = {
  list_connections: ["GET", "/api/v1/connections"],
  remove_connection: ["DELETE", "/api/v1/connections/{app}"],
  show_connection: ["GET", "/api/v1/connections/{app}"],
  set_connection: ["PUT", "/api/v1/connections/{app}"],
  create_connection_link: ["POST", "/api/v1/connections/{app}/links"],
  send_messages: ["POST", "/api/v1/messages"],
  list_schedules: ["GET", "/api/v1/packs/{pack}/schedules/{tenant}"],
  patch_schedule: ["PATCH", "/api/v1/packs/{pack}/schedules/{tenant}"],
  list_runs: ["GET", "/api/v1/runs"],
  start_run: ["POST", "/api/v1/runs"],
  show_run: ["GET", "/api/v1/runs/{id}"],
  cancel_run: ["POST", "/api/v1/runs/{id}/cancel"],
  follow_run: ["GET", "/api/v1/runs/{id}/events"],
  resolve_run: ["POST", "/api/v1/runs/{id}/resolve"],
  create_run_token: ["POST", "/api/v1/runs/{id}/tokens"],
  send_signal: ["POST", "/api/v1/signals"],
  delete_tenant: ["DELETE", "/api/v1/tenants/{tenant}"],
  set_tenant: ["PATCH", "/api/v1/tenants/{tenant}"],
} as const;

/** The error codes of the client's operations. */
export type ErrorCode =
  | "already_ended"
  | "busy"
  | "conflict"
  | "cursor_expired"
  | "forbidden"
  | "idempotency_conflict"
  | "incomplete_body"
  | "invalid"
  | "not_found"
  | "not_serving"
  | "not_uncertain"
  | "quota_exceeded"
  | "rejected"
  | "store_busy"
  | "store_outcome_unknown"
  | "store_unavailable"
  | "store_unusable"
  | "tenant_busy"
  | "tenant_disabled"
  | "timeout"
  | "token_expired"
  | "too_large"
  | "too_many_failures"
  | "unauthorized"
  | "unknown_stream"
  | "unprocessable"
  | "unstorable";

export interface components {
    schemas: {
        /** Gives one run all the events that have gathered for a source key. */
        Collect: {
            /**
             * Format: uint32
             * It starts as soon as it has this many events, and takes no more. Defaults to 100, and is at most 1,000.
             */
            max_events?: number | null;
            /**
             * Format: uint64
             * It starts at the latest this long after its first event. At most seven days.
             */
            max_wait_ms: number;
            /**
             * Format: uint64
             * The run starts once no event has arrived for this long. Defaults to `max_wait_ms`.
             */
            quiet_ms?: number | null;
        };
        /** A tenant's connection to an app. Its keys and tokens are never returned. */
        Connection: {
            /** The customer's account ID at the provider, if it is known. */
            account: string | null;
            /** The base URL of the customer's API, if it is known. */
            api_url: string | null;
            /** Name of the app. */
            app: components["schemas"]["CredentialName"];
            /** Why it is `rejected`. Null in any other status. */
            cause: components["schemas"]["ConnectionCause"] | null;
            /** When it last changed, which includes the refresh of a token. */
            changed_at: components["schemas"]["Timestamp"];
            /** When the customer last gave consent or a key. */
            connected_at: components["schemas"]["Timestamp"] | null;
            /** The latest problem, in words. A `ready` connection can have one, such as an outage of the token endpoint. */
            error: string | null;
            /** Its ID, such as `gmail.2`, which has one account for life. Null if its only grant was refused. */
            id: components["schemas"]["ConnectionId"] | null;
            /** What people call the account, such as an email address, if the app has a `label`. */
            label: string | null;
            /** Its name among the tenant's connections to the app, which can later pass to another. */
            name: components["schemas"]["ConnectionName"];
            /** The runs that it waits for while it is connecting or disconnecting. */
            runs: components["schemas"]["RunId"][];
            /** Whether the connection works. */
            status: components["schemas"]["ConnectionStatus"];
            /** Tenant name. */
            tenant: components["schemas"]["TenantName"];
        };
        /**
         * Why a connection has become ready or rejected, or has been removed.
         * @enum {string}
         */
        ConnectionCause: "connected" | "account_changed" | "recovered" | "not_kept" | "key_rejected" | "revoked" | "expired" | "app_changed" | "disconnected" | "tenant_deleted";
        /** What connects a tenant without a link: the `fields` of a form. Instead, an admin can import a grant that was obtained elsewhere with the app's client. */
        ConnectionGrant: {
            /** To import: an access token that does not expire. */
            access_token?: string | null;
            /** To import: the customer's account ID. Without it, the app's `check` names the account. */
            account?: string | null;
            /** To import: the base URL of the customer's API. */
            api_url?: string | null;
            /** What a customer has entered for an app of the type `form`. It is checked, and the connect flows run. */
            fields?: {
                [key: string]: string;
            };
            /** To import: the refresh token. Nothing else may use it afterwards. */
            refresh_token?: string | null;
            /** Whether the grant is for the account that the connection has or last had, which renews it, or for a new one. It counts only if the host cannot compare the two, as for an app without `account`. */
            same_account?: boolean | null;
            /** To import: values for the variables in the app's URLs. */
            variables?: {
                [key: string]: string;
            };
        };
        ConnectionId: string;
        ConnectionName: string;
        /** The connection that a notification is about. */
        ConnectionNotice: {
            /** Its app. */
            app: components["schemas"]["CredentialName"];
            /** Why it has changed. */
            cause: components["schemas"]["ConnectionCause"];
            /** Its ID, such as `gmail.2`. Null on the removal of a name whose only grant was not kept. */
            id: components["schemas"]["ConnectionId"] | null;
            /** Its name, which is `default` unless the application has given one. */
            name: components["schemas"]["ConnectionName"];
            /** Its tenant. */
            tenant: components["schemas"]["TenantName"];
        };
        /** One page of results. */
        ConnectionPage: {
            /** Results on this page. */
            items: components["schemas"]["Connection"][];
            /** Cursor to pass as `after` for the next page, or null on the last page. */
            next: string | null;
        };
        /**
         * Whether a connection works.
         * @enum {string}
         */
        ConnectionStatus: "connecting" | "ready" | "rejected" | "disconnecting" | "removed";
        CredentialName: string;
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
        /** Body of an error response. */
        ErrorBody: {
            /** Error details. */
            error: components["schemas"]["ErrorDetail"];
        };
        /** Details of an API error. */
        ErrorDetail: {
            /** Machine-readable error code. */
            code: string;
            /** Human-readable description. */
            message: string;
            /** Why the `fields` of a form have not connected the tenant. It is the error code that a link would report, such as `key_rejected`, `invalid_field`, `check_failed`, `too_many_attempts`, `account_taken` or `account_mismatch`. */
            reason?: string | null;
            /** Current state of the resource, if the request conflicts with it. */
            state?: string | null;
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
        /** The data of each server-sent event of a run's feed, by the event's name. This object itself is never sent. */
        FeedEvents: {
            /** The next part of a response. */
            chunk: components["schemas"]["StreamChunk"];
            /** A value that the flow has emitted. */
            emit: components["schemas"]["RunEmit"];
            /** A stream's step has ended. */
            end: components["schemas"]["StreamEnd"];
            /** Why the host closes the feed. */
            error: components["schemas"]["ErrorBody"];
            /** Another attempt's text follows. */
            reset: components["schemas"]["StreamReset"];
            /** The run, once the reader has caught up and after each change. */
            run: components["schemas"]["Run"];
        };
        FeedName: string;
        /** A request that may have been carried out, and that is not sent again until somebody resolves it. */
        HeldStep: {
            /**
             * Format: uint32
             * Number of the attempt whose outcome is unknown.
             */
            attempt: number;
            /** Destination name. */
            destination: components["schemas"]["DestinationName"];
            /** When the step ends as `uncertain`, unless it is resolved first. */
            expire_at: components["schemas"]["Timestamp"] | null;
            /** ID of the message that has the request and its attempts. */
            message_id: components["schemas"]["MessageId"];
            /** HTTP method. */
            method: string;
            /** The path without its query, or the origin of an absolute URL. Null for the role `monitor`. */
            path: string | null;
            /** When the attempt began. */
            sent_at: components["schemas"]["Timestamp"] | null;
            /**
             * Format: uint32
             * Number of the step in the run's latest execution.
             */
            step: number;
        };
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
            /** Create the tenant if it does not exist. The default is `false`. */
            create_tenant?: boolean;
            /** The link only works from a page at this origin, such as `https://app.example.com`, so that a customer cannot pass it to a victim. Defaults to the origin of `return_url`, and is required without one. With `*`, it works from anywhere. */
            origin?: string | null;
            /** Where the browser goes afterwards: one of the app's `return_urls`, optionally with a query. The host adds `status`, `error`, `tenant` and `app`. For a connection it also adds `connection` (the name) and, on success, `connection_id`, each unless the query already has it. Without a `return_url`, the host shows the result on a page of its own. */
            return_url?: string | null;
            /** Whether the grant is for the account that the connection has or last had, which renews it, or for a new one. It counts only if the host cannot compare the two, as for an app without `account`. */
            same_account?: boolean | null;
            /** Values for the variables in the app's URLs, such as `shop`. For a form, these fix some of the fields that are not secret. */
            variables?: {
                [key: string]: string;
            };
        };
        /** A run in a list. */
        ListedRun: components["schemas"]["Run"] & {
            /** ID of the event of its latest execution. */
            event_id: components["schemas"]["EventId"];
            /**
             * Format: uint64
             * Sort key that gives the order in which the runs of a source were first queued.
             */
            position: number;
            /** The last error of a request that it waits for, and that is being retried. It never quotes a response. */
            request_error: string | null;
            /** Its source key, if it has one. */
            source_key: string | null;
            /** The tags that its flow has given it. */
            tags: string[];
        };
        /** One page of results. */
        ListedRunPage: {
            /** Results on this page. */
            items: components["schemas"]["ListedRun"][];
            /** Cursor to pass as `after` for the next page, or null on the last page. */
            next: string | null;
        };
        MessageId: string;
        MessageType: string;
        /** A change that the application is told about. The header `webhook-id` is the same in every attempt to deliver it.  Notifications can arrive in any order. Read the run or the connection for its present state. */
        Notification: components["schemas"]["NotificationRunFailed"] | components["schemas"]["NotificationRunStuck"] | components["schemas"]["NotificationRunEnded"] | components["schemas"]["NotificationConnectionReady"] | components["schemas"]["NotificationConnectionRejected"] | components["schemas"]["NotificationConnectionRemoved"] | components["schemas"]["NotificationNotificationsDropped"];
        /** A connection can be used. */
        NotificationConnectionReady: {
            /** The connection. */
            data: components["schemas"]["ConnectionNotice"];
            /** When it changed. */
            timestamp: components["schemas"]["Timestamp"];
            /**
             * discriminator enum property added by openapi-typescript
             * @enum {string}
             */
            type: "forebay.connection.ready";
        };
        /** The customer has to connect again. */
        NotificationConnectionRejected: {
            /** The connection. */
            data: components["schemas"]["ConnectionNotice"];
            /** When it changed. */
            timestamp: components["schemas"]["Timestamp"];
            /**
             * discriminator enum property added by openapi-typescript
             * @enum {string}
             */
            type: "forebay.connection.rejected";
        };
        /** A connection no longer exists. */
        NotificationConnectionRemoved: {
            /** The connection. */
            data: components["schemas"]["ConnectionNotice"];
            /** When it was removed. */
            timestamp: components["schemas"]["Timestamp"];
            /**
             * discriminator enum property added by openapi-typescript
             * @enum {string}
             */
            type: "forebay.connection.removed";
        };
        /** Too many notifications about a tenant were waiting, so some were dropped. List its runs and connections again. */
        NotificationNotificationsDropped: {
            /** The tenant. */
            data: components["schemas"]["TenantNotice"];
            /** When the first of them was dropped. */
            timestamp: components["schemas"]["Timestamp"];
            /**
             * discriminator enum property added by openapi-typescript
             * @enum {string}
             */
            type: "forebay.notifications.dropped";
        };
        /** A run that was started through the API has ended, other than by failing. */
        NotificationRunEnded: {
            /** The run. */
            data: components["schemas"]["RunNotice"];
            /** When it ended. */
            timestamp: components["schemas"]["Timestamp"];
            /**
             * discriminator enum property added by openapi-typescript
             * @enum {string}
             */
            type: "forebay.run.ended";
        };
        /** A run has failed for good. A child is reported even if its parent handles the error. */
        NotificationRunFailed: {
            /** The run. */
            data: components["schemas"]["RunNotice"];
            /** When it failed. */
            timestamp: components["schemas"]["Timestamp"];
            /**
             * discriminator enum property added by openapi-typescript
             * @enum {string}
             */
            type: "forebay.run.failed";
        };
        /** A run waits for a request that keeps failing, that cannot be sent, or that is held until somebody resolves it. */
        NotificationRunStuck: {
            /** The run. */
            data: components["schemas"]["RunNotice"];
            /** When that was noticed. */
            timestamp: components["schemas"]["Timestamp"];
            /**
             * discriminator enum property added by openapi-typescript
             * @enum {string}
             */
            type: "forebay.run.stuck";
        };
        PackName: string;
        /**
         * How much of its storage quota a tenant uses, in rows or bytes. Each level includes the effects of the lower ones.
         * @enum {string}
         */
        QuotaLevel: "ok" | "near" | "reached" | "overrun" | "runaway";
        /**
         * An operator's decision about a message with an uncertain attempt.
         * @enum {string}
         */
        Resolution: "retry" | "published" | "failed";
        /** Request body of `POST /api/v1/runs/{id}/resolve`. */
        ResolveRun: {
            /** `retry` sends the request again, `published` says that it was carried out, and `failed` fails the step. */
            as: components["schemas"]["Resolution"];
            /**
             * Format: uint32
             * Resolve a step only while it is held for this attempt. With `step`, this makes the request safe to repeat.
             */
            attempt?: number | null;
            /** The response of a single step that was carried out. Without it, the step ends with the error `uncertain`. */
            response?: components["schemas"]["SuppliedResponse"] | null;
            /**
             * Format: uint32
             * The step to resolve. Defaults to all that are held.
             */
            step?: number | null;
        };
        RouteName: string;
        /** A job: what a start, a webhook, a schedule or a timer has caused. It keeps its ID when its flow continues as a new execution, and when it is replayed after a failure. */
        Run: {
            /** ID of the run that has taken its event into a batch. This one is then `ignored`. */
            collected_by: components["schemas"]["RunId"] | null;
            /** ID of the connection that it belongs to, or null if it is the tenant's own. */
            connection: components["schemas"]["ConnectionId"] | null;
            /** When it was started. */
            created_at: components["schemas"]["Timestamp"];
            /** ID of the run for which it was skipped, or that has replaced or superseded it. This one is then `ignored`, or is cancelled if it had started. */
            displaced_by: components["schemas"]["RunId"] | null;
            /** Why it has failed, or why its flow will be tried again. */
            error: components["schemas"]["Failure"] | null;
            /** ID of its latest execution, which has the steps and the log. */
            execution_id: components["schemas"]["RunId"];
            /** When it ended. */
            finished_at: components["schemas"]["Timestamp"] | null;
            /** Name of the flow, schedule or route with which it began. */
            flow: components["schemas"]["RouteName"];
            /** Run ID (`run_…`). */
            id: components["schemas"]["RunId"];
            /** Pack name. */
            pack: components["schemas"]["PackName"];
            /** The value that the flow has last reported as its progress. */
            progress: unknown;
            /** The value that the flow has returned. In a list, it is null if it exceeds 4 KiB. */
            result: unknown;
            /** What it is doing, or how it has ended. Only a run that has failed can go on, if it is replayed. */
            status: components["schemas"]["RunStatus"];
            /** Tenant name. */
            tenant: components["schemas"]["TenantName"];
            /** What it waits for. Null while its flow is executing, and once it has ended. */
            waiting: components["schemas"]["Waiting"] | null;
        };
        /** A value that a flow has emitted. */
        RunEmit: {
            /** The name that the flow has given it. */
            name: components["schemas"]["FeedName"];
            /** The value. */
            value: unknown;
        };
        RunId: string;
        /** The run that a notification is about. */
        RunNotice: {
            /** The class of the error if it has failed. If it is stuck, `uncertain`, `failing`, `rate_limited`, `timing_out` or `blocked`. Otherwise null. */
            cause: string | null;
            /** The flow, route or schedule with which it began. */
            flow: components["schemas"]["RouteName"];
            /** Its pack. */
            pack: components["schemas"]["PackName"];
            /** The run from which it descends through children and timers, or else `run_id`. */
            root_run_id: components["schemas"]["RunId"];
            /** The ID that its start has returned. */
            run_id: components["schemas"]["RunId"];
            /**
             * Format: uint64
             * Only if it is stuck: the number of runs that are queued behind it, or behind the runs that wait for it. At most 10,000 are counted for each of those.
             */
            runs_behind?: number | null;
            /** Its status after the change. */
            status: components["schemas"]["RunStatus"];
            /** Its tenant. */
            tenant: components["schemas"]["TenantName"];
        };
        /**
         * What a run is doing, or how it has ended.
         * @enum {string}
         */
        RunStatus: "queued" | "running" | "waiting" | "retrying" | "cancelling" | "succeeded" | "ignored" | "failed" | "cancelled";
        /** A token that reads the feed of one run, and those of its descendants if its creator may. */
        RunToken: {
            /** When it expires, which is no later than the token that has created it. */
            expires_at: components["schemas"]["Timestamp"];
            /** The token. */
            token: string;
            /** The URL of the run's feed on the intake listener, with the token. */
            url: string;
        };
        /** Request body of `POST /api/v1/runs/{id}/tokens`. */
        RunTokenRequest: {
            /**
             * Format: uint32
             * Lifetime of the token. Defaults to 900.
             */
            expires_in_secs?: number | null;
        };
        /** The schedules of a pack in one tenant. */
        Schedules: {
            /** In the order of the manifest. */
            items: components["schemas"]["TenantSchedule"][];
        };
        /**
         * Whether a schedule ticks for a tenant.
         * @enum {string}
         */
        ScheduleState: "active" | "paused" | "not_connected" | "held";
        /** A change to a schedule in one tenant. Omitted keys are unchanged. */
        ScheduleUpdate: {
            /** The name or ID of the only connection to change it for. That stays paused while its tenant is. */
            connection?: string | null;
            /**
             * A cron expression, as five fields or as in `@daily`, which replaces any period. An empty one removes it.
             * @example 30 8 * * MON-FRI
             * @example @daily
             */
            cron?: string | null;
            /**
             * Format: uint32
             * The period in seconds, which replaces any `cron`. 0 removes it, so that the manifest's cadence applies again, or for a connection that of its tenant.
             */
            every_seconds?: number | null;
            /** Name of the schedule. */
            name: components["schemas"]["RouteName"];
            /** Whether it is paused. If it has missed any ticks when it is resumed, it runs once. */
            paused?: boolean | null;
            /**
             * The IANA time zone of the cron expression, which may be the manifest's. An empty one removes it, and so does a change that leaves the schedule with a period.
             * @example Asia/Tokyo
             */
            time_zone?: string | null;
        };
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
            /** Name or ID of the connection to send it with. Required if the tenant has several to the destination's app. */
            connection?: string | null;
            /** Value of the `content-type` header. */
            content_type?: string | null;
            /**
             * Format: uint64
             * Delay in milliseconds from the time of storage. Alternative to `due_at`.
             */
            delay_ms?: number | null;
            /** Destination name. If unset, each destination that subscribes to `type` gets a copy. */
            destination?: components["schemas"]["DestinationName"] | null;
            /** Due time in RFC 3339 format, at most ten years ahead. Defaults to now. */
            due_at?: components["schemas"]["Timestamp"] | null;
            /** Time in RFC 3339 format from which the message is no longer sent. */
            expire_at?: components["schemas"]["Timestamp"] | null;
            /** Up to 63 additional request headers. `authorization` and those that the host sets are not allowed. */
            headers?: {
                [key: string]: string;
            };
            /** Makes retries safe: the tenant's first use of a key is the only one that stores anything. */
            idempotency_key?: string | null;
            /** Messages with the same key are delivered in order, unless the destination's `ordering` is `none`. 1 to 255 bytes. */
            ordering_key?: string | null;
            /** Message type, such as `invoice.paid`. Sent as the `forebay-event-type` header. */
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
            /** The name or ID of the connection that it comes from. It then reaches no run of another account at that app. */
            connection?: string | null;
            /** Makes retries safe: for each tenant, connection, pack, name and `run`, only a key's first use sends a signal. */
            idempotency_key?: string | null;
            /** What it is about, such as the ID of an expense. At most 512 bytes, and empty by default. */
            key?: string;
            /** What the signal means, such as `decision`. Except for an operator of all tenants, it must be one of the `api.signals` in the pack's manifest. The name `callback` is reserved. */
            name: components["schemas"]["SignalName"];
            /** The pack whose runs can receive the signal. */
            pack: components["schemas"]["PackName"];
            /** The only run that may receive it. Unless that is waiting for it, the request fails with `conflict`, and no run ever receives it. */
            run?: components["schemas"]["RunId"] | null;
            /**
             * Format: uint32
             * The number of the only wait that it may end. `run` is then the ID of that wait's execution.
             */
            step?: number | null;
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
        /** Response to `POST /api/v1/runs`. */
        StartedRun: components["schemas"]["Run"] & {
            /** Whether the idempotency key was already known. If so, no run was started. */
            duplicate: boolean;
        };
        /** Request body of `POST /api/v1/runs`. */
        StartRun: {
            /** With `source_key`: gives one run the inputs of all starts that gather for the flow and key. */
            collect?: components["schemas"]["Collect"] | null;
            /** The name or ID of the connection that the run belongs to. For a flow, that may also be a disconnected or replaced one. By default, a flow's run is the tenant's, and a schedule with an `app` runs for the only connection. */
            connection?: string | null;
            /** One of the `api.flows` in the pack's manifest. An operator of all tenants can start any of its `flows`. */
            flow: components["schemas"]["RouteName"];
            /** Makes retries safe: for each tenant, connection, pack and flow, only the first use of a key starts a run. */
            idempotency_key?: string | null;
            /** Any JSON value, which the flow receives byte for byte as the body of its event. Defaults to null. */
            input?: unknown;
            /** Pack name. Its active generation executes the run. */
            pack: components["schemas"]["PackName"];
            /** Runs of the pack with the same key execute one at a time, in order, and share their state. 1 to 512 bytes. Except for an operator of all tenants, the flow must be in the manifest's `api.with_source_key`. */
            source_key?: string | null;
            /** With `source_key`: what happens while the key has an unfinished run of the flow. Defaults to `wait`. */
            when_running?: components["schemas"]["WhenRunning"] | null;
        };
        /** A part of the body of a response. It is provisional until its stream has ended. */
        StreamChunk: {
            /**
             * Format: uint32
             * Number of the attempt, from 1.
             */
            attempt: number;
            /** ID of the execution that has the step. */
            execution_id: components["schemas"]["RunId"];
            /**
             * Format: uint32
             * Number of the step.
             */
            step: number;
            /** The name that the flow has given the stream. Several steps may use the same. */
            stream: components["schemas"]["FeedName"];
            /** The text that follows the previous chunk of this step and attempt. */
            text: string;
        };
        /** The end of the step of a stream. */
        StreamEnd: {
            /**
             * Format: uint32
             * Number of the last attempt, or 0 if there was none.
             */
            attempt: number;
            /** Whether the text is the whole body of a 2xx response. If not, discard it. */
            complete: boolean;
            /** ID of the execution that has the step. */
            execution_id: components["schemas"]["RunId"];
            /**
             * Format: uint32
             * Number of the step.
             */
            step: number;
            /** Name of the stream. */
            stream: components["schemas"]["FeedName"];
        };
        /** Tells a reader to discard the text of a step. */
        StreamReset: {
            /**
             * Format: uint32
             * Number of the attempt whose text follows.
             */
            attempt: number;
            /** ID of the execution that has the step. */
            execution_id: components["schemas"]["RunId"];
            /**
             * Format: uint32
             * Number of the step.
             */
            step: number;
            /** Name of the stream. */
            stream: components["schemas"]["FeedName"];
        };
        /** The response that a flow receives for a step which is resolved as `published`. It has at most one kind of body. */
        SuppliedResponse: {
            /** Any JSON value but null. The `content-type` defaults to `application/json`. */
            body?: unknown;
            /** A binary body, in padded base64. */
            body_base64?: string | null;
            /** A text body. */
            body_text?: string | null;
            /** Up to 64 headers. */
            headers?: {
                [key: string]: string;
            };
            /**
             * Format: uint32
             * HTTP status, from 200 to 399. Defaults to 200.
             */
            status?: number | null;
        };
        /** A tenant and its settings. */
        Tenant: {
            /** Whether the tenant is in this host's configuration file, and so cannot be deleted. */
            configured: boolean;
            /** Progress of the deletion, if there is one. */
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
        /** The tenant that a notification is about. */
        TenantNotice: {
            /** Its name. */
            tenant: components["schemas"]["TenantName"];
        };
        /** A schedule in one tenant. */
        TenantSchedule: {
            /** The app to which the tenant must be connected, if any. */
            app: components["schemas"]["CredentialName"] | null;
            /** When it ticks, such as `every 3600 s`. */
            cadence: string;
            /** The connection that the request has named. If null, `state` and `next_at` are those of the one that is due first. */
            connection: components["schemas"]["ConnectionId"] | null;
            /** Its own cron expression. */
            cron: string | null;
            /**
             * Format: uint32
             * The period of the tenant or connection, if it has its own.
             */
            every_seconds: number | null;
            /** Its name. Starting the flow of this name runs it now. */
            name: components["schemas"]["RouteName"];
            /** When its next run starts, or null unless it is active. */
            next_at: components["schemas"]["Timestamp"] | null;
            /** Whether the application and the tenant may control it, because it has an `app` or is in `api.schedules`. */
            offered: boolean;
            /** The keys of a change that an operator has fixed. Only an operator can change them, or run the schedule while `paused` is among them. */
            operator_keys: string[];
            /** Whether it ticks. */
            state: components["schemas"]["ScheduleState"];
            /** Its own time zone. */
            time_zone: string | null;
        };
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
            /** `suspended` holds the tenant's messages, steps, timers and schedules, but accepts its input. `disabled` also holds its runs, and refuses its webhooks, sends and tokens. `active` releases everything. */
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
        /** What a run waits for. If it waits for several steps, this is a request that is held or failing, or else the first step. */
        Waiting: {
            /** Only if it waits for a connection other than `default`: the name of that. */
            connection?: components["schemas"]["ConnectionName"] | null;
            /** Only if the reason is `uncertain`: the first 100 steps that are held. */
            held?: components["schemas"]["HeldStep"][];
            /** Why it waits. */
            reason: components["schemas"]["WaitReason"];
            /** Name of the signal, of the child's flow, of the request's destination, or of the app that has no working connection. */
            target: string | null;
            /** The end of a sleep, the timeout of a wait for a signal or child, or the time of the next attempt, if it is known. */
            until: components["schemas"]["Timestamp"] | null;
        };
        /**
         * Why a run waits.
         * @enum {string}
         */
        WaitReason: "queued" | "earlier_run" | "hold" | "collecting" | "sleep" | "signal" | "child" | "request" | "retry" | "rate_limit" | "destination_paused" | "destination_failing" | "uncertain" | "connection_missing" | "connection_rejected";
        /**
         * What a new event does while its source key has an unfinished run of the same flow.
         * @enum {string}
         */
        WhenRunning: "wait" | "skip" | "replace";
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
                /** Return only the connections that have this account, of which each app has at most one. */
                account?: string;
                /** Pagination cursor: the `next` value of the previous page. */
                after?: string;
                /** Filter by app. */
                app?: components["schemas"]["CredentialName"];
                /** Maximum number of items. A short or empty page is not necessarily the last. */
                limit?: number;
                /** Filter by status. Only `removed` lists the connections that have been disconnected or replaced. */
                status?: components["schemas"]["ConnectionStatus"];
                /** Filter by tenant. */
                tenant?: components["schemas"]["TenantName"];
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
                    "application/json": components["schemas"]["ConnectionPage"];
                };
            };
        };
    };
    show_connection: {
        parameters: {
            query: {
                /** Name or ID of the connection. Defaults to `default`. */
                connection?: string;
                /** The tenant of the connection. */
                tenant: components["schemas"]["TenantName"];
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
            query: {
                /** Name or ID of the connection. Defaults to `default`. */
                connection?: string;
                /** The tenant of the connection. */
                tenant: components["schemas"]["TenantName"];
            };
            header?: never;
            path: {
                app: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["ConnectionGrant"];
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
            query: {
                /** Name or ID of the connection. Defaults to `default`. */
                connection?: string;
                /** Also erase its records and state, and end its waiting work. It may have been disconnected or replaced already. */
                erase?: boolean;
                /** Cancel the connection's flows instead of waiting for them. */
                force?: boolean;
                /** The tenant of the connection. */
                tenant: components["schemas"]["TenantName"];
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
            query: {
                /** Name or ID of the connection. Defaults to `default`. */
                connection?: string;
                /** The tenant of the connection. */
                tenant: components["schemas"]["TenantName"];
            };
            header?: never;
            path: {
                app: string;
            };
            cookie?: never;
        };
        requestBody?: {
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
    list_schedules: {
        parameters: {
            query?: {
                /** The name or ID of a connection. Only the schedules of its app are then listed, as they apply to it. */
                connection?: string;
            };
            header?: never;
            path: {
                pack: string;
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
                    "application/json": components["schemas"]["Schedules"];
                };
            };
        };
    };
    patch_schedule: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                pack: string;
                tenant: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["ScheduleUpdate"];
            };
        };
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["TenantSchedule"];
                };
            };
        };
    };
    list_runs: {
        parameters: {
            query?: {
                /** Select runs that had not ended before this time. With `until`, these were active in between. */
                active_since?: components["schemas"]["Timestamp"];
                /** Pagination cursor: the `next` value of the previous page. */
                after?: string;
                /** Filter by the ID of a connection, such as `gmail.2`. Requires `tenant`. */
                connection?: components["schemas"]["ConnectionId"];
                /** Filter by the class of the most recent failure of the latest execution. */
                failure?: components["schemas"]["FailureClass"];
                /** Filter by the flow, schedule or route with which the run began. */
                flow?: components["schemas"]["RouteName"];
                /** Maximum number of items. A short or empty page is not necessarily the last. */
                limit?: number;
                /** Filter by pack. */
                pack?: components["schemas"]["PackName"];
                /** Select the children of this execution. */
                parent?: components["schemas"]["RunId"];
                /** Return items created at or after this time. */
                since?: components["schemas"]["Timestamp"];
                /** Filter by source key. The role `monitor` is not enough for this. */
                source_key?: string;
                /** Filter by status. */
                status?: components["schemas"]["RunStatus"];
                /** Select the runs whose request has been failing for a minute, or keeps timing out. */
                stuck?: boolean;
                /** Select runs that have this tag. The role `monitor` is not enough for this. */
                tag?: string;
                /** Filter by tenant. */
                tenant?: components["schemas"]["TenantName"];
                /** Return items created before this time. */
                until?: components["schemas"]["Timestamp"];
                /** Select runs that wait for a signal with this key. */
                waiting_for?: string;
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
                    "application/json": components["schemas"]["ListedRunPage"];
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
    follow_run: {
        parameters: {
            query?: {
                /** The `id` of the last event that the reader has handled. The header `Last-Event-ID` takes precedence. */
                cursor?: string;
                /** Leave out the emitted values, and all streams but this one. */
                stream?: components["schemas"]["FeedName"];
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
                    "text/event-stream": string;
                };
            };
        };
    };
    resolve_run: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                id: string;
            };
            cookie?: never;
        };
        requestBody: {
            content: {
                "application/json": components["schemas"]["ResolveRun"];
            };
        };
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
    create_run_token: {
        parameters: {
            query?: never;
            header?: never;
            path: {
                id: string;
            };
            cookie?: never;
        };
        requestBody?: {
            content: {
                "application/json": components["schemas"]["RunTokenRequest"];
            };
        };
        responses: {
            200: {
                headers: {
                    [name: string]: unknown;
                };
                content: {
                    "application/json": components["schemas"]["RunToken"];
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
            query?: {
                /** Fail with `conflict` instead of replacing one that exists. */
                create_only?: boolean;
            };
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
