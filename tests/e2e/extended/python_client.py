"""Uses the package `forebay_client`, which python_client.rs has generated, against a host.

Arguments: the host's URL, its admin token, the address at which it expects the destination `app`, and the secret
that signs notifications.
"""

import datetime
import importlib
import pkgutil
import queue
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import forebay_client
import httpx
from forebay_client import AuthenticatedClient, models
from forebay_client.api.access import create_token
from forebay_client.api.connections import (
    create_connection_link,
    list_connections,
    remove_connection,
    set_connection,
    show_connection,
)
from forebay_client.api.credentials import set_credential
from forebay_client.api.host import metrics
from forebay_client.api.messages import send_messages
from forebay_client.api.packs import install_pack
from forebay_client.api.runs import cancel_run, list_runs, send_signal, show_run, start_run
from forebay_client.api.tenants import delete_tenant, set_tenant
from forebay_client.types import File
from standardwebhooks import Webhook

URL, ADMIN_TOKEN, ADDRESS, SECRET = sys.argv[1:]
TENANT = "acme"
KEY = "a-key-that-works"
WAIT_SECONDS = 60

notifications = queue.Queue()


class Peer(BaseHTTPRequestHandler):
    """The provider that checks keys, and the application's receiver of notifications."""

    def do_GET(self):
        self.respond(200 if self.headers["authorization"] == f"Bearer {KEY}" else 401)

    def do_POST(self):
        notifications.put((self.rfile.read(int(self.headers["content-length"])), dict(self.headers)))
        self.respond(200)

    def respond(self, status):
        self.send_response(status)
        self.send_header("content-length", "0")
        self.end_headers()


def expect(kind, value):
    """Checks a type, because a generated client returns errors, and the raw JSON of what it cannot parse."""
    assert isinstance(value, kind), f"expected {kind}, got {value!r}"
    return value


def connect(token):
    return AuthenticatedClient(URL, token, raise_on_unexpected_status=True, timeout=2 * WAIT_SECONDS)


def next_notification(kind):
    """Returns the data of the next notification, which must be signed and of this kind."""
    body, headers = notifications.get(timeout=WAIT_SECONDS)
    return kind.from_dict(Webhook(SECRET).verify(body, headers)).data


def check_completeness():
    for module in pkgutil.walk_packages(forebay_client.__path__, "forebay_client."):
        importlib.import_module(module.name)
    document = httpx.get(f"{URL}/api/v1/openapi.json", headers={"authorization": f"Bearer {ADMIN_TOKEN}"}).json()
    for methods in document["paths"].values():
        for operation in methods.values():
            assert f"forebay_client.api.{operation['tags'][0]}.{operation['operationId']}" in sys.modules, operation
    for name, schema in document["components"]["schemas"].items():
        assert hasattr(models, name) or not {"properties", "allOf", "enum"} & schema.keys(), name
    # If the client filled in defaults, this patch would reset all other keys.
    assert models.DestinationPatch(weight=2).to_dict() == {"weight": 2}
    assert models.DestinationPatch.from_dict({"uncertain": "hold"}).to_dict() == {"uncertain": "hold"}
    return document


def set_up(client):
    """Does what an operator does, and returns the application's token."""
    with open("jobs.fpk", "rb") as file:
        expect(models.InstallResponse, install_pack.sync(client=client, body=File(file), activate=True))
    form = {
        "type": "form",
        "fields": [{"name": "key"}],
        "credential": {"type": "bearer", "token": "{key}"},
        "check": f"http://{ADDRESS}/me",
    }
    app = models.CredentialSpecForm.from_dict(form)
    expect(models.Credential, set_credential.sync("crm", client=client, shared=True, body=app))
    request = models.NewToken(name="app", roles=[models.Role.APPLICATION])
    return expect(models.CreatedToken, create_token.sync(client=client, body=request)).token


def sign_up(client):
    expect(models.Tenant, set_tenant.sync(TENANT, client=client, body=models.TenantSettings()))
    link = models.LinkRequest(origin="*")
    expect(models.Link, create_connection_link.sync("crm", client=client, tenant=TENANT, body=link))

    def submit(key):
        grant = models.ConnectionGrant(fields=models.ConnectionGrantFields.from_dict({"key": key}))
        return set_connection.sync("crm", client=client, tenant=TENANT, body=grant)

    assert expect(models.ErrorBody, submit("a-wrong-key")).error.code == "unprocessable"
    assert expect(models.Connection, submit(KEY)).status == models.ConnectionStatus.READY
    assert next_notification(models.NotificationConnectionReady).app == "crm"
    [connection] = list_connections.sync(client=client, tenant=TENANT).items
    expect(datetime.datetime, connection.connected_at)


