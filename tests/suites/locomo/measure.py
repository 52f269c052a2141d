"""Stores the turns of each LoCoMo conversation in one scope, asks its questions, and prints how much evidence is found.

Usage: measure.py DATA HOST:PORT CA_FILE, with an admin's token in PALYRA_TOKEN.
"""

import json
import os
import re
import ssl
import sys
import time
import zipfile
from collections.abc import Iterator
from http.client import HTTPSConnection
from statistics import mean
from typing import Any
from urllib.parse import urlencode

MODEL = "all-MiniLM-L6-v2"
HITS = 10
TARGETS = {"words": 55.0, "hybrid": 63.0}
# LoCoMo's category of questions that the conversation does not answer.
UNANSWERABLE = 5


def conversations(path: str) -> Iterator[dict[str, Any]]:
    """Reads either published form: a zip file with one file per conversation, or one JSON list."""
    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as archive:
            for name in sorted(archive.namelist()):
                if re.search(r"(^|/)\d+\.json$", name):
                    yield json.loads(archive.read(name))
    else:
        with open(path, encoding="utf-8") as file:
            for sample in json.load(file):
                yield {**sample["conversation"], "qa": sample["qa"]}


class Api:
    """One connection to a replica's HTTP API."""

    def __init__(self, address: str, ca_file: str) -> None:
        self.connection = HTTPSConnection(address, context=ssl.create_default_context(cafile=ca_file), timeout=120)

    def call(self, method: str, path: str, **fields: object) -> Any:
        headers = {"Authorization": f"Bearer {os.environ['PALYRA_TOKEN']}", "Content-Type": "application/json"}
        if method == "GET":
            self.connection.request(method, f"{path}?{urlencode(fields)}", headers=headers)
        else:
            self.connection.request(method, path, json.dumps(fields).encode(), headers)
        response = self.connection.getresponse()
        body = response.read()
        if response.status >= 300:
            sys.exit(f"{method} {path}: {response.status} {body.decode()}")
        return json.loads(body)


def await_vectors(api: Api) -> None:
    while (status := api.call("GET", "/v1/memory-status"))["embedded"] != status["items"]:
        if status["problem"]:
            sys.exit(status["problem"])
        time.sleep(0.5)


def main() -> None:
    api = Api(sys.argv[2], sys.argv[3])
    api.call("PUT", "/v1/memory-model", model=MODEL)
    shares: dict[str, list[float]] = {method: [] for method in TARGETS}
    items = 0
    for number, conversation in enumerate(conversations(sys.argv[1]), 1):
        api.call("POST", "/v1/memory/forget", all=True)
        turns = [turn for name, value in conversation.items() if re.fullmatch(r"session_\d+", name) for turn in value]
        stored = {}
        for turn in turns:
            item = api.call("POST", "/v1/memory", text=f"{turn['speaker']}: {turn['text']}")["item"]
            stored[turn["dia_id"]] = item["id"]
        items += len(stored)
        await_vectors(api)
        for question in conversation["qa"]:
            evidence = {stored[turn] for turn in question.get("evidence", []) if turn in stored}
            if question["category"] == UNANSWERABLE or not evidence:
                continue
            for method, found in shares.items():
                words_only = json.dumps(method == "words")
                answer = api.call("GET", "/v1/recall", query=question["question"], limit=HITS, words_only=words_only)
                if answer["method"] != method:
                    sys.exit(f"a recall did not use the model: {answer['note']}")
                found.append(len(evidence & {hit["item"]["id"] for hit in answer["hits"]}) / len(evidence))
        print(f"conversation {number}: {len(stored)} turns", file=sys.stderr)
    print(f"{items} items, {len(shares['words'])} questions; evidence among the first {HITS} hits:")
    percent = {method: 100 * mean(found) for method, found in shares.items()}
    for method, target in TARGETS.items():
        print(f"  {method:6}  {percent[method]:.1f} %  (target {target:.0f} %)")
    sys.exit(14 if any(percent[method] < target for method, target in TARGETS.items()) else 0)


if __name__ == "__main__":
    main()
