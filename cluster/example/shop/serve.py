"""A web page that counts its visits in the service's own directory. See docs/guides/services.md."""

import fcntl
import os
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

VISITS = Path(os.environ["STATE_DIRECTORY"], "visits")


def count_visit() -> int:
    """Holds the service's lock meanwhile, so that no new version or reboot interrupts the write."""
    lock = os.open(os.environ["PALYRA_LOCK"], os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_SH)
        visits = int(VISITS.read_text() or 0) + 1 if VISITS.exists() else 1
        VISITS.write_text(str(visits))
        return visits
    finally:
        os.close(lock)


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        version = os.environ["PALYRA_BUNDLE_VERSION"]
        body = b"ok\n" if self.path == "/health" else f"shop {version}, visit {count_visit()}\n".encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


with HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Shop) as server:
    server.serve_forever()
