CREATE TABLE account (
    id            text PRIMARY KEY,
    tenant        text NOT NULL UNIQUE,
    email         text NOT NULL UNIQUE,
    password_salt bytea NOT NULL,
    password_hash bytea NOT NULL
);

CREATE TABLE session (
    token_hash text PRIMARY KEY,
    account_id text NOT NULL REFERENCES account ON DELETE CASCADE,
    expires_at timestamptz NOT NULL
);

-- What the application has told its users. This stands in for email.
CREATE TABLE notice (
    id         text PRIMARY KEY,
    account_id text NOT NULL REFERENCES account ON DELETE CASCADE,
    text       text NOT NULL,
    created_at timestamptz NOT NULL
);

-- Only the pack writes to this table.
CREATE TABLE issue (
    tenant     text NOT NULL REFERENCES account (tenant) ON DELETE CASCADE,
    connection text NOT NULL,
    id         bigint NOT NULL,
    repository text NOT NULL,
    number     integer NOT NULL,
    title      text NOT NULL,
    state      text NOT NULL,
    PRIMARY KEY (tenant, connection, id)
);

GRANT SELECT, INSERT, UPDATE, DELETE ON issue TO forebay;
CREATE SCHEMA forebay_receipts AUTHORIZATION forebay;
