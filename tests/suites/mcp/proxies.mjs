// Two proxies on loopback: proxies.mjs BALANCER_PORT PLAIN_PORT REPLICA_PORT...
//
// The balancer passes each TCP connection to the first replica that accepts it. The plain proxy serves the conformance
// suite, which takes only a URL: it adds TLS and the token in $TOKEN, and replaces the suite's fixed tools with
// calls of Palyra's.
import http from "node:http";
import https from "node:https";
import net from "node:net";
import { text } from "node:stream/consumers";

const host = "127.0.0.1";
const [balancer, plain, ...replicas] = process.argv.slice(2).map(Number);
const content = [{ type: "image", mimeType: "image/gif", data: btoa("GIF89a") }];
const standIns = {
  test_simple_text: { name: "list_nodes" },
  test_error_handling: { name: "describe_node" },
  test_image_content: { name: "invoke", arguments: { node: "example", capability: "echo", input: { content } } },
};

function pass(client, [port, ...others]) {
  if (!port) return client.destroy();
  const retry = () => pass(client, others);
  const replica = net.connect(port, host).once("error", retry);
  replica.once("connect", () => {
    replica.off("error", retry).on("error", () => {}).on("close", () => client.end());
    client.on("close", () => replica.destroy()).pipe(replica).pipe(client);
  });
}

async function forward(request, response) {
  let body = await text(request);
  const message = JSON.parse(body || "{}");
  if (message.method === "tools/call") body = JSON.stringify({ ...message, params: standIns[message.params.name] });
  const headers = { ...request.headers, authorization: `Bearer ${process.env.TOKEN}` };
  delete headers["content-length"];
  delete headers.host;
  https.request({ host, port: replicas.at(-1), path: request.url, method: request.method, headers }, (answer) => {
    answer.pipe(response.writeHead(answer.statusCode, answer.headers));
  }).on("error", () => response.destroy()).end(body);
}

net.createServer((client) => pass(client.on("error", () => {}), replicas)).listen(balancer, host, () => {
  http.createServer(forward).listen(plain, host, () => console.log("ready"));
});
