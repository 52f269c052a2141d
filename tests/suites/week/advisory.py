"""Validates an exported inventory, and writes an offline database of invented advisories for osv-scanner.

Usage: advisory.py EXPORT DATABASE
"""

import json
import sys
import zipfile
from pathlib import Path

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator


def advisory(name, fixed):
    events = [{"introduced": "0"}, {"fixed": fixed}]
    package = {"ecosystem": "Debian:12", "name": "glibc"}
    affected = {"package": package, "ranges": [{"type": "ECOSYSTEM", "events": events}]}
    return json.dumps({"id": name, "modified": "2027-01-01T00:00:00Z", "affected": [affected]})


export, database = map(Path, sys.argv[1:])
files = list(export.glob("*.cdx.json"))
assert files, "the export is empty"
for file in files:
    error = JsonStrictValidator(SchemaVersion.V1_5).validate_str(file.read_text())
    assert error is None, error

archive = database / "osv-scanner" / "Debian" / "all.zip"
archive.parent.mkdir(parents=True, exist_ok=True)
with zipfile.ZipFile(archive, "w") as advisories:
    advisories.writestr("TEST-1.json", advisory("TEST-1", "9.0-1"))
    # The machines have a later version, so this one must not be found.
    advisories.writestr("TEST-2.json", advisory("TEST-2", "2.9-1"))
