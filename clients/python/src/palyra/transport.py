"""Sends requests to the replicas, with failover and retries.

A request that may have reached a replica is repeated only if it reads, or has an idempotency key. The token goes only
to the configured addresses, over verified TLS: redirects are not followed.
"""

from __future__ import annotations

import io
import json
import os
import random
import re
import ssl
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, BinaryIO
from urllib.parse import quote, unquote, urlencode, urlsplit

import urllib3
from urllib3.exceptions import ConnectTimeoutError, HTTPError, ProxyError, SSLError

from palyra.errors import ApiError, Error, Unreachable
from palyra.proxy import proxy_for
from palyra.raw import decode, encode

KEY = "Idempotency-Key"
DEFAULT_PORT = 7440


@dataclass
class Request:
    """One call. Values that are `None` are left out. `raw` names the response's fields that hold a user's JSON."""

    verb: str
    route: str
    path: dict[str, Any] = field(default_factory=dict)
    query: dict[str, Any] = field(default_factory=dict)
    header: dict[str, Any] = field(default_factory=dict)
    body: dict[str, Any] | None = None
    content: bytes | BinaryIO | None = None
    raw: dict[str, Any] | None = None

    def target(self) -> str:
        for name, value in self.path.items():
            # Such a value would address another route.
            if value is None or as_text(value) in ("", ".", ".."):
                raise ValueError(f"{name} cannot be {value!r}")
        path = self.route.format_map({name: quote(as_text(value), safe="") for name, value in self.path.items()})
        query = [(name, as_text(item)) for name, value in given(self.query).items() for item in items_of(value)]
        return f"{path}?{urlencode(query)}" if query else path

    def wait(self) -> float:
        """The seconds for which the request asks the replica to hold its response."""
        return float(self.query.get("wait_ms") or (self.body or {}).get("wait_ms") or 0) / 1000


