"""Plays the kubelet for the rendered chart: its pods run as runc containers of the image, on a bridge that leads nowhere.

Command, variables, user, mounts and probes are the StatefulSet's. tests/suites/deploy runs this in a network namespace of its own.
"""

import http.client
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import yaml

RUN = Path(sys.argv[1])
RUNC = ["runc", "--root", RUN / "runc"]
ADDRESSES = (f"10.74.0.{n}" for n in itertools.count(2))


def call(*words):
    return subprocess.run(words, check=True, text=True, stdout=subprocess.PIPE).stdout


def until(what, holds):
    end = time.monotonic() + 120
    while not (found := holds()):
        assert time.monotonic() < end, f"gave up waiting for {what}"
        time.sleep(0.3)
    return found


def rendered(kind, file="pods.yaml"):
    return next(item for item in yaml.safe_load_all((RUN / file).read_text()) if item["kind"] == kind)


def stateful_set(file="pods.yaml"):
    return rendered("StatefulSet", file)["spec"]


class Pod:
    def __init__(self, number):
        self.name = f"palyra-{number}"
        self.id = f"{self.name}-{os.getpid()}"
        self.folder = RUN / self.name
        self.folder.mkdir()
        self.address = None

    def start(self, file="pods.yaml"):
        """Starts the container at a new address, as a rescheduled pod has one."""
        spec = stateful_set(file)
        self.container = spec["template"]["spec"]["containers"][0]
        config = self.runtime_config(spec["template"]["spec"]["securityContext"])
        config["process"]["args"] = self.container["command"]
        (self.folder / "config.json").write_text(json.dumps(config))
        self.address = next(ADDRESSES)
        domain = f"{spec['serviceName']}.fleet.svc.cluster.local"
        (RUN / "hosts").write_text("".join(f"{pod.address} {pod.name}.{domain}\n" for pod in PODS if pod.address))
        with open(self.folder / "log", "a") as log:
            subprocess.run([*RUNC, "create", "-b", self.folder, self.id], check=True, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        pid = str(self.state()["pid"])
        call("ip", "link", "add", f"v{pid}", "up", "master", "pods", "type", "veth", "peer", "name", "eth0", "netns", pid)
        call("nsenter", "-t", pid, "-n", "sh", "-c", f"ip address add {self.address}/24 dev eth0 && ip link set eth0 up")
        call(*RUNC, "start", self.id)
        until(f"{self.name} to start", lambda: self.probe("startup"))

    def value_from(self, source):
        if "configMapKeyRef" in source:
            return rendered("ConfigMap")["data"][source["configMapKeyRef"]["key"]]
        return {"metadata.name": self.name}[source["fieldRef"]["fieldPath"]]

    def runtime_config(self, security):
        config = image_config()
        variables = {}
        for entry in self.container["env"]:
            value = entry.get("value") or self.value_from(entry["valueFrom"])
            variables[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], value)
        config["process"]["env"] += [f"{name}={value}" for name, value in variables.items()]
        config["process"]["user"] = {"uid": security["runAsUser"], "gid": security["runAsGroup"]}
        config["hostname"] = self.name
        mounts = {"/etc/hosts": RUN / "hosts"}
        for mount in self.container["volumeMounts"]:
            volume = mounts[mount["mountPath"]] = self.folder / mount["name"]
            volume.mkdir(exist_ok=True)
            call("chgrp", "-R", str(security["fsGroup"]), volume)
            call("chmod", "-R", "g+rwX", volume)
            call("chmod", "g+s", volume)
        config["mounts"] += [{"destination": to, "source": str(source), "options": ["bind"]} for to, source in mounts.items()]
        return config

    def state(self):
        return json.loads(call(*RUNC, "state", self.id))

    def stop(self):
        call(*RUNC, "kill", self.id, "TERM")
        until(f"{self.name} to stop", lambda: self.state()["status"] == "stopped")
        call(*RUNC, "delete", self.id)

    def probe(self, kind):
        request = self.container[f"{kind}Probe"]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == request["port"])
        try:
            connection = http.client.HTTPConnection(self.address, port, timeout=10)
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False

    def attempt(self, command, stdin=""):
        return subprocess.run([*RUNC, "exec", self.id, *command.split()], input=stdin, text=True, capture_output=True, timeout=120)

    def run(self, command, stdin=""):
        """Repeats a command until it succeeds, because a busy machine may have an election at any time."""

        def succeeded():
            done = self.attempt(command, stdin)
            print(done.stderr, end="")
            return done.returncode == 0 and done

        return until(command, succeeded).stdout

    def refuses(self, command, why):
        done = self.attempt(command)
        assert done.returncode != 0 and why in done.stderr, done
        print(done.stderr, end="")


