"""Serves localstripe on a loopback port, with the idempotency keys that it lacks.

Usage: python localstripe_server.py PORT

As at Stripe, a request with a known key gets the first response. A customer with the description `conflict` is refused
once with 409. `GET /stats` counts the requests that were answered in these two ways.
"""

import sys

from aiohttp import web
from localstripe.resources import store
from localstripe.server import app

responses = {}
conflicts = set()
stats = {"replayed": 0, "conflicts": 0}


@web.middleware
async def idempotency(request, handler):
    if request.path == "/stats":
        return web.json_response(stats)
    key = request.headers.get("Idempotency-Key")
    if request.method != "POST" or key is None:
        return await handler(request)
    # Nothing after this waits for the network, so requests do not interleave.
    body = await request.read()
    if b"description=conflict" in body and key not in conflicts:
        conflicts.add(key)
        stats["conflicts"] += 1
        return web.json_response({"error": {"type": "idempotency_error"}}, status=409)
    if key in responses:
        stats["replayed"] += 1
    else:
        response = await handler(request)
        responses[key] = (response.status, response.body)
    status, body = responses[key]
    return web.Response(status=status, body=body, content_type="application/json")


# localstripe would share one file in /tmp between all of its instances.
store.dump_to_disk = lambda: None
app.middlewares.insert(0, idempotency)
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=None)