def given(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def as_text(value: object) -> str:
    """A value as it is written in a URL. `str` alone would give an enum's name, `True` and `b'web-1'`."""
    if isinstance(value, Enum):
        return as_text(value.value)
    if isinstance(value, bytes):
        return value.decode()
    return str(value).lower() if isinstance(value, bool) else str(value)


def items_of(value: object) -> Iterable[object]:
    return value if isinstance(value, Iterable) and not isinstance(value, (str, bytes, Enum)) else [value]


def base_url(endpoint: str) -> str:
    """The URL for `HOST[:PORT][/PREFIX]`, with or without `https://`."""
    has_scheme = "://" in endpoint
    url = urlsplit(endpoint if has_scheme else f"https://{endpoint}")
    is_address = re.fullmatch(r"(\[[^]]+\]|[^:@]+)(:[0-9]{1,5})?", url.netloc)
    if url.scheme != "https" or not is_address or url.query or url.fragment:
        raise ValueError(f"{endpoint!r} is not the address of a replica; write HOST:PORT or https://HOST:PORT")
    return f"https://{url.netloc}" + ("" if url.port or has_scheme else f":{DEFAULT_PORT}") + url.path.rstrip("/")


def pool_for(proxy: str | None, tls: ssl.SSLContext) -> urllib3.PoolManager:
    if not proxy:
        return urllib3.PoolManager(ssl_context=tls, maxsize=8)
    parts = urllib3.util.parse_url(proxy)
    headers = urllib3.make_headers(proxy_basic_auth=unquote(parts.auth)) if parts.auth else None
    return urllib3.ProxyManager(parts._replace(auth=None).url, proxy_headers=headers, ssl_context=tls, maxsize=8)


def refusal(url: str, response: urllib3.BaseHTTPResponse) -> Error:
    try:
        return ApiError(response.status, json.loads(response.data))
    except (ValueError, KeyError, TypeError):
        error = Unreachable(f"{url} answered with HTTP status {response.status}, which did not come from Palyra")
        error.unknown = True
        return error


class Transport:
    """The connections to the replicas. Threads and forked processes may share it."""

    def __init__(
        self, endpoints: Sequence[str], token: str, tls: ssl.SSLContext, timeout: float, retry_for: float, raw: bool
    ) -> None:
        self._proxies = [(url, proxy_for(url)) for url in map(base_url, endpoints)]
        self._tls = tls
        self._open_pools()
        self._raw = raw
        self._token = token
        self._timeout = timeout
        self._retry_for = retry_for
        self._current = 0

    def _open_pools(self) -> None:
        self._pools = [(url, pool_for(proxy, self._tls)) for url, proxy in self._proxies]
        self._pid = os.getpid()

    def close(self) -> None:
        for _, pool in self._pools:
            pool.clear()

    def json(self, request: Request) -> Any:
        return decode(self._send(request, stream=False).data, request.raw if self._raw else None)

    def chunks(self, request: Request) -> Iterator[bytes]:
        return self._read(self._send(request, stream=True))

    def lines(self, request: Request) -> Iterator[Any]:
        rest = b""
        for chunk in self.chunks(request):
            *lines, rest = (rest + chunk).split(b"\n")
            for line in filter(bytes.strip, lines):
                value = decode(line, request.raw if self._raw else None)
                if isinstance(problem := value.get("error"), dict):
                    raise ApiError(problem.get("status", 500), problem)
                yield value

    def _read(self, response: urllib3.BaseHTTPResponse) -> Iterator[bytes]:
        try:
            with closing(response):
                yield from response.stream(1 << 16)
        except HTTPError as error:
            raise Unreachable(f"the response broke off: {error}") from error

    def _send(self, request: Request, stream: bool) -> urllib3.BaseHTTPResponse:
        """Tries the replicas in turn, starting with the one that answered last, and pauses after each round."""
        # A forked process inherits the open connections. On those, it could read the response to another process.
        if self._pid != os.getpid():
            self._open_pools()
        headers = {"Authorization": f"Bearer {self._token}", **given(request.header)}
        if KEY in request.header:
            headers.setdefault(KEY, str(uuid.uuid4()))
            if not isinstance(key := headers[KEY], str) or not (key.isascii() and key.isprintable()):
                raise ValueError(f"idempotency_key must be a text of printable ASCII characters, not {key!r}")
        content: object = request.content
        is_file = hasattr(content, "seek") and not isinstance(content, io.TextIOBase)
        if not (content is None or isinstance(content, bytes) or is_file):
            raise TypeError(f"content must be bytes or a file from open(PATH, 'rb'), not {type(content).__name__}")
        writes = request.verb != "GET"
        # An upload is named by its digest, so repeating it is harmless too.
        repeatable = not writes or KEY in headers or request.content is not None
        until, first, count = time.monotonic() + self._retry_for, self._current, len(self._pools)
        attempts, untrusted, unknown = 0, 0, False
        while True:
            index, attempts = (first + attempts) % count, attempts + 1
            outcome = self._attempt(index, request, headers, stream)
            if not isinstance(outcome, Error):
                self._current = index
                return outcome
            problem = outcome.problem if isinstance(outcome, ApiError) else {"retryable": True}
            retry = repeatable if outcome.unknown else problem.get("retryable")
            unknown |= outcome.unknown and writes
            untrusted = untrusted + 1 if "CERTIFICATE_VERIFY_FAILED" in str(outcome.__cause__) else 0
            rounds, position = divmod(attempts, count)
            pause = 0.0 if position else min(2.0, 0.05 * 2 ** min(rounds, 6)) * random.uniform(0.5, 1)
            pause = max(pause, problem.get("retry_after_ms", 0) / 1000)
            if not retry or untrusted == count or (rounds and time.monotonic() + pause >= until):
                outcome.unknown, outcome.idempotency_key = unknown, headers.get(KEY)
                raise outcome
            time.sleep(pause)

    def _attempt(
        self, index: int, request: Request, headers: dict[str, str], stream: bool
    ) -> urllib3.BaseHTTPResponse | Error:
        (url, pool), body = self._pools[index], request.content
        if request.body is not None:
            body = encode(given(request.body))
            headers = {**headers, "Content-Type": "application/json"}
        elif body is not None and not isinstance(body, bytes):
            headers = {**headers, "Content-Length": str(body.seek(0, io.SEEK_END))}
            body.seek(0)
        # A followed journal is silent for as long as nothing happens.
        read = None if request.query.get("follow") else self._timeout + request.wait()
        try:
            response = pool.request(
                request.verb,
                url + request.target(),
                body=body,
                headers=headers,
                timeout=urllib3.Timeout(connect=self._timeout, read=read),
                retries=False,
                redirect=False,
                preload_content=not stream,
            )
            return response if response.status in (200, 206) else refusal(url, response)
        except HTTPError as cause:
            untrusted = isinstance(cause, SSLError) and "CERTIFICATE_VERIFY_FAILED" in str(cause)
            hint = "; set PALYRA_CACERT to a file with the output of `palyra ca export`" if untrusted else ""
            if isinstance(cause, SSLError) and re.search("no application protocol|WRONG_VERSION_NUMBER", str(cause)):
                hint = f"; use the port of the HTTP API, which is {DEFAULT_PORT} by default"
            error = Unreachable(f"no answer from {url}: {cause}{hint}")
            error.__cause__ = cause
            error.unknown = not untrusted and not isinstance(cause, (ConnectTimeoutError, ProxyError))
            return error


class Service:
    """The base of the generated groups of calls."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport


def pages(fetch: Callable[[str | None], Mapping[str, Any]], key: str) -> Iterator[Any]:
    after = None
    while True:
        response = fetch(after)
        yield from response[key]
        if not (after := (response["page"] or {}).get("next")):
            return
