"""Drives the official Python client: client.py CONFIGURATION.

Prints the revision and the tools. Then reads lines of `TOOL ARGUMENTS`, and prints one line for each call.
"""

import asyncio
import json
import sys
from pathlib import Path

from mcp import Client, StdioServerParameters
from mcp.client.oauth import BearerAuth


def connect(server):
    if server["type"] == "stdio":
        return Client(StdioServerParameters(command=server["command"], args=server["args"], env=server["env"]))
    token = server["headers"]["Authorization"].removeprefix("Bearer ")
    return Client(server["url"], auth=BearerAuth(token), keep_open_on_network_error=True)


async def main(server):
    async with connect(server) as client:
        tools = (await client.list_tools()).tools
        print(client.protocol_version, *(tool.name for tool in tools), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, arguments = line.split(" ", 1)
            try:
                result = await client.call_tool(name, json.loads(arguments))
            except Exception as error:  # noqa: BLE001
                print("broken", repr(error), flush=True)
            else:
                print("error" if result.is_error else "ok", result.content[0].text, flush=True)


asyncio.run(main(json.loads(Path(sys.argv[1]).read_text())["mcpServers"]["palyra"]))
