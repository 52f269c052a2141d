"""Builds a transcript from the log of test.sh, and compares it with the transcripts of earlier releases.

A transcript maps each step, help page, OpenAPI item and metric to a JSON value. Sets, such as a command's options, are
objects, so one rule covers everything: an object may gain keys, and nothing else may change.
"""

from __future__ import annotations

import argparse
import json
import lzma
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

Transcript = dict[str, Any]

HERE = Path(__file__).resolve().parent
RECORDINGS = sorted(HERE.glob("../../released/*/transcript.json.xz"))
MISSING = object()

# Parts of strings that differ between runs.
PLACEHOLDERS = {
    "<dir>": re.escape(str(Path.cwd())),
    "<id>": r"\b[0-7][0-9A-HJKMNP-TV-Z]{25}\b",
    "<time>": r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-][\d:]+)|^1\d{12}$",
    "<version>": r"^\d+\.\d+\.\d+( \(.*\))?$",
    "<trust-domain>": r"palyra\.\w+\.internal",
    "<token>": r"^palyra_\w{32,}$",
    "<address>": r"127\.0\.0\.1:\d+",
    "<hex>": r"\b[0-9a-f]{32,}\b",
    "<pem>": r"(?s)-----BEGIN.*",
}
# The ends of the paths of fields of which only the type is compared.
VOLATILE = (
    # Sentences, which a release may reword.
    "about|description|out.detail|(error_)?message|(out|error).next|fix|problem|title|options.label",
    # Positions in the log, and counts that background work changes.
    r"(\w+_)?index|(session_)?epoch|term|revision|feature_level|crl_number|(classes|out).rows|operators_acknowledged",
    # The journal can end with the summary of denied calls, which has several rows and is written in the background.
    "out.last.ordinal",
    # Measurements, and times that are stored in the background.
    r"(last_seen_|contact_|oldest_approval_)?age_ms|(last_seen|(last_)?used|oldest)_at(_ms)?|clock_skew_ms|lag",
    r"link.(\w+_bytes|\w+_percent|round_trip_ms)|acknowledged.\w+",
    # The build, and the machine, whose full or slow disk would be a warning.
    r"out.commit|disk_\w+|facts|platform|install(_warning)?|replicas.conditions|out.warnings",
    # Random values.
    "kek_id|pin|sas|old_name_after",
)
IS_VOLATILE = re.compile(rf"\.({'|'.join(VOLATILE)})$")
TYPES = {int: "<number>", float: "<number>", list: "<list>", dict: "<object>", bool: "<boolean>"}


def normalise(value: Any, path: str = "") -> Any:
    if IS_VOLATILE.search(path):
        return TYPES.get(type(value), "<string or null>")
    if isinstance(value, dict):
        return {normalise(key): normalise(item, f"{path}.{key}") for key, item in value.items()}
    # A release may add built-in capabilities and journal classes.
    if isinstance(value, list) and path.endswith((".capabilities", ".classes")):
        return {item["name"] if isinstance(item, dict) else item: normalise(item, path) for item in value}
    if isinstance(value, list):
        return [normalise(item, path) for item in value]
    if isinstance(value, str):
        for placeholder, pattern in PLACEHOLDERS.items():
            value = re.sub(pattern, placeholder, value)
    # Milliseconds since 1970, between the years 2001 and 2286.
    return "<time>" if isinstance(value, int) and 10**12 < value < 10**13 else value


def parse(text: str) -> Any:
    """Returns the JSON value or the JSON lines of an output."""
    with suppress(ValueError):
        return json.loads(text)
    with suppress(ValueError):
        return [json.loads(line) for line in text.splitlines()] or ""
    return "<text>"


def steps(log: Path) -> Transcript:
    found: Transcript = {}
    parts = iter(log.read_text(encoding="utf-8").split("\0"))
    for name, status, out, err in zip(parts, parts, parts, parts):
        if name == "GET /openapi.json":
            found |= openapi(json.loads(out))
            continue
        name = normalise(name)
        while name in found:
            name += " (again)"
        step = {"status": int(status) if status.isdigit() else status, "out": parse(out)}
        # Standard error has progress and hints for people, which may precede an error in JSON.
        if error := re.search(r"(?ms)^\{.*^\}|^\{.*?\}$", err):
            step["err"] = parse(error[0])
        found[name] = normalise(step)
    return found


def openapi(document: Transcript) -> Transcript:
    def contract(value: Any) -> Any:
        if isinstance(value, dict):
            # Opening a schema breaks no client.
            prose = {key for key in ("description", "summary", "title") if isinstance(value.get(key), str)}
            ignored = prose | ({"additionalProperties"} if value.get("additionalProperties") is False else set())
            return {key: contract(item) for key, item in value.items() if key not in ignored}
        if isinstance(value, list) and all(isinstance(item, str) for item in value):
            return dict.fromkeys(value, True)
        if isinstance(value, list) and all("in" in item for item in value):
            return {item["name"]: contract({"required": False, **item}) for item in value}
        return list(map(contract, value)) if isinstance(value, list) else value

    groups = {**document["paths"], **document["components"]}
    return {f"openapi {group} {name}": contract(it) for group, items in groups.items() for name, it in items.items()}


def metrics(text: str) -> Transcript:
    found: Transcript = {}
    for line in text.splitlines():
        if line.startswith("# TYPE "):
            _, _, name, kind = line.split()
            family = found[f"metric {name}"] = {"type": kind, "labels": {}}
        elif not line.startswith("#"):
            family["labels"] |= dict.fromkeys(re.findall(r'[{,](\w+)="', line), True)
    return found


