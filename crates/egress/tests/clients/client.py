"""Fetches https://api.example/ through the proxy at $PORT, trusting $CA with the strict checks of Python 3.13."""
import http.client
import os
import ssl

context = ssl.create_default_context(cafile=os.environ["CA"])
context.verify_flags |= ssl.VERIFY_X509_STRICT
connection = http.client.HTTPSConnection("127.0.0.1", int(os.environ["PORT"]), context=context)
connection.set_tunnel("api.example", 443)
connection.request("GET", "/")
print(connection.getresponse().read().decode())
