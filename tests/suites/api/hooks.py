"""Keeps generated requests from waiting, and from revoking the token that sends them. Counts the answers."""

import atexit
from collections import Counter

import schemathesis

statuses = Counter()
atexit.register(lambda: print(f"{statuses.total()} answers by status: {dict(sorted(statuses.items()))}"))


@schemathesis.hook
def before_call(context, case, kwargs):
    for fields in (case.query, case.body):
        if isinstance(fields, dict):
            for name, brief in (("wait_ms", 1), ("min_index", 1), ("follow", "false"), ("read", None)):
                if name in fields:
                    fields[name] = brief
    if case.path_parameters.get("name") == "ci":
        case.path_parameters["name"] = "other"


@schemathesis.hook
def after_call(context, case, response):
    statuses[response.status_code] += 1
