"""A receiver for tests/suites/notify that verifies each request with the package standardwebhooks.

receiver.py serve NAME PORT    serves in the current directory, with the secret in NAME.secret, and appends to NAME.log
receiver.py check NAME JOBS    succeeds if NAME.log has every job in the file JOBS
receiver.py replay             verifies the requests in a trace of the simulator, from standard input
"""

import json
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import patch

from standardwebhooks.webhooks import Webhook, WebhookVerificationError

Request = dict[str, Any]


class Handler(BaseHTTPRequestHandler):
    """The last part of the path selects the behaviour."""

    name = ""
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        headers = {name.lower(): value for name, value in self.headers.items()}
        behaviour = self.path.rsplit("/", 1)[-1]
        try:
            Webhook(Path(f"{self.name}.secret").read_text().strip()).verify(body, headers)
        except WebhookVerificationError:
            behaviour = "unsigned"
        if behaviour == "picky":
            behaviour = "hook" if b'"message.rejected"' in body else "rejecting"
        request = {"behaviour": behaviour, "headers": headers, "body": body.decode(), "accepted": behaviour == "hook"}
        with open(f"{self.name}.log", "a") as log:
            log.write(json.dumps(request) + "\n")
        # With this file, the test can kill the sender between the request and its response.
        hold = Path(f"{self.name}.hold")
        while hold.exists():
            Path(f"{self.name}.held").touch()
            time.sleep(0.05)
        with suppress(OSError):
            self.respond(behaviour)

    def respond(self, behaviour: str) -> None:
        statuses = {"unsigned": 401, "rejecting": 400, "moved": 307, "gone": 410, "busy": 429}
        self.send_response(statuses.get(behaviour, 200))
        self.send_header("location", "/followed")
        self.send_header("retry-after", "600" if behaviour == "busy" else "0")
        text = f"this is {self.path}".encode()
        self.send_header("content-length", str(1 << 40 if behaviour == "endless" else len(text)))
        self.end_headers()
        self.wfile.write(text)
        while behaviour == "endless":
            self.wfile.write(b"x" * 65536)


def messages(requests: Iterable[Request]) -> tuple[list[Any], int]:
    """Returns the accepted messages of an outbox without duplicates, and the number of duplicates."""
    bodies: dict[str, str] = {}
    accepted = []
    for request in requests:
        message_id = request["headers"]["webhook-id"]
        assert bodies.setdefault(message_id, request["body"]) == request["body"], f"{message_id} has two bodies"
        if request["accepted"] and message_id.count("_") > 1:
            accepted.append(message_id)
    distinct = list(dict.fromkeys(accepted))
    numbers = [int(message_id.split("_")[3]) for message_id in distinct]
    assert numbers == list(range(1, len(numbers) + 1)), f"messages are missing or out of order: {numbers}"
    return [json.loads(bodies[message_id]) for message_id in distinct], len(accepted) - len(distinct)


def check(name: str, jobs: str) -> None:
    requests = [json.loads(line) for line in Path(f"{name}.log").read_text().splitlines()]
    assert all(request["accepted"] for request in requests), "a signature was wrong"
    distinct, duplicates = messages(requests)
    got = [item["id"] for it in distinct if it["type"] == "job.failed" for item in it["data"]["items"]]
    wanted = Path(jobs).read_text().split()
    assert got == wanted, f"the receiver has the jobs {got}, and not {wanted}"
    print(f"{name}: {len(got)} failed jobs in {len(distinct)} messages; duplicates: {duplicates}")


def replay() -> None:
    requests = [json.loads(line.split(" webhook ", 1)[1]) for line in sys.stdin if " ms  webhook {" in line]
    for request in requests:
        # The library refuses a timestamp that is five minutes old, so it gets the simulated time.
        with patch("standardwebhooks.webhooks.datetime", wraps=datetime) as clock:
            clock.now.return_value = datetime.fromtimestamp(request["at_ms"] / 1000, UTC)
            Webhook(request["secret"]).verify(request["body"], request["headers"])
    events = set()
    for name in ("steady", "flaky"):
        distinct, duplicates = messages(request for request in requests if request["receiver"] == name)
        events.add(sum(it["data"]["count"] for it in distinct))
        print(f"simulated {name}: {len(distinct)} messages; duplicates: {duplicates}")
    assert len(events) == 1 and 0 not in events, f"the receivers got {events} events"
    print(f"{len(requests)} requests of the simulator verified, with {events.pop()} events for each receiver")


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        Handler.name = sys.argv[2]
        server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[3])), Handler)
        print("ready", flush=True)
        server.serve_forever()
    elif sys.argv[1] == "check":
        check(sys.argv[2], sys.argv[3])
    else:
        replay()
