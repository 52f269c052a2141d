"""A web service that answers only requests with the token of docs/guides/egress.md."""

from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers["Authorization"] == "Bearer my-token" else 401)
        self.send_header("Content-Length", "0")
        self.end_headers()


HTTPServer(("", 8000), Handler).serve_forever()
