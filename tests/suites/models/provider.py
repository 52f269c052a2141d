"""A provider over TLS that does what each prompt says, and what the cluster makes of it."""

import json
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cluster import chat, palyra, until

asked, released, hung_up = [], threading.Event(), threading.Event()


class Provider(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def event(self, **chunk):
        self.wfile.write(f"data:{json.dumps(chunk)}\r\n\r\n".encode())

    def refuse(self, status):
        body = json.dumps({"error": {"message": self.headers.get("Authorization", "")[:-1], "code": "theirs"}}).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.send_header("retry-after-ms", "30000")
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        asked.append((self.path, self.headers, body))
        prompt = body["messages"][0]["content"]
        if prompt.isdigit():
            return self.refuse(int(prompt))
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        self.event(choices=[{"delta": {"content": "real"}}], novel=1)
        if prompt == "wordy":
            self.event(choices=[{"delta": {"content": "ly"}}])
        elif prompt == "endless":
            try:
                self.rfile.read()
            finally:
                hung_up.set()
        elif prompt != "break":
            assert prompt != "hold" or released.wait(180)
            self.event(choices=[{"finish_reason": "stop"}], usage={"total_tokens": 7})


def key_and_fields_pass():
    answer = json.load(chat("mock", "hello", top_k=3))
    path, headers, body = asked[-1]
    key = headers["Authorization"]
    assert (path, key, body["model"], body["top_k"]) == ("/v1/chat/completions", "Bearer canary-key", "theirs", 3)
    assert (answer["model"], answer["novel"], answer["usage"]["total_tokens"]) == ("mock", 1, 7), answer
    assert json.load(chat("mock", "wordy", max_completion_tokens=1))["choices"][0]["message"]["content"] == "real"
    assert chat("stolen", "stolen").status == 502 and "stolen" not in str(asked)


def the_next_provider_answers_until_the_first_byte():
    for prompt in ["401", "429", "500", "302", "break"]:
        assert chat("mock", prompt).headers["palyra-provider"] == "spare", prompt
    events = chat("mock", "break", stream=True).read().decode()
    assert "real" in events and "E1810" in events and "[DONE]" not in events, events
    error = json.load(chat("mock", "400"))["error"]
    assert error["code"] == "theirs" and "Bearer [redacted]" in error["message"], error


def a_retry_joins():
    asked.clear()
    again = {"x-stainless-retry-count": "1"}
    first, second = chat("mock", "hold", stream=True), chat("mock", "hold", stream=True, headers=again)
    released.set()
    events = first.read()
    assert events == second.read() == chat("mock", "hold", stream=True, headers=again).read() and len(asked) == 1
    assert chat("mock", "hold", stream=True).read() != events


def settings_reach_the_provider():
    url = f"https://localhost:{sys.argv[1]}/deployments/d?api-version=2024-10-21"
    settings = ["--omit", "stream_options", "--header", "X-Title: shop", "--pass-header", "Anthropic-Beta"]
    palyra("provider", "set", "odd", "--url", url, "--loopback", "--model", "odd", *settings)
    (listed,) = [item for item in palyra("provider", "ls")["items"] if item["name"] == "odd"]
    assert (listed["url"], listed["settings"]["headers"]) == (url, ["x-title: shop"]), listed
    assert chat("odd", "hello", headers={"anthropic-beta": "b"}).status == 200
    path, headers, body = asked[-1]
    assert path == "/deployments/d/chat/completions?api-version=2024-10-21" and "stream_options" not in body
    assert [headers[name] for name in ["X-Title", "Anthropic-Beta", "Authorization"]] == ["shop", "b", None]
    assert chat("odd", "503").headers["retry-after"] == "30"


def a_client_that_hangs_up_stops_the_provider_and_pays():
    chat("mock", "endless", stream=True).close()
    assert hung_up.wait(180)
    row = until(lambda: palyra("search", "model.called", "abandoned")["items"])[0]
    assert int(row["detail"]["tokens"]) > 0, row


server, tls = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Provider), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("provider.pem", "provider.key")
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
key_and_fields_pass()
the_next_provider_answers_until_the_first_byte()
a_retry_joins()
settings_reach_the_provider()
a_client_that_hangs_up_stops_the_provider_and_pays()
