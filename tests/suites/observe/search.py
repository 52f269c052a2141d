"""search.py SECRETS FILE...: fails if a file holds a line of SECRETS as text, hex, base64 or a list of bytes."""
import base64
import sys
from pathlib import Path

text = "".join(Path(name).read_text() for name in sys.argv[2:])
for number, secret in enumerate(Path(sys.argv[1]).read_text().splitlines(), 1):
    values = [secret.encode()] + ([base64.b64decode(secret)] if secret.endswith("=") else [])
    forms = [form for raw in values for form in (raw.hex(), base64.b64encode(raw).decode()[:-4], str(list(raw))[1:-1])]
    if any(form in text for form in [secret, *forms]):
        sys.exit(f"secret {number} of {sys.argv[1]} is in {sys.argv[2:]}")
