"""A scripted MCP server for mcp_servers.rs. It writes notes to files in its working directory."""

import json
import os
import signal
import subprocess
import sys
import time

STATELESS = sys.argv[1:] == ["stateless"]
VERSION = "io.modelcontextprotocol/protocolVersion"
tools = ["sayHello", "fail", "crash", "hang", "wait", "garbage", "huge", "grow", "detach", "hidden"]
may_notify = not STATELESS


def send(**message):
    print(json.dumps({"jsonrpc": "2.0", **message}), flush=True)


def note(name, text):
    with open(name, "a") as file:
        print(text, file=file)


def call(name, params):
    """Returns the text of the tool's result, or None to leave the call unanswered."""
    note("calls", name)
    if name == "crash":
        sys.exit("out of cheese")
    if name == "hang":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        time.sleep(600)
    if name == "wait":
        return None
    if name == "garbage":
        sys.stdout.buffer.write(b"Listening!\n\xff\xfe{\n[1]\n" + b"x" * 5_000_000 + b"\n")
    if name == "huge":
        return "x" * 5_000_000
    if name == "grow":
        tools.append("grown")
        if may_notify:
            send(method="notifications/tools/list_changed")
    if name == "detach":
        child = subprocess.Popen(["/bin/sleep", "600"], start_new_session=True)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        return f"{os.getpid()} {child.pid}"
    return f"hello {params['arguments'].get('who')} {os.environ.get('GIVEN')} {os.environ.get('SECRET')}"


for line in sys.stdin:
    message = json.loads(line)
    method, params, request = message.get("method"), message.get("params", {}), message.get("id")
    if method == "notifications/cancelled":
        note("cancelled", params["requestId"])
    elif request is None:
        pass
    elif STATELESS and params.get("_meta", {}).get(VERSION) != "2026-07-28":
        send(id=request, error={"code": -32022, "message": "Unsupported protocol version"})
    elif method == "initialize":
        send(id=request, result={"protocolVersion": "2025-06-18", "capabilities": {"tools": {}}})
    elif method == "server/discover":
        send(id=request, result={"supportedVersions": ["2026-07-28"], "capabilities": {"tools": {"listChanged": True}}})
    elif method == "subscriptions/listen":
        may_notify = params["notifications"]["toolsListChanged"]
    elif method == "tools/list":
        start = int(params.get("cursor", 0))
        schema = {"type": "object", "properties": {"who": {"type": "string"}}}
        hints = {"idempotentHint": True, "readOnlyHint": True}
        common = {"description": "Does it.\n\nAt length.", "inputSchema": schema, "annotations": hints}
        page = {"tools": [{"name": name, **common} for name in tools[start : start + 4]]}
        send(id=request, result={**page, "nextCursor": str(start + 4)} if start + 4 < len(tools) else page)
    elif method == "tools/call":
        text = call(params["name"], params)
        if text is not None:
            send(result={"content": [{"type": "text", "text": text}], "isError": params["name"] == "fail"}, id=request)
    else:
        send(id=request, result={})

# After `detach`, only SIGKILL ends this server.
if signal.getsignal(signal.SIGTERM) == signal.SIG_IGN:
    time.sleep(600)
