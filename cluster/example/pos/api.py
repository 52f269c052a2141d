"""A till that stores its sales in SQLite, and numbers its receipts in Redis. See docs/guides/applications.md."""

import json
import os
import socket
import sqlite3
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

SETTINGS = json.loads(Path(os.environ["PALYRA_SETTINGS"]).read_text(encoding="utf-8"))
PASSWORD = Path(os.environ["CREDENTIALS_DIRECTORY"], "password").read_bytes()
MIGRATIONS = [
    "CREATE TABLE sales (receipt INTEGER)",
]


def redis(command: bytes) -> bytes:
    """Sends one command, and returns the value of its one-line reply."""
    login = b"*2\r\n$4\r\nAUTH\r\n$%d\r\n%s\r\n" % (len(PASSWORD), PASSWORD)
    with socket.create_connection(("127.0.0.1", SETTINGS["redis_port"]), timeout=5) as connection:
        connection.sendall(login + command + b"\r\n")
        with connection.makefile("rb") as replies:
            replies.readline()
            reply = replies.readline()
    if not reply.startswith((b"+", b":")):
        raise ConnectionError(f"Redis replied {reply!r}")
    return reply[1:].strip()


def open_database() -> sqlite3.Connection:
    """Migrates the database. Like most applications, this one refuses the schema of a later version."""
    database = sqlite3.connect(Path.home() / "sales.db", isolation_level=None)
    (schema,) = database.execute("PRAGMA user_version").fetchone()
    if schema > len(MIGRATIONS):
        sys.exit(f"the database has schema {schema}, and this version knows only {len(MIGRATIONS)}")
    for number, migration in enumerate(MIGRATIONS[schema:], start=schema + 1):
        database.executescript(f"BEGIN; {migration}; PRAGMA user_version = {number}; COMMIT")
    return database


class Till(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        redis(b"PING")
        self.reply("ok")

    def do_POST(self) -> None:
        receipt = int(redis(b"INCR receipt"))
        DATABASE.execute("INSERT INTO sales (receipt) VALUES (?)", [receipt])
        (sales,) = DATABASE.execute("SELECT count(*) FROM sales").fetchone()
        self.reply(f"pos {os.environ['PALYRA_BUNDLE_VERSION']}, receipt {receipt}, {sales} sales")

    def reply(self, text: str) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


redis(b"PING")
DATABASE = open_database()
with HTTPServer(("127.0.0.1", 8070), Till) as server:
    server.serve_forever()
