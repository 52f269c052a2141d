#!/usr/bin/env python3
"""The tool of the stream tests. The first line of each connection selects what the server does."""

import queue
import socket
import socketserver

counts = queue.Queue()


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        mode = self.rfile.readline()
        if mode == b"echo\n":
            while piece := self.rfile.read1(65536):
                self.wfile.write(piece)
            self.wfile.write(b"bye")
        elif mode == b"sink\n":
            self.connection.shutdown(socket.SHUT_WR)
            counts.put(len(self.rfile.read()))
        elif mode == b"count\n":
            self.wfile.write(str(counts.get()).encode())
        elif mode == b"flood\n":
            while True:
                self.wfile.write(bytes(65536))


with socketserver.ThreadingTCPServer(("127.0.0.1", 8000), Handler) as server:
    server.serve_forever()
