// An OpenID provider for the console's tests: oidc-provider with its development pages, which take any password.
//
//   node provider.mjs FOLDER PORT ALGORITHM CLIENT_AUTH REDIRECT_URI...
//
// FOLDER holds tls.crt, tls.key, and groups.json with everybody's groups. Each start makes a new signing key.
import { generateKeyPairSync } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const { default: Provider } = await import(process.env.PALYRA_OIDC_PROVIDER);
const [folder, port, alg, auth, ...redirect_uris] = process.argv.slice(2);
const file = (name) => readFileSync(`${folder}/${name}`);
const { privateKey } = alg.startsWith("ES")
  ? generateKeyPairSync("ec", { namedCurve: `P-${alg.slice(2)}` })
  : generateKeyPairSync("rsa", { modulusLength: 2048 });

const provider = new Provider(`https://127.0.0.1:${port}`, {
  clients: [{ client_id: "palyra", client_secret: "s3cret+/%:~", redirect_uris, id_token_signed_response_alg: alg, token_endpoint_auth_method: auth }],
  clientAuthMethods: [auth],
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  pkce: { required: () => true },
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  // With RS256 the claims come from the user info endpoint, otherwise in the ID token.
  conformIdTokenClaims: alg === "RS256",
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: JSON.parse(file("groups.json")) }),
  }),
});
// The development pages name a web font, which the browser must not ask for.
provider.use(async (context, next) => {
  await next();
  if (typeof context.body === "string") context.body = context.body.replace(/@import url\(.*?\);/g, "");
});
createServer({ cert: file("tls.crt"), key: file("tls.key") }, provider.callback()).listen(Number(port), "127.0.0.1");
