#!/usr/bin/env python3
"""Measures the time until a new user receives the first MQTT message.

    scripts/first_message.py run      git clone, make run, one message, on a machine without any cache
    scripts/first_message.py install  cargo install --git, hermod start, one message
    scripts/first_message.py library  a crate of its own with Hermod from Git (docs/library.md), one message

All take the last commit of this repository and work in a temporary folder. `run` and `install` hide the caches of this
machine, so they download and compile everything; Rust itself must be installed. `library` uses the caches and does not
optimise.
"""

import argparse
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TIME_LIMIT_SECONDS = 3600


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [one.getsockname()[1] for one in sockets]


def listeners() -> tuple[int, str]:
    """Returns a free port for MQTT, and the arguments of a node that uses only free ports."""
    mqtt, websocket, http = free_ports(3)
    settings = f"-D mqttServiceConfig.server.tcpListener.port={mqtt} -D apiServerConfig.httpPort={http}"
    return mqtt, f"{settings} -D mqttServiceConfig.server.wsListener.port={websocket}"


def without_caches(home: Path) -> dict[str, str]:
    """Returns the environment of a new user, who has Rust and an empty home folder."""
    home.mkdir()
    rustup = os.environ.get("RUSTUP_HOME", str(Path.home() / ".rustup"))
    hidden = ("CARGO", "RUSTUP", "HERMOD", "XDG", "ROCKSDB")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(hidden)}
    return environment | {"HOME": str(home), "CARGO_HOME": str(home / ".cargo"), "RUSTUP_HOME": rustup}


@contextlib.contextmanager
def running(command: list[str], folder: Path, environment: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command, and afterwards stops it and all processes that it has started."""
    process = subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        process.wait()


def wait_for_port(port: int, node: subprocess.Popen[bytes]) -> None:
    while True:
        with contextlib.suppress(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port)).close()
            return
        if node.poll() is not None:
            sys.exit(f"The node ended with status {node.returncode} before it accepted clients.")
        time.sleep(0.1)


def send_message(hermod: Path, port: int) -> None:
    """Publishes a retained message and receives it."""
    client = ["-p", str(port), "-t", "first"]
    subprocess.run([hermod, "pub", *client, "-m", "hello", "-r", "-q", "1"], check=True)
    received = subprocess.run([hermod, "sub", *client, "-C", "1"], check=True, capture_output=True, text=True).stdout
    if received != "hello\n":
        sys.exit(f"The subscriber received {received!r} instead of 'hello'.")


def create_crate(folder: Path, url: str) -> None:
    """Creates the crate that docs/library.md describes, with the source files of the example."""
    page = (ROOT / "docs/library.md").read_text(encoding="utf-8")
    manifest = page.split("```toml\n")[1].split("```")[0]
    shutil.copytree(ROOT / "examples/own-node/src", folder / "src")
    (folder / "Cargo.toml").write_text(manifest.replace('"URL"', f'"{url}"'), encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("way", choices=["run", "install", "library"])
    parser.add_argument("--keep", type=Path, metavar="FILE", help="copy the program to FILE, for `make compare`")
    arguments = parser.parse_args()
    way = arguments.way
    # SIGTERM and the time limit raise an exception, so that the node is stopped and the folder is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Stopped."))
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"No message was received within {TIME_LIMIT_SECONDS} s."))
    signal.alarm(TIME_LIMIT_SECONDS)

    mqtt, settings = listeners()
    with tempfile.TemporaryDirectory(prefix="hermod-first-message.") as name:
        folder = Path(name)
        clone = folder / "hermod"
        began = time.monotonic()
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        if way == "run":
            environment = without_caches(folder / "home")
            command = ["make", "run", f"ARGS={settings}"]
            hermod = clone / "target/quick/hermod"
        elif way == "library":
            environment = dict(os.environ)
            create_crate(folder / "own-node", clone.as_uri())
            subprocess.run(["cargo", "build"], cwd=folder / "own-node", env=environment, check=True, stdout=sys.stderr)
            # CARGO_TARGET_DIR may name a folder whose libraries are compiled already.
            target = Path(environment.get("CARGO_TARGET_DIR", folder / "own-node/target"))
            hermod = target / "debug/own-node"
            command = [str(hermod), "start", *settings.split()]
        else:
            environment = without_caches(folder / "home")
            install = ["cargo", "install", "--locked", "--root", str(folder)]
            install += ["--git", clone.as_uri(), "hermod"]
            subprocess.run(install, cwd=folder, env=environment, check=True, stdout=sys.stderr)
            hermod = folder / "bin/hermod"
            command = [str(hermod), "start", *settings.split()]
        with running(command, clone, environment) as node:
            wait_for_port(mqtt, node)
            send_message(hermod, mqtt)
            seconds = time.monotonic() - began
            version = subprocess.run([hermod, "--version"], check=True, capture_output=True, text=True).stdout.strip()
        if arguments.keep:
            shutil.copy(hermod, arguments.keep)
    print(f"{version}: first message after {seconds:.0f} s")


if __name__ == "__main__":
    main()
