CREATE TABLE issue (
    tenant     text NOT NULL,
    connection text NOT NULL,
    id         bigint NOT NULL,
    title      text NOT NULL,
    state      text NOT NULL,
    updated_at timestamptz NOT NULL,
    PRIMARY KEY (tenant, connection, id)
);
