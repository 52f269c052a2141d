// Fetches https://api.example/ through the proxy at $PORT, trusting $CA.
const https = require("node:https");
const ca = require("node:fs").readFileSync(process.env.CA);
const agent = new https.Agent({ ca, proxyEnv: { HTTPS_PROXY: `http://127.0.0.1:${process.env.PORT}` } });
https.get("https://api.example/", { agent }, (body) => body.pipe(process.stdout));
