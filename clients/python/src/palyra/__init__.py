"""The client of Palyra. Start with `Client`."""

from palyra import models
from palyra.client import Client
from palyra.errors import ApiError, Error, JobFailed, RowsLost, Unreachable, WaitTimeout
from palyra.raw import RawJson

__all__ = ["ApiError", "Client", "Error", "JobFailed", "RawJson", "RowsLost", "Unreachable", "WaitTimeout", "models"]
