// Fetches https://api.example/ through the proxy at $PORT, trusting $CA.
const ca = require("fs").readFileSync(process.env.CA);
require("http")
  .request({ host: "127.0.0.1", port: process.env.PORT, method: "CONNECT", path: "api.example:443" })
  .on("connect", (_, socket) =>
    require("https").get({ host: "api.example", socket, ca, agent: false }, (body) => body.pipe(process.stdout)))
  .end();
