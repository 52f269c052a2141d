"""Runs the steps of an example workflow for GitHub Actions or GitLab CI, as they are written.

    workflow.py WORKFLOW REPOSITORY NUMBER COMMIT [JOB...]      Default: all jobs, in the file's order

Each job gets a new copy of REPOSITORY. The outputs of jobs are kept in run-NUMBER.json, so that a later call can
continue the run. The environment holds the project's variables. For GitLab, the shell command in ID_TOKEN_COMMAND
prints an ID token for the audience in $1. A keyword that would change what a job does, and is not known, is an error.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from string import Template
from typing import Any

import yaml

WORKFLOW, REPOSITORY, NUMBER, COMMIT, *JOBS = sys.argv[1:]
DOCUMENT = yaml.safe_load(Path(WORKFLOW).read_text(encoding="utf-8"))
OUTPUTS = Path(f"run-{NUMBER}.json")
# A job inherits nothing else, and above all not the admin's context.
INHERITED = ("PATH", "SSL_CERT_FILE")
GITHUB_RUNNER = ("ACTIONS_ID_TOKEN_REQUEST_URL", "ACTIONS_ID_TOKEN_REQUEST_TOKEN")
VARIABLES = ("PALYRA_ENDPOINTS", "PALYRA_AUDIENCE", "SIGNER_SOCKET")

Mapping = dict[str, Any]


def from_environment(names: tuple[str, ...]) -> dict[str, str]:
    return {name: os.environ[name] for name in names if name in os.environ}


def check_keywords(mapping: Mapping, known: str) -> None:
    if unknown := mapping.keys() - set(known.split()):
        sys.exit(f"workflow.py does not know {sorted(unknown)}")


def bash(script: str, directory: Path, environment: dict[str, str]) -> int:
    command = ["bash", "--noprofile", "--norc", "-eo", "pipefail", "-c", script]
    return subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, check=False).returncode


def assignments(file: Path) -> dict[str, str]:
    return dict(line.split("=", 1) for line in file.read_text(encoding="utf-8").splitlines())


def evaluate(values: Mapping, context: dict[str, str]) -> dict[str, str]:
    """Replaces each of GitHub's `${{ name }}` in the values."""
    return {key: re.sub(r"\$\{\{ (\S+) }}", lambda match: context[match[1]], text) for key, text in values.items()}


def github_job(name: str, scratch: Path, outputs: dict[str, str]) -> int:
    job = DOCUMENT["jobs"][name]
    check_keywords(job, "needs runs-on environment outputs steps")
    context = {f"vars.{key}": value for key, value in from_environment(VARIABLES).items()}
    context |= {"github.run_number": NUMBER, "runner.temp": str(scratch)}
    context |= {key: value for key, value in outputs.items() if key.split(".")[1] in job.get("needs", [])}
    directory, output = scratch / "workspace", scratch / "output"
    environment = from_environment(INHERITED) | {"GITHUB_SHA": COMMIT, "GITHUB_OUTPUT": str(output)}
    if DOCUMENT["permissions"].get("id-token") == "write":
        environment |= from_environment(GITHUB_RUNNER)
    for step in job["steps"]:
        check_keywords(step, "name id uses env run")
        if step.get("uses", "").startswith("actions/checkout@"):
            shutil.copytree(REPOSITORY, directory)
            continue
        output.write_text("")
        variables = evaluate(DOCUMENT["env"] | step.get("env", {}), context)
        if code := bash(step["run"], directory, environment | variables):
            return code
        context |= {f"steps.{step['id']}.outputs.{key}": value for key, value in assignments(output).items()}
    for key, value in evaluate(job.get("outputs", {}), context).items():
        outputs[f"needs.{name}.outputs.{key}"] = value
    return 0


def gitlab_job(name: str, scratch: Path, outputs: dict[str, str]) -> int:
    job = DOCUMENT[DOCUMENT[name]["extends"]] | DOCUMENT[name]
    scripts = "before_script script after_script"
    check_keywords(job, f"extends stage tags environment resource_group id_tokens artifacts {scripts}")
    directory = scratch / "project"
    shutil.copytree(REPOSITORY, directory)
    environment = from_environment(INHERITED + VARIABLES) | outputs
    environment |= {"CI_PROJECT_DIR": str(directory), "CI_PIPELINE_IID": NUMBER, "CI_COMMIT_SHA": COMMIT}
    for key, text in DOCUMENT["variables"].items():
        environment[key] = Template(text).substitute(environment)
    for key, token in job["id_tokens"].items():
        command = ["bash", "-ec", os.environ["ID_TOKEN_COMMAND"], "-", Template(token["aud"]).substitute(environment)]
        environment[key] = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    code = bash("\n".join(job["before_script"] + job["script"]), directory, environment)
    bash("\n".join(job["after_script"]), directory, environment)
    if code == 0 and "artifacts" in job:
        outputs.update(assignments(directory / job["artifacts"]["reports"]["dotenv"]))
    return code


def main() -> None:
    outputs = json.loads(OUTPUTS.read_text(encoding="utf-8")) if OUTPUTS.exists() else {}
    if "jobs" in DOCUMENT:
        run_job, all_jobs = github_job, list(DOCUMENT["jobs"])
    else:
        run_job, all_jobs = gitlab_job, [name for name, job in DOCUMENT.items() if "script" in job]
    for name in JOBS or all_jobs:
        print(f"job {name}", flush=True)
        with tempfile.TemporaryDirectory(dir=Path.cwd()) as scratch:
            if code := run_job(name, Path(scratch), outputs):
                sys.exit(code)
        OUTPUTS.write_text(json.dumps(outputs), encoding="utf-8")


main()
