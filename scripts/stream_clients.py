#!/usr/bin/env python3
"""Checks that Paho Go, HiveMQ's Java client and Node-RED read a stream as a group (docs/streams.md).

    scripts/stream_clients.py PROGRAM

The first run installs the clients into .cache, with go, mvn and npm. Their workers and versions are in
tests/clients."""

import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

from deployment import PATIENCE, ROOT, Failed, Json, Machine, Skipped, expect, until, wait_for_http

DEVICES = 20
# Messages of each device in each step of a check.
BATCH = 10
NODE = "-c node.yml"

# Returns the command of a worker for a port, a subscription, a kind of session and a client id.
Worker = Callable[[str, str, str, str], list[str]]


def needs(*programs: str) -> None:
    missing = [program for program in programs if not shutil.which(program)]
    if missing:
        raise Skipped(f"this machine lacks {', '.join(missing)}, which must be on the PATH")


def install(name: str, *commands: str) -> Path:
    """Runs the commands in a copy of tests/clients/NAME in .cache, unless that copy is complete and up to date."""
    source, folder = ROOT / "tests/clients" / name, ROOT / ".cache/stream-clients" / name
    files = [path.read_bytes() for path in sorted(source.iterdir()) if path.is_file()]
    stamp, digest = folder / "installed", sha256(repr((files, commands)).encode()).hexdigest()
    if not stamp.exists() or stamp.read_text() != digest:
        print(f"Installing {name} into .cache.", file=sys.stderr)
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(source, folder)
        for command in commands:
            if subprocess.run(command.split(), cwd=folder, stdin=subprocess.DEVNULL, stdout=sys.stderr).returncode:
                raise Failed(f"`{command}` failed in {folder}")
        stamp.write_text(digest)
    return folder


def paho_go() -> Worker:
    needs("go")
    folder = install("paho_go_worker", "go build -buildvcs=false -o worker")
    return lambda *arguments: [str(folder / "worker"), *arguments]


def hivemq() -> Worker:
    needs("mvn", "javac", "java")
    copy = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies -DoutputDirectory=lib"
    folder = install("hivemq_worker", f"mvn --batch-mode --quiet {copy}", "javac --release 25 -cp lib/* Worker.java")
    return lambda *arguments: ["java", "-cp", f"{folder}:{folder}/lib/*", "Worker", *arguments]


def node_red() -> Worker:
    needs("npm", "node")
    folder = install("node_red_worker", "npm install --loglevel error --ignore-scripts --no-audit --no-fund")

    def command(port: str, subscription: str, session: str, name: str) -> list[str]:
        # Node-RED takes each text that is not empty as true.
        variables = [f"MQTT_PORT={port}", f"SUBSCRIPTION={subscription}", f"CLIENT_ID={name}"]
        variables.append(f"IS_CLEAN={'true' if session == 'clean' else ''}")
        program = ["node", f"{folder}/node_modules/node-red/red.js", "--settings", f"{folder}/settings.js"]
        return ["env", *variables, *program, "--userDir", name, f"{folder}/flows.json"]

    return command


def free_ports(count: int) -> list[int]:
    """Returns ports that are free for TCP and UDP, below those that the kernel gives to outgoing connections."""
    ports: list[int] = []
    for port in random.sample(range(21_000, 22_000), 1000):
        with suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            ports.append(port)
        if len(ports) == count:
            return ports
    raise Failed(f"fewer than {count} ports from 21000 to 21999 are free")


def start_node(machine: Machine) -> int:
    """Starts a node, and returns its port for MQTT."""
    mqtt, http, gossip = free_ports(3)
    config = {
        "dataDir": "data",
        "mqttServiceConfig": {"server": {"tcpListener": {"port": mqtt}, "wsListener": {"enable": False}}},
        "apiServerConfig": {"httpPort": http},
        "clusterConfig": {"port": gossip},
    }
    machine.write("node.yml", json.dumps(config))
    machine.servers.enter_context(machine.start("node", f"hermod start {NODE}"))
    wait_for_http("HTTP", http, "/ready")
    return mqtt


