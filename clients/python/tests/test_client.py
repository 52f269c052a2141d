"""Tests the installed package against the three replicas and the node web-1 that tests/suites/python starts."""

import hashlib
import io
import itertools
import os
import re
import select
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import palyra
from palyra import transport

REPOSITORY = Path(__file__).parents[3]
ENDPOINTS = os.environ["PALYRA_ENDPOINTS"].split(",")


@pytest.fixture
def client():
    with palyra.Client() as client:
        yield client


def process(replica):
    return int(Path(os.environ["PALYRA_CLUSTER_DIR"], f"r{replica}.pid").read_text().split()[0])


class Relay:
    """Forwards one connection to a replica. Once `lose` is set, it closes instead of forwarding the next response."""

    def __init__(self, endpoint):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.lose = False
        threading.Thread(target=self.run, args=endpoint.split(":"), daemon=True).start()

    def run(self, host, port):
        with self.listener, self.listener.accept()[0] as near, socket.create_connection((host, port)) as far:
            while True:
                source = select.select([near, far], [], [])[0][0]
                data = source.recv(65536)
                if not data or (source is far and self.lose):
                    return
                (far if source is near else near).sendall(data)


def through_lossy_relay(*others):
    relay = Relay(ENDPOINTS[0])
    client = palyra.Client([relay.address, *others], retry_for=0)
    client.access.who_am_i()
    relay.lose = True
    return client


def jobs_with(client, payload):
    jobs = (client.job.get(job["id"])["dispatch"] for job in client.job.iter())
    return [job for job in jobs if job["payload"] == payload]


def test_every_call_of_the_running_replica_has_a_method(client):
    document = client._transport.json(transport.Request("GET", "/openapi.json"))
    calls = [it for path in document["paths"].values() for it in path.values() if "security" not in it]
    groups = [group for group in vars(client).values() if isinstance(group, transport.Service)]
    methods = [name for group in groups for name in dir(group) if not name.startswith(("_", "iter"))]
    assert len(methods) == len(calls) > 150


def test_examples_of_the_guide_run_and_type_check(tmp_path):
    guide = (REPOSITORY / "docs/guides/python.md").read_text()
    script = tmp_path / "guide.py"
    script.write_text("\n".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)))
    output = subprocess.run([sys.executable, script], check=True, stdout=subprocess.PIPE, text=True).stdout
    assert "web-1 online" in output and "succeeded" in output
    mypy = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", tmp_path / "cache", script]
    subprocess.run(mypy, check=True)
    script.write_text(script.read_text() + "\nclient.fleet.list_nodes(limit='ten')\n")
    assert subprocess.run(mypy, check=False, capture_output=True).returncode == 1


def test_invoke_returns_the_result_or_raises(client):
    payload = {"text": "žluťoučký\n", "list": [1, None]}
    assert client.invoke("web-1", "echo", payload) == payload
    with pytest.raises(palyra.JobFailed, match="on web-1 ended as failed") as failed:
        client.invoke("web-1", "fail")
    assert failed.value.job["state"] == "failed"


def test_refusal_has_a_code_and_a_next_step(client):
    with pytest.raises(palyra.ApiError) as refused:
        client.fleet.get_node("no such/node?")
    assert (refused.value.status, refused.value.unknown) == (404, False)
    assert "no such/node?" in str(refused.value) and refused.value.next
    with pytest.raises(ValueError):
        client.fleet.get_node("..")


def test_wait_times_out_and_the_job_continues(client):
    job = client.job.invoke(device_id="web-1", capability="hang")["dispatch"]["id"]
    with pytest.raises(palyra.WaitTimeout):
        client.wait_for_job(job, timeout=0.1)
    client.job.cancel(job)
    assert client.wait_for_job(job)["state"] == "cancelled"


def test_iterator_reads_all_pages(client):
    made = {client.job.invoke(device_id="web-1", capability="echo")["dispatch"]["id"] for _ in range(5)}
    listed = [job["id"] for job in client.job.iter(limit=2)]
    assert made <= set(listed) and len(listed) == len(set(listed))