def run_jobs(client):
    def start(key, *ops):
        request = models.StartRun(pack="jobs", flow="job", input_={"ops": ops}, idempotency_key=key)
        return expect(models.StartedRun, start_run.sync(client=client, tenant=TENANT, body=request))

    def wait(run):
        return expect(models.Run, show_run.sync(run.id, client=client, wait_ms=WAIT_SECONDS * 1_000))

    script = [{"progress": {"pages": 1}}, {"wait": {"name": "go", "key": "k"}}, {"result": [1, {"a": None}]}]
    job = start("first", *script)
    repeated = start("first", *script)
    assert (job.duplicate, repeated.duplicate, repeated.id) == (False, True, job.id)
    deadline = time.monotonic() + WAIT_SECONDS
    while (run := show_run.sync(job.id, client=client, wait_ms=50)).status != models.RunStatus.WAITING:
        assert time.monotonic() < deadline, run
    assert (run.waiting.reason, run.waiting.target, run.progress) == (models.WaitReason.SIGNAL, "go", {"pages": 1})
    signal = models.SendSignal(pack="jobs", name="go", key="k")
    expect(models.SentSignal, send_signal.sync(client=client, tenant=TENANT, body=signal))
    run = wait(job)
    assert (run.status, run.result, run.waiting) == (models.RunStatus.SUCCEEDED, [1, {"a": None}], None)
    assert run.created_at <= run.finished_at
    assert next_notification(models.NotificationRunEnded).run_id == job.id

    failed = wait(start("second", {"reject_unless": "never"}))
    assert "scripted rejection" in expect(models.Failure, failed.error).message
    assert next_notification(models.NotificationRunFailed).run_id == failed.id

    cancelled = start("third", {"sleep": 86_400_000})
    expect(models.Run, cancel_run.sync(cancelled.id, client=client))
    assert wait(cancelled).status == models.RunStatus.CANCELLED
    assert next_notification(models.NotificationRunEnded).status == models.RunStatus.CANCELLED

    page = list_runs.sync(client=client, tenant=TENANT, limit=2)
    rest = list_runs.sync(client=client, tenant=TENANT, after=page.next_)
    assert [run.id for run in page.items + rest.items] == [cancelled.id, failed.id, job.id]
    message = models.SendMessage(destination="sink", body={"a": 1})
    expect(models.SendResponse, send_messages.sync(client=client, tenant=TENANT, body=message))


def read_everything(client, document):
    """Parses the response to each of the operator's reads that needs no argument but a tenant."""
    for read in [methods["get"] for methods in document["paths"].values() if "get" in methods]:
        parameters = {parameter["name"]: parameter["required"] for parameter in read.get("parameters", [])}
        if any(required and name != "tenant" for name, required in parameters.items()):
            continue
        module = sys.modules[f"forebay_client.api.{read['tags'][0]}.{read['operationId']}"]
        response = module.sync_detailed(client=client, **({"tenant": TENANT} if "tenant" in parameters else {}))
        assert response.status_code == 200 and response.parsed is not None, response
    assert "forebay_" in expect(str, metrics.sync(client=client))


def leave(client):
    expect(models.Connection, remove_connection.sync("crm", client=client, tenant=TENANT))
    assert next_notification(models.NotificationConnectionRemoved).cause == models.ConnectionCause.DISCONNECTED
    assert show_connection.sync("crm", client=client, tenant=TENANT).error.code == "not_found"
    assert delete_tenant.sync(TENANT, client=client).state == models.TenantState.DELETING


def main():
    host, _, port = ADDRESS.rpartition(":")
    threading.Thread(target=ThreadingHTTPServer((host, int(port)), Peer).serve_forever, daemon=True).start()
    document = check_completeness()
    operator = connect(ADMIN_TOKEN)
    application = connect(set_up(operator))
    sign_up(application)
    run_jobs(application)
    read_everything(operator, document)
    leave(application)


main()
