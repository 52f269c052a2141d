"""The exceptions of the client."""

from __future__ import annotations

from typing import Any

from palyra import models


class Error(Exception):
    """The base of all exceptions that the cluster or the network causes."""

    unknown = False
    """Whether a write may have taken effect. Repeat it with `idempotency_key` to learn its outcome."""
    idempotency_key: str | None = None


class ApiError(Error):
    """A replica refused the call."""

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        super().__init__(status, problem)
        self.status = status
        self.problem = problem
        self.code: str = problem["code"]
        self.next: str = problem.get("next", "")
        self.unknown = bool(problem.get("unknown"))

    def __str__(self) -> str:
        return f"{self.code}: {self.problem.get('detail', '')}" + (f"; next: {self.next}" if self.next else "")


class Unreachable(Error):
    """No replica answered, or a stream broke."""


class WaitTimeout(Error, TimeoutError):
    """The wait ended before the work did. The work continues."""


class RowsLost(Error):
    """The journal no longer has some of the rows that were asked for."""


class JobFailed(Error):
    """A job ended without success."""

    def __init__(self, job: models.dispatch.DispatchInfo) -> None:
        super().__init__(job)
        self.job = job

    def __str__(self) -> str:
        job = self.job
        cause = f": {job['error_message']}" if job["error_message"] else ""
        return f"job {job['id']} on {job['device_name']} ended as {job['state']}{cause}"
