"""Writes `palyra.api` (a method for each call) and `palyra.models` (a type for each schema) from docs/openapi.json.

The output is not committed, so it cannot fall behind the document.
"""

import itertools
import json
import keyword
import re
import shutil
from pathlib import Path
from typing import Any

Json = dict[str, Any]

HERE = Path(__file__).resolve().parent
DOCUMENT: Json = json.loads((HERE / "../../docs/openapi.json").read_text(encoding="utf-8"))
SCHEMAS: Json = DOCUMENT["components"]["schemas"]
HEADER = '"""Generated from the OpenAPI document. Do not edit."""\n\nfrom __future__ import annotations\n\n'
SCALARS = {"string": "str", "integer": "int", "number": "float", "boolean": "bool", "null": "None"}


def snake(name: str) -> str:
    """A Python name for `ListNodes`, `Idempotency-Key`, `holder.id` or `from`."""
    name = re.sub(r"\W", "_", re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name)).lower()
    return name + "_" if keyword.iskeyword(name) else name


def resolve(schema: Json) -> Json:
    found: Json = SCHEMAS[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
    return found


def annotation(schema: Json) -> str:
    if "$ref" in schema:
        return "models." + str(schema["$ref"]).rpartition("/")[2]
    if "anyOf" in schema:
        return " | ".join(map(annotation, schema["anyOf"]))
    if "enum" in schema:
        return f"Literal{schema['enum']}"
    if schema.get("type") == "array":
        return f"builtins.list[{annotation(schema['items'])}]"
    if schema.get("type") == "object":
        values = schema.get("additionalProperties")
        return f"dict[str, {annotation(values) if isinstance(values, dict) else 'Any'}]"
    return SCALARS.get(schema.get("type", ""), "Any")


def raw_fields(schema: Json) -> Json | bool:
    """Returns `True` for a user's JSON, which has no type, and otherwise the fields that lead to such values."""
    if not schema.keys() - {"description"}:
        return True
    schema = resolve(schema)
    if inner := schema.get("items") or schema.get("anyOf", [None])[0]:
        return raw_fields(inner)
    return {name: raw for name, it in schema.get("properties", {}).items() if (raw := raw_fields(it))}


def docstring(text: str, indent: str) -> str:
    text = text.strip().replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\n" + indent)
    return f'{indent}"""{text}"""\n' if text else ""


def model(name: str, schema: Json) -> str:
    fields: Json = schema.get("properties", {})
    total = set(schema.get("required", [])) == set(fields)
    if not fields or any(map(keyword.iskeyword, fields)):
        types = {field: annotation(it) for field, it in fields.items()}
        return f"{name} = TypedDict({name!r}, {types}, total={total})\n"
    text = f"class {name}(TypedDict, total={total}):\n" + docstring(schema.get("description", ""), " " * 4)
    for field, it in fields.items():
        text += f"    {field}: {annotation(it)}\n" + docstring(it.get("description", ""), " " * 4)
    return text


def write_models(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    imports = "import builtins\nfrom typing import Any, Literal, TypedDict\n\nfrom palyra import models\n\n\n"
    names = sorted(name.split(".") for name in SCHEMAS if "." in name)
    index = HEADER
    for package, members in itertools.groupby(names, lambda name: name[0]):
        text = "\n\n".join(model(name, SCHEMAS[f"{package}.{name}"]) for _, name in members)
        (folder / f"{package}.py").write_text(HEADER + imports + text, encoding="utf-8")
        index += f"from . import {package} as {package}\n"
    (folder / "__init__.py").write_text(index, encoding="utf-8")


def fields_of(operation: Json) -> list[Json]:
    """The parameters and the fields of the body, all in the form of parameters."""
    fields = [it for it in operation.get("parameters", []) if it["name"] != "Last-Event-ID"]
    body = operation.get("requestBody", {}).get("content", {}).get("application/json")
    for name, it in resolve(body["schema"]).get("properties", {}).items() if body else ():
        fields.append({"name": name, "in": "body", "schema": it, "description": it.get("description")})
    return fields


def signature(name: str, fields: list[Json], result: str, description: str, uploads: bool = False) -> str:
    """Parts of the path are positional. All other fields are optional keywords."""
    required = [f"{snake(it['name'])}: {annotation(it['schema'])}" for it in fields if it["in"] == "path"]
    optional = [
        f"{snake(it['name'])}: {annotation(it['schema']).removesuffix(' | None')} | None = None"
        for it in fields
        if it["in"] != "path"
    ]
    content = ["content: builtins.bytes | BinaryIO"] if uploads else []
    arguments = ["self", *required, *content, *(["*", *optional] if optional else [])]
    notes = "".join(f"\n{snake(it['name'])}: {it['description']}" for it in fields if it.get("description"))
    return f"    def {name}({', '.join(arguments)}) -> {result}:\n" + docstring(f"{description}\n{notes}", " " * 8)


def method(verb: str, path: str, operation: Json) -> str:
    name, fields = snake(operation["operationId"].partition("_")[2]), fields_of(operation)
    content = operation["responses"]["200"]["content"]
    if "application/json" in content:
        schema = content["application/json"]["schema"]
        read, result = "json", annotation(schema)
    elif "application/x-ndjson" in content:
        schema = content["application/x-ndjson"]["x-item-schema"]
        read, result = "lines", f"Iterator[{annotation(schema)}]"
    else:
        read, result = "chunks", "Iterator[builtins.bytes]"
    uploads = "application/octet-stream" in operation.get("requestBody", {}).get("content", {})
    request = [repr(verb.upper()), repr(path)]
    for place in ("path", "query", "header", "body"):
        if values := [f"{it['name']!r}: {snake(it['name'])}" for it in fields if it["in"] == place]:
            request.append(f"{place}={{{', '.join(values)}}}")
    request += ["content=content"] if uploads else []
    request += [f"raw={raw}"] if read != "chunks" and (raw := raw_fields(schema)) else []
    text = signature(name, fields, result, operation["description"], uploads)
    text += f"        return self._transport.{read}(Request({', '.join(request)}))\n"
    return text + (pager(name, fields, resolve(schema)) if read == "json" else "")


def pager(name: str, fields: list[Json], response: Json) -> str:
    """For a call that returns pages, a method that yields the items of all of them."""
    others = [it for it in fields if it["name"] != "after"]
    if others == fields or "page" not in response.get("properties", {}):
        return ""
    key, items = next((key, it) for key, it in response["properties"].items() if it.get("type") == "array")
    own = "iter" + name.removeprefix("list") if name.startswith("list") else f"iter_{key}"
    arguments = "".join(f"{snake(it['name'])}={snake(it['name'])}, " for it in others)
    text = signature(own, others, f"Iterator[{annotation(items['items'])}]", f"The items of all pages of `{name}`.")
    return f"\n{text}        return pages(lambda after: self.{name}({arguments}after=after), {key!r})\n"


def write_api(file: Path) -> None:
    services: dict[str, list[str]] = {}
    for path, operations in DOCUMENT["paths"].items():
        for verb, operation in operations.items():
            # Calls with their own security scheme sign a browser in and out, or a pipeline in.
            if "security" not in operation:
                service = operation["operationId"].partition("_")[0].replace("Dispatch", "Job")
                services.setdefault(service, []).append(method(verb, path, operation))
    text = "# mypy: no-warn-return-any\n" + HEADER + "import builtins\nfrom collections.abc import Iterator\n"
    text += "from typing import Any, BinaryIO, Literal\n\n"
    text += "from palyra import models\nfrom palyra.transport import Request, Service, Transport, pages\n\n\n"
    text += "".join(f"class {name}Calls(Service):\n" + "\n".join(it) + "\n\n" for name, it in services.items())
    text += "class Api:\n    def __init__(self, transport: Transport) -> None:\n"
    text += "".join(f"        self.{snake(name)} = {name}Calls(transport)\n" for name in services)
    file.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    write_models(HERE / "src/palyra/models")
    write_api(HERE / "src/palyra/api.py")
