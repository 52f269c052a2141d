"""`Client`: the generated calls, and helpers that wait for work and follow the journal."""

from __future__ import annotations

import itertools
import math
import os
import re
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from palyra import models
from palyra.api import Api
from palyra.errors import ApiError, JobFailed, RowsLost, Unreachable, WaitTimeout
from palyra.transport import Transport

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")

ENDED = ("succeeded", "failed", "cancelled", "timed_out", "rejected", "refused", "session_lost", "lost")
POLL_MS = 20_000


class Client(Api):
    """A connection to a cluster. Threads and forked processes may share it.

    endpoints: the replicas' HTTP addresses, as a list or with commas. Default: PALYRA_ENDPOINTS.
    token: an API token. Default: PALYRA_TOKEN.
    cacert: a file with the output of `palyra ca export`. Default: PALYRA_CACERT, or the system's trust store.
    timeout: the seconds for which a replica may be silent before the next one is tried.
    retry_for: the seconds for which a call is retried. Each replica is tried at least once.
    raw_json: return the inputs and results of jobs, runs and rollouts as `RawJson`, with their exact text.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        token: str | None = None,
        cacert: str | os.PathLike[str] | None = None,
        *,
        timeout: float = 15,
        retry_for: float = 60,
        raw_json: bool = False,
    ) -> None:
        endpoints = os.environ.get("PALYRA_ENDPOINTS", "") if endpoints is None else endpoints
        addresses = re.findall(r"[^\s,\ufeff]+", endpoints if isinstance(endpoints, str) else ",".join(endpoints))
        if not addresses:
            raise ValueError("no replica is known; pass endpoints, or set PALYRA_ENDPOINTS to HOST:7440,HOST:7440")
        token = (os.environ.get("PALYRA_TOKEN", "") if token is None else token).strip("\ufeff \t\r\n")
        if not re.fullmatch(r"[!-~]+", token):
            raise ValueError("the token is missing or malformed; set PALYRA_TOKEN to one from `palyra token create`")
        trust = cacert or os.environ.get("PALYRA_CACERT")
        try:
            tls = ssl.create_default_context(cadata=certificates(Path(trust).expanduser()) if trust else None)
        except (OSError, ValueError) as error:
            raise ValueError(f"cannot read certificates from {trust}: {error}; see `palyra ca export`") from error
        self._transport = Transport(addresses, token, tls, timeout, retry_for, raw_json)
        self._heartbeat_ms = int(min(60, max(1, timeout / 3)) * 1000)
        super().__init__(self._transport)

    def close(self) -> None:
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def invoke(
        self,
        node: str,
        capability: str,
        payload: Any = None,
        *,
        timeout: float | None = None,
        idempotency_key: str | None = None,
    ) -> Any:
        """Runs a capability on a node and returns its result, or raises `JobFailed`.

        `timeout` is the job's time limit in seconds. Default: that of the capability.
        """
        limit = None if timeout is None else math.ceil(timeout * 1000)
        started = self.job.invoke(
            device_id=node, capability=capability, payload=payload, timeout_ms=limit, idempotency_key=idempotency_key
        )
        job = self.wait_for_job(present(started["dispatch"])["id"])
        if job["state"] != "succeeded":
            raise JobFailed(job)
        return job["result"]

    def wait_for_job(self, id: str, timeout: float | None = None) -> models.dispatch.DispatchInfo:
        """Returns the job once it has ended, or raises `WaitTimeout` after `timeout` seconds."""
        return wait(f"job {id}", timeout, lambda ms, _: self.job.wait(id, wait_ms=ms)["dispatch"])

    def wait_for_run(self, id: str, timeout: float | None = None) -> models.run.RunInfo:
        """Returns the run once it has ended, or raises `WaitTimeout` after `timeout` seconds."""
        return wait(f"run {id}", timeout, lambda ms, _: self.run.wait(id, wait_ms=ms)["run"])

    def wait_for_rollout(self, rollout: str, timeout: float | None = None) -> models.rollout.RolloutInfo:
        """Returns the rollout once it has ended or is paused, or raises `WaitTimeout` after `timeout` seconds."""

        def poll(ms: int, last: models.rollout.RolloutInfo | None) -> models.rollout.RolloutInfo | None:
            if last is None:
                return self.rollout.get_rollout(rollout)["rollout"]
            return self.rollout.get_rollout(last["id"], wait_ms=ms, known_revision=last["revision"])["rollout"]

        return wait(f"rollout {rollout}", timeout, poll, (*ENDED, "paused"))

    def follow(self, after: str | None = None, *, action_prefix: str | None = None) -> Iterator[models.journal.Row]:
        """Yields journal rows for ever, each once and in order, also through failovers.

        `after` is a row's cursor as `INDEX.ORDINAL`. Default: now. Raises `RowsLost` if rows were trimmed.
        """
        batches = self._batches(after, action_prefix)
        # Reading the first message fixes the meaning of "now" before the caller goes on.
        return itertools.chain(next(batches), itertools.chain.from_iterable(batches))

    def _batches(self, after: str | None, action_prefix: str | None) -> Iterator[list[models.journal.Row]]:
        cluster_id = None
        while True:
            heard = False
            try:
                for message in self.journal.stream_events(
                    after=after, cluster_id=cluster_id, action_prefix=action_prefix, heartbeat_ms=self._heartbeat_ms
                ):
                    heard = True
                    if "gap" in message:
                        raise RowsLost(f"the journal no longer has all rows after {after}")
                    if "caught_up" in message:
                        cluster_id = message["caught_up"]["cluster_id"]
                    if body := message.get("rows") or message.get("caught_up") or message.get("heartbeat"):
                        after = "{index}.{ordinal}".format_map(present(body["cursor"]))
                        yield message["rows"]["rows"] if "rows" in message else []
            except (ApiError, Unreachable) as error:
                if not heard or (isinstance(error, ApiError) and not error.problem.get("retryable")):
                    raise


def certificates(file: Path) -> str:
    """The PEM blocks of a file, which PowerShell may have saved as UTF-16."""
    data = file.read_bytes()
    text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "latin-1")
    blocks = re.findall(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", text, re.DOTALL)
    # With no certificate, `ssl` would trust the system's store instead.
    if not blocks:
        raise ValueError("it has none")
    return "\n".join(blocks)


def present(value: T | None) -> T:
    if value is None:
        raise Unreachable("the replica's response is incomplete")
    return value


def wait(what: str, timeout: float | None, poll: Callable[[int, Any], T | None], ended: Sequence[str] = ENDED) -> T:
    """Repeats a long poll, which gets the milliseconds to wait and its previous result."""
    until = time.monotonic() + (math.inf if timeout is None else timeout)
    record: Any = None
    while True:
        found = record = present(poll(int(max(0, min(POLL_MS, (until - time.monotonic()) * 1000))), record))
        if record["state"] in ended:
            return found
        if time.monotonic() >= until:
            raise WaitTimeout(f"{what} is still {record['state']} after {timeout} s")
