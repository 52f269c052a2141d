"""Serves all-MiniLM-L6-v2 on loopback, at POST /v1/embeddings of the OpenAI API.

Usage: provider.py PORT CACHE. CACHE is a file that keeps the embeddings for the next run.
"""

import json
import sqlite3
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

import numpy as np  # type: ignore[import-not-found]
import onnxruntime  # type: ignore[import-not-found]
from huggingface_hub import hf_hub_download  # type: ignore[import-not-found]
from tokenizers import Tokenizer, Truncation  # type: ignore[import-not-found]

REPOSITORY = "Xenova/all-MiniLM-L6-v2"
# The model's authors cut their inputs at this many tokens.
TOKENS_MAX = 256


class Model:
    """The embedding model, with a cache on disk."""

    def __init__(self, cache: str) -> None:
        tokenizer = Tokenizer.from_file(hf_hub_download(REPOSITORY, "tokenizer.json"))
        tokenizer.truncation, tokenizer.padding = Truncation(max_length=TOKENS_MAX), None
        self.tokenizer = tokenizer.compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self.session = onnxruntime.InferenceSession(hf_hub_download(REPOSITORY, "onnx/model.onnx"), options)
        self.cache = sqlite3.connect(cache, isolation_level=None)
        self.cache.execute("PRAGMA synchronous = OFF")
        self.cache.execute("CREATE TABLE IF NOT EXISTS vectors (text TEXT PRIMARY KEY, vector BLOB)")

    def embed(self, text: str) -> list[float]:
        """Returns the mean of the tokens' vectors, scaled to length 1."""
        cached = self.cache.execute("SELECT vector FROM vectors WHERE text = ?", [text]).fetchone()
        if cached:
            vector = np.frombuffer(cached[0], np.float32)
        else:
            ids = np.array([self.tokenizer.encode(text).ids], np.int64)
            inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
            vector = self.session.run(None, inputs)[0][0].mean(axis=0)
            vector /= np.linalg.norm(vector)
            self.cache.execute("INSERT INTO vectors VALUES (?, ?)", [text, vector.tobytes()])
        return [float(number) for number in vector]


def main() -> None:
    model = Model(sys.argv[2])

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            given = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["input"]
            texts = [given] if isinstance(given, str) else given
            data = [{"index": index, "embedding": model.embed(text)} for index, text in enumerate(texts)]
            body = json.dumps({"object": "list", "data": data}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    server = HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
    print("listening", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
