"""Encodes and decodes JSON in which inputs and results stay text, so that `1.10` does not become `1.1`."""

from __future__ import annotations

import json
import re
import uuid
from dataclasses import dataclass
from enum import Enum
from typing import Any

# Finds the end of a value without converting its numbers. `int` refuses NaN and Infinity, which are not JSON.
SCANNER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=int)
DECODER = json.JSONDecoder()
SEPARATORS = re.compile(r"[\s,:]*")


@dataclass(frozen=True)
class RawJson:
    """The text of one JSON value, which the client neither parses nor rewrites."""

    text: str

    def __post_init__(self) -> None:
        try:
            SCANNER.decode(self.text)
        except ValueError as error:
            raise ValueError(f"RawJson takes the text of one JSON value: {error}") from None


def encode(body: Any) -> bytes:
    mark, texts = uuid.uuid4().hex, []

    def default(value: object) -> Any:
        if isinstance(value, RawJson):
            texts.append(value.text)
            return mark
        if isinstance(value, Enum):
            return value.value
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")

    parts = json.dumps(body, allow_nan=False, separators=(",", ":"), default=default).split(f'"{mark}"')
    text = "".join(part + raw for part, raw in zip(parts, [*texts, ""], strict=True))
    # UTF-8 cannot hold a lone surrogate. Python's escape for it is also JSON's.
    return text.encode(errors="backslashreplace")


def decode(data: bytes, raw: dict[str, Any] | None) -> Any:
    """`raw` names the fields to return as `RawJson`, such as `{"dispatch": {"result": True}}`. Lists add no level."""
    value = json.loads(data, parse_int=str if raw else None)
    # The text is valid by now, so `read` can skip separators without checking them.
    return read(data.decode().lstrip(), 0, raw)[0] if raw else value


def read(text: str, start: int, raw: Any) -> tuple[Any, int]:
    """Returns the value at `start`, and its end."""
    if raw is True:
        end = SCANNER.raw_decode(text, start)[1]
        return RawJson(text[start:end]), end
    if not raw or text[start] not in "[{":
        return DECODER.raw_decode(text, start)
    items: list[Any] = []
    end = start + 1
    while text[end := skip(text, end)] not in "]}":
        if text[start] == "[":
            item, end = read(text, end, raw)
        else:
            key, end = DECODER.raw_decode(text, end)
            value, end = read(text, skip(text, end), raw.get(key))
            item = key, value
        items.append(item)
    return items if text[start] == "[" else dict(items), end + 1


def skip(text: str, start: int) -> int:
    match = SEPARATORS.match(text, start)
    return match.end() if match else start
