#!/usr/bin/python3
"""A stand-in for Chromium's DevTools server. Words in the first page's URL make it misbehave.

The browser's WebSocket sends the handshake's headers as a line of JSON, and then echoes bytes. A screenshot is a PNG
header, the number of screenshots so far, and padding.
"""

import base64
import itertools
import json
import socketserver
import sys
from http.server import BaseHTTPRequestHandler

PARAMS = json.load(sys.stdin)
URL = PARAMS.get("url", "")
SHOTS = itertools.count(1)


class DevTools(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.headers["Host"] != "localhost":
            self.send_error(500)
        elif self.path == "/json/version":
            product = "x" * (2 << 20) if "hostile" in URL else "Fake/1"
            self.reply({"Browser": product, "webSocketDebuggerUrl": "ws://localhost/devtools/browser/b-1"})
        elif self.path == "/json/list":
            self.reply([{"id": "w", "type": "worker"}, {"id": "new", "type": "page"}, {"id": "old", "type": "page"}])
        elif self.path == "/devtools/browser/b-1":
            self.upgrade()
            self.wfile.write(json.dumps({"headers": dict(self.headers), "params": PARAMS}).encode() + b"\n")
            while data := self.rfile.read1():
                self.wfile.write(data)
        elif self.path == "/devtools/page/new":
            self.upgrade()
            self.rfile.read(4 + (self.rfile.read(2)[1] & 127))
            # Chromium refuses a screenshot during some navigations.
            self.wfile.write(b'\x81\x13{"id":1,"error":{}}')
            self.rfile.read(4 + (self.rfile.read(2)[1] & 127))
            if "hostile" in URL:  # During others, it never responds.
                self.rfile.read(4 + (self.rfile.read(2)[1] & 127))
            png = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR" + bytes([next(SHOTS)]) + bytes(600_000)
            image = base64.b64encode(b"<script>" if "hostile" in URL else png).decode()
            for message in ({"method": "Page.loadEventFired"}, {"id": 1, "result": {"data": image}}):
                text = json.dumps(message).encode()
                # A frame must use the shortest form of its length. No message here needs the 16-bit form.
                length = bytes([len(text)]) if len(text) < 126 else b"\x7f" + len(text).to_bytes(8, "big")
                self.wfile.write(b"\x81" + length + text)
        else:
            self.reply("from the tool")

    def reply(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def upgrade(self):
        self.send_response(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "WebSocket")
        self.send_header("Sec-WebSocket-Accept", "for-" + self.headers["Sec-WebSocket-Key"])
        self.send_header("Set-Cookie", "from=tool")
        self.end_headers()
        self.close_connection = True


if "crash" in URL:
    sys.exit(3)
with socketserver.ThreadingTCPServer(("127.0.0.1", 9222), DevTools) as server:
    print("::progress 100 ready", file=sys.stderr, flush=True)
    server.serve_forever()
