"""A web page that counts its visits in the service's own directory. See docs/guides/services.md."""

import base64
import fcntl
import hmac
import json
import os
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

VISITS = Path(os.environ["STATE_DIRECTORY"], "visits")
SETTINGS = json.loads(Path(os.environ["PALYRA_SETTINGS"]).read_text(encoding="utf-8"))
PASSWORD = Path(os.environ.get("CREDENTIALS_DIRECTORY", "/nonexistent"), "password")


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


def is_admin(authorization: str) -> bool:
    """Without a deployment there is no password, and so no admin."""
    if not PASSWORD.exists():
        return False
    return hmac.compare_digest(authorization.encode(), b"Basic " + base64.b64encode(b"admin:" + PASSWORD.read_bytes()))


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        version = os.environ["PALYRA_BUNDLE_VERSION"]
        if self.path == "/admin" and not is_admin(self.headers.get("Authorization", "")):
            self.send_error(403)
            return
        text = "ok" if self.path != "/" else f"shop {version}, visit {count_visit()}. {SETTINGS['greeting']}"
        body = f"{text}\n".encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


with HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Shop) as server:
    server.serve_forever()
