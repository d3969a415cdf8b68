"""Decodes OTLP trace requests from stdin with the OpenTelemetry project's own package, and prints their spans as JSON.

Concatenated Protobuf messages parse as one, with their repeated fields joined.
"""

import json
import sys

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

request = ExportTraceServiceRequest.FromString(sys.stdin.buffer.read())
spans = [
    {
        "name": span.name,
        "trace": span.trace_id.hex(),
        "id": span.span_id.hex(),
        "parent": span.parent_span_id.hex(),
        "start": span.start_time_unix_nano,
        "end": span.end_time_unix_nano,
        "events": len(span.events),
        "failed": span.status.code == span.status.STATUS_CODE_ERROR,
        **{
            attribute.key: getattr(attribute.value, attribute.value.WhichOneof("value"))
            for attribute in [*group.resource.attributes, *span.attributes]
        },
    }
    for group in request.resource_spans
    for scope in group.scope_spans
    for span in scope.spans
]
json.dump(sorted(spans, key=lambda span: span["start"]), sys.stdout)
