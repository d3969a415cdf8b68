"""Prints awkward requests as botocore sends and signs them, for the tests of the host's signer.

Usage, with the Python of moto's environment:
    python botocore_signatures.py > host/tenants/src/credentials/aws/botocore.jsonl

Each case has the URL as a guest may spell it, and the path and parameters that this means. Only botocore encodes those.
"""

import datetime
import json
from unittest import mock
from urllib.parse import urlsplit

from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.utils import percent_encode, percent_encode_sequence

NOW = datetime.datetime(2026, 1, 2, 3, 4, 5)
API = "https://a1b2.execute-api.eu-west-1.amazonaws.com"
S3 = "https://files.s3.eu-west-1.amazonaws.com"
TOKEN = "FwoG/session+token/of/a/role=="


def case(url, method="GET", key=None, params=(), headers=(), body="", token=None):
    parts = urlsplit(url)
    is_s3 = url.startswith(S3)
    service = "s3" if is_s3 else "execute-api"
    path = percent_encode(key, safe="/") if key else parts.path or "/"
    query = percent_encode_sequence(params)
    sent = f"{parts.scheme}://{parts.netloc}{path}{'?' if query else ''}{query}"
    request = AWSRequest(method, sent, data=body.encode())
    for name, value in headers:
        request.headers[name] = value
    credentials = Credentials("AKIDTEST", "the/secret+key", token)
    signer = (S3SigV4Auth if is_s3 else SigV4Auth)(credentials, service, "eu-west-1")
    with mock.patch("botocore.auth.get_current_datetime", return_value=NOW):
        signer.add_auth(request)
    given = {"method": method, "url": url, "headers": headers, "body": body, "token": token}
    print(json.dumps({**given, "sent": sent, "authorization": request.headers["Authorization"]}))


case(API)
case(f"{API}/a%20b/c+d/%C3%A9/e%2Ff")
case(f"{API}/a//b///c/")
case(f"{API}/arn:aws:lambda:x/$LATEST/(1)*!@,;='~")
case(f"{API}/?q=a+b&r=a%20b&s=a%2bb", params=[("q", "a b"), ("r", "a b"), ("s", "a+b")])
case(f"{API}/?b=2&a=z&a=A&a=&a-=1&B=3", params=[("b", 2), ("a", "z"), ("a", "A"), ("a", ""), ("a-", 1), ("B", 3)])
case(f"{API}/?&%c3%a9=%7E/:*,&&e=a=b&p=100%&", params=[("é", "~/:*,"), ("e", "a=b"), ("p", "100%")])
case(f"{API}:8443/a")
case(f"{API}:443/a")
case(f"{API.replace('https', 'http')}:443/a")
case(f"{API}/a", headers=[("x-a", "  one \t two   \"three  four\" "), ("x-b", "2"), ("x-b", "1"), ("x-empty", "")])
case(f"{API}/a", headers=[("x-name", "é"), ("user-agent", "test"), ("traceparent", "00")])
case(f"{API}/a", "POST", headers=[("content-type", "application/json")], body='{"é": 1}', token=TOKEN)
case(f"{API}/a", "PUT", headers=[("x-amz-content-sha256", "UNSIGNED-PAYLOAD")], body="any")
case(f"{S3}/a%20b/c+d/%c3%a9", "PUT", key="/a b/c+d/é", body="content", token=TOKEN)
case(f"{S3}/a//b/.c/", key="/a//b/.c/")
case(f"{S3}/year=2026/(1)*!@,;:$&'%7E%2F100%25", key="/year=2026/(1)*!@,;:$&'~/100%")
case(f"{S3}/?list-type=2&prefix=a+b/&delimiter=", params=[("list-type", 2), ("prefix", "a b/"), ("delimiter", "")])
case(f"{S3}/a?uploads", "POST", params=[("uploads", "")])
