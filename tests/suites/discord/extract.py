"""Prints the part of Discord's OpenAPI description that the mock needs: the requests of a few operations, without prose.

    python3 extract.py CLONE > openapi.json

CLONE is a Git clone of https://github.com/discord/discord-api-spec.
"""

import json
import subprocess
import sys

OPERATIONS = [
    "add_thread_member",
    "create_guild_application_command",
    "create_interaction_response",
    "create_message",
    "create_thread_from_message",
    "get_bot_gateway",
    "get_channel",
    "get_guild",
    "get_guild_member",
    "get_my_application",
    "get_my_user",
    "list_messages",
    "update_message",
    "update_original_webhook_message",
]


def git(*arguments):
    return subprocess.run(["git", "-C", sys.argv[1], *arguments], check=True, capture_output=True, text=True).stdout


def without_prose(node):
    """Copies a schema, and adds the schemas that it refers to to `schemas`."""
    if isinstance(node, list):
        return [without_prose(item) for item in node]
    if not isinstance(node, dict):
        return node
    name = node.get("$ref", "").rpartition("/")[2]
    if name and name not in schemas:
        schemas[name] = None
        schemas[name] = without_prose(spec["components"]["schemas"][name])
    # A property that is named "title" has a schema as its value, not a string.
    return {k: without_prose(v) for k, v in node.items() if not (k in ("title", "description") and isinstance(v, str))}


def print_table(name, table, end):
    rows = (f"{json.dumps(key)}:{json.dumps(table[key], separators=(',', ':'))}" for key in sorted(table))
    print(name + "{\n" + ",\n".join(rows) + "\n}" + end)


spec, schemas, paths = json.loads(git("show", "HEAD:specs/openapi.json")), {}, {}
for path, methods in spec["paths"].items():
    for method, operation in methods.items():
        if method != "parameters" and operation["operationId"] in OPERATIONS:
            paths.setdefault(path, {})[method] = without_prose({
                "operationId": operation["operationId"],
                "security": operation["security"],
                "parameters": methods.get("parameters", []) + operation.get("parameters", []),
                "body": operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema"),
            })
source = {
    "repository": "https://github.com/discord/discord-api-spec",
    "revision": git("rev-parse", "HEAD").strip(),
    "licence": git("show", "HEAD:LICENSE"),
}
print_table('{"source":', source, ",")
print_table('"paths":', paths, ",")
print_table('"components":{"schemas":', schemas, "}}")
