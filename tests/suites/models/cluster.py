"""The cluster that tests/suites/models has started, whose folder is the working directory."""

import json
import os
import ssl
import subprocess
import time
import urllib.error
import urllib.request

REPLICAS = os.environ["REPLICAS"].split()
TLS = ssl.create_default_context(cafile="r1/tls/root.pem")


def palyra(*words):
    return json.loads(subprocess.check_output(["bin/palyra", *words, "-o", "json"]))


def asking(text):
    return [{"role": "user", "content": text}]


def chat(model, text, replica=0, headers=(), **fields):
    """The open response, whatever its status. Like any client, this one tries again after an election."""
    body = json.dumps({"model": model, "messages": asking(text), **fields}).encode()
    headers = {"Authorization": f"Bearer {os.environ['TOKEN']}", **dict(headers)}
    request = urllib.request.Request(f"{REPLICAS[replica]}/chat/completions", body, headers)

    def attempt():
        try:
            return urllib.request.urlopen(request, context=TLS, timeout=180)
        except urllib.error.HTTPError as refusal:
            return None if refusal.status == 503 else refusal

    return until(attempt)


def until(look):
    """Polls for what no event announces, and returns it."""
    deadline = time.monotonic() + 180
    while not (found := look()):
        assert time.monotonic() < deadline, "it did not come about"
        time.sleep(0.05)
    return found