def check(machine: Machine, port: int, stream: str, worker: Worker, session: str) -> None:
    """Lets a worker read stored messages, share new ones with a second worker, and return after both have died."""
    subscription, published = f"$share/stream:{stream}:workers/dev/#", 0
    running: dict[str, subprocess.Popen[bytes]] = {}
    logs: list[str] = []

    def publish() -> None:
        nonlocal published
        lines = "".join(f"{number}\n" for number in range(published, published + BATCH)).encode()
        for device in range(DEVICES):
            command = f"mosquitto_pub -h 127.0.0.1 -p {port} -q 1 -i device-{device} -t dev/{device} -l"
            subprocess.run(command.split(), input=lines, env=machine.env, check=True, timeout=PATIENCE)
        published += BATCH

    def group() -> Json:
        groups = json.loads(machine.run(f"hermod stream show {stream} --json {NODE}"))["groups"]
        return dict(groups[0]) if groups else {"workers": []}

    def holders() -> set[str]:
        for name, process in running.items():
            if process.poll() is not None:
                raise Failed(f"the worker {name} ended with code {process.returncode}")
        return {found["clientId"] for found in group()["workers"] if found["partitions"]}

    def start(workers: ExitStack, role: str) -> None:
        name = f"{stream}-{role}"
        logs.append(f"{name}-{len(logs)}")
        running[name] = workers.enter_context(machine.start(logs[-1], worker(str(port), subscription, session, name)))
        until(f"{name} holds partitions", lambda: holders() == set(running))
        clients = map(json.loads, machine.run(f"hermod clients --json {NODE}").splitlines())
        kinds = [client["connection"]["isPersistent"] for client in clients if client["clientId"] == name]
        expect(kinds, [session == "persistent"])

    def printed(log: str) -> list[list[str]]:
        return [line.split() for line in machine.log(log).split("\n")[:-1] if line.startswith("dev/")]

    def expect_all() -> None:
        """Checks that each message came once and in order. Partitions only move to the worker that started last."""
        total = DEVICES * published
        until(f"the workers have printed {total} messages", lambda: sum(len(printed(log)) for log in logs) >= total)
        until("the group has acknowledged all messages", lambda: group()["waiting"] == 0)
        found: dict[str, list[int]] = {}
        for log in logs:
            expect((log, bool(printed(log))), (log, True))
            for topic, number in printed(log):
                found.setdefault(topic, []).append(int(number))
        expect(found, {f"dev/{device}": list(range(published)) for device in range(DEVICES)})

    machine.run(f"hermod stream create {stream} dev/# --max-size 10MB {NODE}")
    publish()
    with ExitStack() as workers:
        start(workers, "first")
        expect_all()
        start(workers, "second")
        publish()
        expect_all()
    running.clear()
    until("the group has no workers", lambda: not group()["workers"])
    publish()
    with ExitStack() as workers:
        start(workers, "first")
        expect_all()


def main() -> int:
    """Runs the checks, and counts them in the last line. With the variable CI, a skipped check fails."""
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_file():
        print(__doc__, file=sys.stderr)
        return 2
    # The node and the workers must end with this script.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    counts = {"passed": 0, "failed": 0, "skipped": 0}
    with tempfile.TemporaryDirectory(prefix="hermod-stream-clients-") as folder:
        machine = Machine(Path(sys.argv[1]).resolve(), Path(folder))
        with machine.servers:
            port = start_node(machine)
            for client in paho_go, hivemq, node_red:
                for session in "clean", "persistent":
                    name, began, result = f"{client.__name__}-{session}", time.monotonic(), "passed"
                    try:
                        needs("mosquitto_pub")
                        check(machine, port, name, client(), session)
                    except Skipped as reason:
                        print(f"SKIPPED {name}: {reason}", file=sys.stderr)
                        result = "failed" if os.environ.get("CI") else "skipped"
                    except Exception:
                        traceback.print_exc()
                        result = "failed"
                    counts[result] += 1
                    print(f"{result:7} {time.monotonic() - began:5.1f} s  {name}", flush=True)
    print(", ".join(f"{count} {result}" for result, count in counts.items()))
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
