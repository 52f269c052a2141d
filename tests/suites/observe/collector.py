"""An OTLP/HTTP receiver on loopback that reads spans with OpenTelemetry's own decoder.

    collector.py serve KEY [PEM]   prints its port, then one JSON line for each span; with PEM it wants mutual TLS
    collector.py tree FILE TRACE   prints a trace from those lines, one path of spans a line
"""
import gzip
import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


def attributes(of):
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in of.attributes}


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
        assert self.headers["X-Key"] == sys.argv[2]
        if self.headers["Content-Encoding"] == "gzip":
            body = gzip.decompress(body)
        request = ExportTraceServiceRequest.FromString(body)
        size = request.ByteSize()
        request.DiscardUnknownFields()
        assert request.ByteSize() == size, "a field is none of OTLP's"
        for group in request.resource_spans:
            for span in group.scope_spans[0].spans:
                assert 0 < span.start_time_unix_nano <= span.end_time_unix_nano and span.kind
                line = {"trace": span.trace_id.hex(), "id": span.span_id.hex(), "parent": span.parent_span_id.hex(), "name": span.name}
                print(json.dumps({**line, **attributes(group.resource), **attributes(span)}), flush=True)
        self.send_response(200)
        self.end_headers()


def tree(spans, parent, path):
    for span in spans:
        if span["parent"] == parent:
            here = f"{path} > {span['name']}@{span['service.instance.id']}"
            print(here)
            tree(spans, span["id"], here)


if sys.argv[1] == "serve":
    server = HTTPServer(("127.0.0.1", 0), Receiver)
    for pem in sys.argv[3:]:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(pem)
        tls.load_verify_locations(pem)
        tls.verify_mode = ssl.CERT_REQUIRED
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    print(server.server_port, flush=True)
    server.serve_forever()
else:
    trace = sys.argv[3]
    tree([json.loads(line) for line in open(sys.argv[2]) if trace in line], trace[:16], "caller")
