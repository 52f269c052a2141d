"""A mock of the OIDC issuers of GitHub Actions and GitLab CI, with the claims that they document.

    issuer.py CERTIFICATE KEY

It listens on loopback and prints its port. The issuers are /github and /gitlab. GET /NAME/token?audience=AUD responds
like GitHub's runner. Any other parameter replaces a claim, and `age` dates the token back by that many seconds.
The RSA key of its certificate also signs the tokens.
"""

import base64
import json
import ssl
import subprocess
import sys
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

CERTIFICATE, KEY = sys.argv[1:]
CLAIMS: dict[str, dict[str, object]] = {
    "github": {
        "sub": "repo:acme/web:ref:refs/heads/main",
        "repository": "acme/web",
        "repository_id": "4711",
        "repository_owner": "acme",
        "repository_owner_id": "65",
        "ref": "refs/heads/main",
        "ref_type": "branch",
        "event_name": "push",
        "workflow_ref": "acme/web/.github/workflows/release.yml@refs/heads/main",
        "runner_environment": "self-hosted",
    },
    "gitlab": {
        "sub": "project_path:acme/web:ref_type:branch:ref:main",
        "project_path": "acme/web",
        "project_id": "4711",
        "namespace_path": "acme",
        "namespace_id": "65",
        "ref": "main",
        "ref_type": "branch",
        "ref_path": "refs/heads/main",
        "ref_protected": "true",
        "pipeline_source": "push",
        "runner_id": 1,
    },
}


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*arguments: str, text: str = "") -> bytes:
    return subprocess.run(["openssl", *arguments], input=text.encode(), stdout=subprocess.PIPE, check=True).stdout


def public_key() -> dict[str, str]:
    modulus = openssl("rsa", "-in", KEY, "-noout", "-modulus").decode().partition("=")[2]
    return {"kty": "RSA", "alg": "RS256", "use": "sig", "kid": "1", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}


def mint(issuer: str, name: str, query: dict[str, str]) -> str:
    issued = int(time.time()) - int(query.pop("age", 0))
    standard = {"iss": issuer, "aud": query.pop("audience"), "jti": str(uuid.uuid4())}
    claims = CLAIMS[name] | standard | {"iat": issued, "nbf": issued - 5, "exp": issued + 300} | query
    header = {"typ": "JWT", "alg": "RS256", "kid": "1"}
    signed = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
    return signed + "." + encode(openssl("dgst", "-sha256", "-sign", KEY, text=signed))


class Issuer(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        url = urlsplit(self.path)
        name, _, route = url.path.removeprefix("/").partition("/")
        issuer = f"https://{self.headers['Host']}/{name}"
        if route == ".well-known/openid-configuration":
            self.respond({"issuer": issuer, "jwks_uri": f"{issuer}/keys"})
        elif route == "keys":
            self.respond({"keys": [public_key()]})
        elif route == "token" and self.headers["Authorization"] == "Bearer runner":
            self.respond({"value": mint(issuer, name, dict(parse_qsl(url.query)))})
        else:
            self.send_error(403)

    def respond(self, document: object) -> None:
        body = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


with ThreadingHTTPServer(("127.0.0.1", 0), Issuer) as server:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATE, KEY)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    print(server.server_port, flush=True)
    server.serve_forever()