def test_blob_is_uploaded_and_downloaded(client):
    content = os.urandom(300_000)
    digest = hashlib.sha256(content).hexdigest()
    assert client.blob.put_content(digest, io.BytesIO(content))["size"] == len(content)
    assert b"".join(client.blob.get_content(digest)) == content


def test_write_with_a_lost_response_takes_effect_once(client):
    response = through_lossy_relay(ENDPOINTS[1]).job.invoke(device_id="web-1", capability="echo", payload="once")
    assert response["write"]["duplicate"]
    assert len(jobs_with(client, "once")) == 1


def test_unknown_outcome_is_resolved_with_its_key(client):
    with pytest.raises(palyra.Unreachable) as lost:
        through_lossy_relay().invoke("web-1", "echo", "unknown")
    assert lost.value.unknown
    assert client.invoke("web-1", "echo", "unknown", idempotency_key=lost.value.idempotency_key) == "unknown"
    assert len(jobs_with(client, "unknown")) == 1


def test_write_without_a_key_is_not_repeated():
    with pytest.raises(palyra.Unreachable) as lost:
        through_lossy_relay(ENDPOINTS[1]).cluster.trigger_snapshot()
    assert lost.value.unknown


def test_settings_are_read_as_people_save_them(tmp_path):
    roots = Path(os.environ["PALYRA_CACERT"]).read_text().replace("\n", "\r\n")
    for encoding in ("utf-8-sig", "utf-16"):
        (tmp_path / "ca.pem").write_text(roots, encoding=encoding)
        token = f"\ufeff{os.environ['PALYRA_TOKEN']}\r\n"
        client = palyra.Client(f" HTTPS://{ENDPOINTS[0]}/ ,", token, tmp_path / "ca.pem")
        assert client.access.who_am_i()["operator"]["role"] == "admin"


def test_wrong_arguments_are_explained(client):
    with pytest.raises(ValueError, match="HOST:PORT"):
        palyra.Client("127.0.0.1:x")
    with pytest.raises(ValueError, match="idempotency_key"):
        client.invoke("web-1", "echo", idempotency_key="č")
    for content in ("text", Path("file"), io.StringIO("text")):
        with pytest.raises(TypeError, match="'rb'"):
            client.blob.put_content("0" * 64, content)
    host, port = ENDPOINTS[0].split(":")
    with pytest.raises(palyra.Unreachable, match="port of the HTTP API"):
        palyra.Client(f"{host}:{int(port) + 1}", retry_for=0).access.who_am_i()


def test_trust_fails_closed(tmp_path, monkeypatch):
    with pytest.raises(ValueError, match="https://HOST:PORT"):
        palyra.Client(f"http://{ENDPOINTS[0]}")
    (tmp_path / "empty.pem").touch()
    with pytest.raises(ValueError, match="palyra ca export"):
        palyra.Client(cacert=tmp_path / "empty.pem")
    monkeypatch.delenv("PALYRA_CACERT")
    with pytest.raises(palyra.Unreachable, match="PALYRA_CACERT") as untrusted:
        palyra.Client(retry_for=3600).invoke("web-1", "echo")
    assert not untrusted.value.unknown


def test_frozen_replica_is_passed_over():
    os.kill(process(3), signal.SIGSTOP)
    try:
        assert palyra.Client(ENDPOINTS[::-1], timeout=2).access.who_am_i()["operator"]["role"] == "admin"
    finally:
        os.kill(process(3), signal.SIGCONT)


def test_calls_and_the_journal_continue_after_the_leader_is_killed(client):
    """Runs last, because it leaves two replicas."""
    leader = client.cluster.status()["leader_id"]
    client = palyra.Client([ENDPOINTS[leader - 1], *ENDPOINTS])
    rows = client.follow(action_prefix="dispatch.submitted")
    made = []
    for number in range(6):
        made.append(client.job.invoke(device_id="web-1", capability="echo", payload=number)["dispatch"]["id"])
        if number == 2:
            os.kill(process(leader), signal.SIGKILL)
    assert [row["subject"] for row in itertools.islice(rows, 6)] == made
    assert client.wait_for_job(made[-1])["result"] == 5