def output(program: Path, words: list[str]) -> str:
    return subprocess.run([program, *words], capture_output=True, text=True, check=False).stdout


def help_page(programs: Path, command: str) -> Transcript:
    """Returns the subcommands, options and arguments of a command, with their aliases and possible values."""
    program, *words = command.split()
    # The output of `palyra options` is the help page of the global options.
    words += [] if command == "palyra options" else ["--help"]
    text = output(programs / program, words)
    # Since 0.5, the help has only the daily commands, and `palyra commands` has all.
    if command == "palyra" and "palyra commands" in text:
        text = output(programs / program, ["commands"])
    usage = re.search(r"Usage: (.*)", text)
    required = re.findall(r" (--[\w-]+)", usage[1]) if usage else []
    page: Transcript = {"commands": {}, "aliases": {}, "options": {}, "arguments": {}, "required": sorted(required)}
    for title, section in re.findall(r"(?ms)^(\S[^\n]*):\n(.*?)(?=^\S|\Z)", text):
        for entry in re.split(r"(?m)^(?=  \S|      --)", "" if re.match("Example|First|Exit", title) else section):
            entry = " ".join(entry.split())
            tags = {tag: it.split(", ") for tag, it in re.findall(r"\[(alias|env|possible values)\w*: (.*?)\]", entry)}
            values = tags.get("possible values") or re.findall(r" - ([\w-]+)", entry.partition("Possible values:")[2])
            aliases, details = tags.get("alias", []), {"values": dict.fromkeys(values, True)}
            if option := re.match(r"(?:(-\w), )?(--[\w-]+)( <)?", entry):
                variables = {it.partition("=")[0]: True for it in tags.get("env", [])}
                for name in filter(None, [option[1], option[2], *aliases]):
                    page["options"][name] = {**details, "takes_value": bool(option[3]), "env": variables}
            elif title == "Arguments" and entry:
                page["arguments"][str(len(page["arguments"]) + 1)] = details
            elif entry and ("commands" in title.lower() or command == "palyra"):
                page["commands"][entry.split()[0]] = True
                page["aliases"] |= dict.fromkeys([entry.split()[0], *aliases], True)
    return page


def help_pages(programs: Path) -> Transcript:
    found: Transcript = {}
    commands = [name for name in ("palyra", "palyrad", "palyra-agent") if (programs / name).exists()]
    with ThreadPoolExecutor(2) as pool:
        while commands:
            pages = dict(zip(commands, pool.map(lambda command: help_page(programs, command), commands)))
            found |= {f"help {command}": page for command, page in pages.items()}
            commands = [f"{name} {it}" for name, page in pages.items() for it in page.pop("commands") if it != "help"]
    return found


def differences(old: Any, new: Any, path: str = "") -> Iterator[str]:
    label = path.lstrip(".") or "all"
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted(old):
            yield from differences(old[key], new.get(key, MISSING), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new)):
            yield from differences(pair[0], pair[1], f"{path}[{index}]")
    elif isinstance(old, list) and isinstance(new, list) and all(isinstance(item, str) for item in old + new):
        removed, added = [it for it in old if it not in new], [it for it in new if it not in old]
        yield f"{label}: removed {show(removed)}, added {show(added)}"
    elif type(old) is not type(new) or old != new:
        yield f"{label}: {show(old)} -> {show(new)}"


def show(value: Any) -> str:
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        return f"list of {len(value)}"
    return "missing" if value is MISSING else "object" if isinstance(value, dict) else json.dumps(value)


def compare(current: Transcript, accepted: str) -> int:
    found = []
    for file in RECORDINGS:
        recorded = json.loads(lzma.decompress(file.read_bytes()))
        for name, old in recorded.items():
            found += [f"{file.parent.name} {name}: {it}" for it in differences(old, current.get(name, MISSING))]
        print(f"{file.parent.name}: compared {len(recorded)} steps, help pages, OpenAPI items and metrics")
    problems, listed = [], set()
    for paragraph in accepted.split("\n\n"):
        for entry in re.findall(r"(?m)^[^#\n].*", paragraph):
            pattern = ".*".join(map(re.escape, entry.split("*")))
            listed |= (matches := {line for line in found if re.fullmatch(pattern, line)})
            if not matches or not paragraph.lstrip().startswith("#"):
                problems.append(f"{'no reason' if matches else 'stale'}: {entry}")
    problems += [line for line in found if line not in listed]
    print(*problems, f"{len(listed)} differences are listed in differences.txt; {len(problems)} problems", sep="\n")
    return 1 if problems else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["collect", "compare"])
    parser.add_argument("files", type=Path, nargs="+", help="logs or transcripts; later ones replace earlier steps")
    parser.add_argument("--metrics", type=Path)
    parser.add_argument("--programs", type=Path)
    parser.add_argument("--differences", type=Path, default=HERE / "differences.txt")
    args = parser.parse_args()
    current: Transcript = {}
    for file in args.files:
        current |= steps(file) if args.action == "collect" else json.loads(file.read_bytes())
    if args.action == "compare":
        return compare(current, args.differences.read_text(encoding="utf-8"))
    current |= metrics(args.metrics.read_text(encoding="utf-8")) if args.metrics else {}
    current |= help_pages(args.programs) if args.programs else {}
    print(json.dumps(current, indent=1, sort_keys=True))
    return 0


if __name__ == "__main__":
    sys.exit(main())
