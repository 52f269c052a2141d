"""The two servers of tests/suites/install, on loopback: HTTPS for the current directory, and a CONNECT proxy."""

import http.server
import select
import socket
import ssl
import threading


class Proxy(http.server.BaseHTTPRequestHandler):
    """Leads every name to loopback, so a name that does not resolve works only through this proxy."""

    def do_CONNECT(self) -> None:
        with socket.create_connection(("127.0.0.1", int(self.path.rsplit(":", 1)[1]))) as server:
            self.send_response(200)
            self.end_headers()
            other = {server: self.connection, self.connection: server}
            while data := (ready := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                other[ready].sendall(data)


files = http.server.ThreadingHTTPServer(("127.0.0.1", 8443), http.server.SimpleHTTPRequestHandler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("server.pem")
files.socket = context.wrap_socket(files.socket, server_side=True)
threading.Thread(target=http.server.ThreadingHTTPServer(("127.0.0.1", 3128), Proxy).serve_forever).start()
print("ready", flush=True)
files.serve_forever()
