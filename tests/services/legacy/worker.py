#!/usr/bin/env python3
"""A worker that polls an inbox table, and knows nothing of work items or execution owners.

Usage: worker.py DATABASE_URL PACK LEASE_MS

Its job is to add a row to `ledger (event_id, outcome)` for each event. Needs psycopg2 or PyMySQL.
"""

import json
import signal
import sys
import time
import uuid
from urllib.parse import unquote, urlsplit

URL, PACK, LEASE_MS = urlsplit(sys.argv[1]), sys.argv[2], int(sys.argv[3])
NAME = str(uuid.uuid4())

if URL.scheme.startswith("postgres"):
    import psycopg2 as driver

    NOW = "floor(extract(epoch FROM clock_timestamp()) * 1000)"
else:
    import pymysql as driver

    NOW = "floor(unix_timestamp(now(3)) * 1000)"

CLAIMABLE = f"""(status IN ('pending', 'failed') AND retry_at <= {NOW}
    OR status = 'processing' AND claimed_at < {NOW} - {LEASE_MS})"""
POLL = f"""SELECT ordinal, id, attempts, body FROM legacy_event WHERE pack = %s AND {CLAIMABLE}
    ORDER BY received_at, ordinal LIMIT 20"""
CLAIM = f"""UPDATE legacy_event SET status = 'processing', claimed_by = %s, claimed_at = {NOW},
    attempts = attempts + 1 WHERE ordinal = %s AND {CLAIMABLE}"""
FINISH = f"""UPDATE legacy_event SET status = %s, retry_at = {NOW} + 100
    WHERE ordinal = %s AND status = 'processing' AND claimed_by = %s"""


def handle(event, attempts):
    """Returns the event's next status. The event says how it should go."""
    if event.get("freeze"):
        signal.raise_signal(signal.SIGSTOP)
    time.sleep(event.get("work_ms", 0) / 1000)
    return "failed" if attempts < event.get("failures", 0) else event.get("outcome", "processed")


def work(connection, cursor):
    cursor.execute(POLL, [PACK])
    claimed = []
    for row in cursor.fetchall():
        cursor.execute(CLAIM, [NAME, row[0]])
        if cursor.rowcount == 1:
            claimed.append(row)
    connection.commit()
    for ordinal, event_id, attempts, body in claimed:
        status = handle(json.loads(bytes(body)), attempts)
        cursor.execute(FINISH, [status, ordinal, NAME])
        if cursor.rowcount == 1 and status != "failed":
            cursor.execute("INSERT INTO ledger (event_id, outcome) VALUES (%s, %s)", [event_id, status])
        connection.commit()
    if not claimed:
        time.sleep(0.02)


connection = driver.connect(
    host=URL.hostname,
    port=URL.port,
    user=unquote(URL.username),
    password=unquote(URL.password or ""),
    database=URL.path[1:],
)
while True:
    try:
        work(connection, connection.cursor())
    except driver.OperationalError as error:  # A deadlock or lock timeout.
        print(error, file=sys.stderr)
        connection.rollback()
