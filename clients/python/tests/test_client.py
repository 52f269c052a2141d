"""Tests the installed package against the three replicas and the node web-1 that tests/suites/python starts."""

import enum
import hashlib
import io
import itertools
import multiprocessing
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
from palyra import proxy, transport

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
    jobs = (client.job.get(job["id"])["dispatch"] for job in client.job.iter() if job["capability"] == "echo")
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


@pytest.mark.parametrize("text", ["1.10", "1234e56", "89420310123456789012", "-0", r'"cut \ud83d"', "null", "9" * 5000])
def test_raw_json_passes_unchanged(text):
    client = palyra.Client(raw_json=True)
    for payload in map(palyra.RawJson, [text, f'{{"result": [{text}, "]é\\u00e9"], "result": {text}}}']):
        assert client.invoke("web-1", "cat", payload) == payload
    assert client.invoke("web-1", "cat", [palyra.RawJson(text), 1]).text == f"[{text},1]"


def test_raw_json_applies_only_to_inputs_and_results(client):
    payload, raw = palyra.RawJson("1.10"), palyra.Client(raw_json=True)
    job = client.wait_for_job(client.job.invoke(device_id="web-1", capability="cat", payload=payload)["dispatch"]["id"])
    assert job["result"] == 1.1
    assert raw.job.get(job["id"])["dispatch"] == {**job, "payload": payload, "result": payload}
    raw.rollout.start_rollout(name="raw", spec={"capability": "cat", "all": True, "input": payload})
    raw.wait_for_rollout("raw")
    assert [it["result"]["output"] for it in raw.rollout.iter_rollout_targets("raw")] == [payload]
    for text in ('1, "capability": "fail"', "NaN", ""):
        with pytest.raises(ValueError, match="one JSON value"):
            palyra.RawJson(text)


def test_python_values_pass_unchanged(client):
    payload = [89420310123456789012, 94.52706955539223, 1234e56, "cut \ud83d"]
    assert client.invoke("web-1", "cat", payload) == payload
    assert client.invoke("web-1", "cat", palyra.RawJson('"\ud83d"')) == "\ud83d"


def test_forked_process_opens_its_own_connection():
    relay = Relay(ENDPOINTS[0])
    client = palyra.Client([relay.address, ENDPOINTS[1]], timeout=5)

    def replica():
        return client.cluster.status()["read"]["served_by"]

    assert replica() == 1
    # The relay serves only the parent's connection, so a new connection ends up at the second replica.
    child = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(replica()))
    child.start()
    child.join()
    assert (child.exitcode, replica()) == (2, 1)


@pytest.mark.parametrize("base", [str, None])
def test_enum_is_sent_as_its_value(client, base):
    names = enum.Enum("Names", {"NODE": "web-1", "STATE": "online", "CAPABILITY": "echo", "UP": ".."}, type=base)
    assert client.fleet.get_node(names.NODE)["node"]["name"] == "web-1"
    assert len(client.fleet.list_nodes(text=names.NODE, states=[names.STATE])["nodes"]) == 1
    assert client.invoke(names.NODE, names.CAPABILITY, [names.STATE]) == ["online"]
    with pytest.raises(ValueError):
        client.fleet.get_node(names.UP)


def test_url_may_have_a_path_prefix():
    assert palyra.Client(f"https://{ENDPOINTS[0]}/palyra/").access.who_am_i()["operator"]["role"] == "admin"
    with pytest.raises(palyra.Error):
        palyra.Client(f"https://{ENDPOINTS[0]}/other", retry_for=0).access.who_am_i()


@pytest.fixture
def no_proxy_variables(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("no_proxy", "direct", "proxied"),
    [
        ("", "localhost a.localhost. 127.0.0.2 [::1] [::ffff:127.0.0.1] 0.0.0.0", "notlocalhost 10.0.0.1"),
        (".Corp.example,10.0.0.1/8", "corp.example A.corp.example. 10.9.9.9", "xcorp.example 11.0.0.1 [a00::]"),
        ("'*.a.example; [fd00::]/8 0.1 x/y'", "b.a.example [fd12::1]", "10.0.0.1 [fe00::1]"),
        ("a.example:443,10.0.0.1:7440,[fd00::1]:1", "a.example 10.0.0.1:7440 [fd00::1]:1", "a.example:1 10.0.0.1"),
        ("a.example, *", "b.example 10.0.0.1", ""),
    ],
)
def test_no_proxy_and_loopback_are_reached_directly(no_proxy_variables, monkeypatch, no_proxy, direct, proxied):
    monkeypatch.setenv("HTTPS_PROXY", "proxy.example:3128")
    monkeypatch.setenv("NO_PROXY", no_proxy)
    assert [host for host in f"{direct} {proxied}".split() if proxy.proxy_for(f"https://{host}")] == proxied.split()


def test_proxy_variables_have_an_order(no_proxy_variables, monkeypatch):
    for name, value, chosen in [
        ("ALL_PROXY", "socks5://a.example", None),
        ("ALL_PROXY", "a.example", None),
        ("HTTPS_PROXY", ' "http://b.example" ', "http://b.example"),
        ("https_proxy", "", "http://b.example"),
        ("https_proxy", "c.example", "http://c.example"),
    ]:
        monkeypatch.setenv(name, value)
        assert proxy.proxy_for("https://r1.example") == chosen


def test_loopback_replica_is_not_proxied(no_proxy_variables, monkeypatch):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        monkeypatch.setenv("HTTPS_PROXY", f"127.0.0.1:{refusing.getsockname()[1]}")
        assert palyra.Client(retry_for=0).access.who_am_i()["operator"]["role"] == "admin"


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