def image_config():
    config = json.loads((RUN / "bundle/config.json").read_text())
    config["root"] = {"path": str(RUN / "bundle/rootfs"), "readonly": True}
    config["process"].update(terminal=False, capabilities={}, rlimits=[], noNewPrivileges=True)
    return config


def runc_works():
    """Tells a machine that allows no containers from a broken image: the container is made and never started."""
    config = image_config()
    config["process"]["args"] = ["/bin/busybox"]
    (RUN / "config.json").write_text(json.dumps(config))
    made = subprocess.run([*RUNC, "create", "-b", RUN, PODS[0].id], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    subprocess.run([*RUNC, "delete", "--force", PODS[0].id])
    return made.returncode == 0


def whole(admin):
    until("all to be ready", lambda: all(pod.probe("readiness") for pod in PODS))
    until("three voters", lambda: re.search(r'"voters": *3', admin.attempt("palyra cluster status -o json").stdout))


def story(first, second, third):
    print("a cluster is founded by hand, once")
    first.start()
    second.start()
    first.refuses("palyra-pod init", "palyra-2 does not respond")
    third.start()
    second.refuses("palyra-pod init", "only palyra-0")
    second.refuses("palyra-pod join", "no token")
    print(first.run("palyra-pod init"), end="")
    until("the first replica", lambda: first.probe("readiness"))
    for pod, output in (second, "table"), (third, "json"):
        print(pod.run("palyra-pod join", first.run(f"palyra cluster join-token --name {pod.name} -o {output}")), end="")
    whole(first)
    first.run("palyra operator add anna --role admin --out /tmp/anna.json --timeout 100s")
    second.run("tee /tmp/anna.json", first.run("cat /tmp/anna.json"))
    second.run("chmod 600 /tmp/anna.json")
    second.run("palyra context add prod --credential /tmp/anna.json --use")

    print("all pods move, and the first has lost its volume")
    # A change of membership that is under way would still need the first pod's vote.
    until("settled voters", lambda: len(re.findall(r'"status": *"voter"', second.run("palyra cluster status -o json"))) == 3)
    for pod in PODS:
        pod.stop()
    shutil.rmtree(first.folder / "data")
    first.start()
    first.refuses("palyra-pod init", "palyra-1 does not respond")
    second.start("maintenance.yaml")
    first.refuses("palyra-pod init", "palyra-1 holds a replica")
    assert second.attempt("pidof palyrad").returncode == 1
    second.stop()
    second.start()
    until("a pod without a quorum to be live", lambda: second.probe("liveness"))
    third.start()
    until("a majority", lambda: second.probe("readiness") and third.probe("readiness"))
    first.refuses("palyra-pod init", "palyra-1 holds a replica")
    assert not first.probe("readiness") and not any((first.folder / "data").iterdir())
    second.run("palyra cluster remove-replica palyra-0 --force --timeout 100s")
    first.run("palyra-pod join", second.run("palyra cluster join-token --name palyra-0"))
    whole(second)

    print("one pod moves while the others run")
    third.stop()
    third.start()
    whole(second)
    print(second.run("palyra cluster status"), end="")


signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
PODS = [Pod(number) for number in range(stateful_set()["replicas"])]
call("umoci", "unpack", "--image", f"{RUN}/image:{stateful_set()['template']['spec']['containers'][0]['image']}", RUN / "bundle")
if not runc_works():
    print("skipped: deploy, pods: runc makes no container here")
    sys.exit()
# Without an address of its own a bridge takes that of a port, and changes it when the pod goes.
call("ip", "link", "add", "pods", "up", "address", "02:00:00:00:74:40", "type", "bridge")
call("ip", "address", "add", "10.74.0.1/24", "dev", "pods")
try:
    story(*PODS)
finally:
    for each in PODS:
        subprocess.run([*RUNC, "delete", "--force", each.id])
