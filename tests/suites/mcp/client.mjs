// Drives the official TypeScript client, with the same input and output as client.py.
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";
import { StreamableHTTPClientTransport } from "@modelcontextprotocol/sdk/client/streamableHttp.js";

const server = JSON.parse(readFileSync(process.argv[2], "utf8")).mcpServers.palyra;
const transport = server.type === "stdio"
  ? new StdioClientTransport(server)
  : new StreamableHTTPClientTransport(new URL(server.url), { requestInit: { headers: server.headers } });
let revision;
const setRevision = transport.setProtocolVersion?.bind(transport);
transport.setProtocolVersion = (agreed) => {
  revision = agreed;
  setRevision?.(agreed);
};
const client = new Client({ name: "test", version: "1" });
await client.connect(transport);
console.log(revision, ...(await client.listTools()).tools.map((tool) => tool.name));
for await (const line of createInterface({ input: process.stdin })) {
  const [, name, input] = line.match(/^(\S+) (.*)$/);
  try {
    const result = await client.callTool({ name, arguments: JSON.parse(input) });
    console.log(result.isError ? "error" : "ok", result.content[0].text);
  } catch (error) {
    console.log("broken", JSON.stringify(error.message));
  }
}
await client.close();
