"""The servers that the tools of tests/suites/egress call: DNS, HTTPS, and gRPC where its library is installed."""
import contextlib
import http.server
import pathlib
import socket
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

ADDRESS = sys.argv[1]


def serve_dns(udp):
    """Every name has ADDRESS, but `turn.test` has it only once, and loopback from then on."""
    turned = False
    while True:
        query, client = udp.recvfrom(512)
        question = query[12:query.index(0, 12) + 5]
        answer = b""
        if question.endswith(b"\0\1\0\1"):
            turns = question.lower().startswith(b"\4turn")
            answer = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton("127.0.0.1" if turns and turned else ADDRESS)
            turned |= turns
        udp.sendto(query[:2] + b"\x81\x80\0\1\0" + bytes([bool(answer)]) + bytes(4) + question + answer, client)


class Files(http.server.SimpleHTTPRequestHandler):
    """Serves the folder `www`; under the name `api.test` only for the current token."""

    def __init__(self, *arguments):
        super().__init__(*arguments, directory="www")

    def do_GET(self):
        print(self.headers["Host"], self.path, self.headers["Authorization"] is not None, flush=True)
        if self.headers["Host"].startswith("api.test") and self.headers["Authorization"] != expected():
            self.send_error(401)
        elif self.path == "/hang":
            self.rfile.read(1)
            print("hung up", flush=True)
        elif self.path.startswith("/to/"):
            self.reply(302, {"Location": self.path.removeprefix("/to/")})
        elif self.path == "/imitate":
            self.reply(403, {"Palyra-Egress-Code": "E1302", "Palyra-Egress-Rule": "hosts"})
        elif self.path == "/endless":
            self.reply(200, {})
            with contextlib.suppress(OSError):
                while True:
                    self.wfile.write(b"more " * 4096)
        else:
            super().do_GET()

    def reply(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def end_headers(self):
        self.send_header("X-Echo", self.headers["Authorization"] or "none")
        super().end_headers()


def expected():
    return "Bearer " + pathlib.Path("token").read_text().strip()


def start_grpc():
    try:
        import grpc
    except ImportError:
        return None

    def greet(_, call):
        return b"hello" if dict(call.invocation_metadata()).get("authorization") == expected() else b"stranger"

    service = grpc.method_handlers_generic_handler("Test", {"Greet": grpc.unary_unary_rpc_method_handler(greet)})
    server = grpc.server(ThreadPoolExecutor(), [service])
    identity = [pathlib.Path(name).read_bytes() for name in ("server.key", "server.pem")]
    server.add_secure_port(f"{ADDRESS}:8443", grpc.ssl_server_credentials([identity]))
    server.start()
    return server


dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind(("127.0.0.1", 53))
threading.Thread(target=serve_dns, args=[dns], daemon=True).start()
grpc_server = start_grpc()
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("server.pem", "server.key")
https = http.server.ThreadingHTTPServer((ADDRESS, 443), Files)
https.socket = tls.wrap_socket(https.socket, server_side=True, do_handshake_on_connect=False)
print("ready", flush=True)
https.serve_forever()
