"""200 clients at once, on three replicas, want ten times what one budget has."""

import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from cluster import chat, palyra

CLIENTS, LIMIT = 200, 20_000
gate = threading.Barrier(CLIENTS)


def client(number):
    gate.wait()
    answer = json.load(chat("echo", f"/count 1000\n/slow 1\nclient {number}", number % 3))
    if "error" in answer:
        assert "budget crowd" in answer["error"]["message"], answer
        return "refused", 0
    choice, tokens = answer["choices"][0], answer["usage"]["total_tokens"]
    assert len(choice["message"]["content"].split()) < tokens
    return choice["finish_reason"], tokens


palyra("budget", "set", "crowd", "--tokens", str(LIMIT), "--per", "month")
with ThreadPoolExecutor(CLIENTS) as pool:
    outcomes, tokens = zip(*pool.map(client, range(CLIENTS)))
(budget,) = palyra("budget", "ls")["items"]
print(f"{dict(Counter(outcomes))}: {sum(tokens)} tokens delivered, {budget['spent_tokens']} of {LIMIT} charged")
assert LIMIT / 2 < sum(tokens) <= budget["spent_tokens"] <= LIMIT
palyra("budget", "rm", "crowd")
