"""Counts orders in Redis. A POST adds one."""

import os
import signal
import socket
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

PASSWORD = Path(os.environ["PASSWORD_FILE"]).read_bytes()


def add_orders(count: int) -> int:
    """Returns the new total."""
    with socket.create_connection(("cache", 6379), timeout=5) as connection:
        connection.sendall(b"*2\r\n$4\r\nAUTH\r\n$%d\r\n%s\r\n" % (len(PASSWORD), PASSWORD))
        connection.sendall(b"INCRBY orders %d\r\n" % count)
        replies = connection.makefile("rb")
        replies.readline()
        return int(replies.readline()[1:])


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(add_orders(0))

    def do_POST(self) -> None:
        self.respond(add_orders(1))

    def respond(self, orders: int) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{os.environ['CITY']} has {orders} orders\n".encode())


# The first process of a container ignores a signal that it does not handle.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
HTTPServer(("127.0.0.1", 8081), Handler).serve_forever()
