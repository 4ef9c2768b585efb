#!/usr/bin/env python3
"""Builds the optimized program, and packs it as a Debian package and as an archive for other Linux systems.

    scripts/package.py                                      for this machine, into target/package
    scripts/package.py --target aarch64-unknown-linux-gnu   for arm64, into target/aarch64-unknown-linux-gnu/package
    scripts/package.py --program FILE                       packs a compiled program, for any of these processors

The Debian package needs dpkg-dev and debhelper. If lintian is installed, it checks the package.
"""

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tune
from processor import Processor

ROOT = Path(__file__).resolve().parent.parent
TARGETS = ["aarch64-unknown-linux-gnu", "x86_64-unknown-linux-gnu"]
COMPLETIONS = {
    "bash": "share/bash-completion/completions/hermod",
    "fish": "share/fish/vendor_completions.d/hermod.fish",
    "zsh": "share/zsh/site-functions/_hermod",
}
EXAMPLES = ["node.yml", "acl.yml", "cluster", "monitoring"]


def output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True, cwd=ROOT).stdout.strip()


def git(*arguments: str) -> str:
    """Returns the output of git, or nothing if this is not a Git repository."""
    done = subprocess.run(["git", *arguments], check=False, capture_output=True, text=True, cwd=ROOT)
    return done.stdout.strip()


def build(target: str) -> Path:
    """Builds the optimized program, and returns its path. Without a `target`, it is for this machine."""
    if not target:
        if tune.profdata():
            return tune.tune()
        print("The program is not tuned, and is slower: run `rustup component add llvm-tools` first.", file=sys.stderr)
    command = ["cargo", "build", "--release", "--package", "hermod", "--bin", "hermod"]
    environment = dict(os.environ)
    if target:
        processor = Processor(target.split("-")[0])
        processor.require_tools(target)
        command += ["--target", target]
        variable = f"CARGO_TARGET_{target.upper().replace('-', '_')}_LINKER"
        environment.setdefault(variable, processor.tool("gcc"))
    if subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode != 0:
        sys.exit("The program could not be built.")
    return ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / target / "release/hermod"


def least_glibc(program: Path, processor: Processor) -> str:
    """Returns the oldest version of glibc with which the program starts."""
    versions = re.findall(r"GLIBC_(\d+)\.(\d+)", output(processor.tool("objdump"), "-p", program))
    return ".".join(map(str, max((int(major), int(minor)) for major, minor in versions)))


def linked_crates(processor: Processor) -> Iterator[dict[str, Any]]:
    """Returns the crates from other projects that are part of the program for `processor`."""
    target = re.search("host: [^-]*(.*)", output("rustc", "-vV"))
    filtered = ["--filter-platform", processor.name + target[1]] if target else []
    metadata = json.loads(output("cargo", "metadata", "--format-version", "1", "--locked", *filtered))
    packages = {package["id"]: package for package in metadata["packages"]}
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    waiting = [name for name, package in packages.items() if package["name"] == "hermod"]
    seen = set(waiting)
    while waiting:
        crate = waiting.pop()
        if packages[crate]["source"]:
            yield packages[crate]
        for dependency in nodes[crate]["deps"]:
            is_linked = any(kind["kind"] is None for kind in dependency["dep_kinds"])
            if is_linked and dependency["pkg"] not in seen:
                seen.add(dependency["pkg"])
                waiting.append(dependency["pkg"])


def licenses(processor: Processor) -> str:
    """Returns the licence texts of all libraries in the program, each text once."""
    texts: dict[str, tuple[str, list[str]]] = {}
    without = []
    for crate in sorted(linked_crates(processor), key=lambda crate: (crate["name"], crate["version"])):
        name = f"{crate['name']} {crate['version']} ({crate['license']})"
        folder = Path(crate["manifest_path"]).parent
        # Some crates contain the sources of a C library in a folder.
        files = [file for place in (folder, *folder.glob("*/")) for file in sorted(place.iterdir()) if file.is_file()]
        found = [file for file in files if re.match("licen[cs]e|copying|copyright|notice", file.name, re.IGNORECASE)]
        for file in found:
            text = file.read_text(encoding="utf-8", errors="replace").strip()
            digest = hashlib.sha256("".join(text.split()).encode()).hexdigest()
            names = texts.setdefault(digest, (text, []))[1]
            if name not in names:
                names.append(name)
        if not found:
            without.append(name)
    parts = ["\n".join([*names, "", text]) for text, names in texts.values()]
    if without:
        parts.append("\n".join(["Libraries that contain no licence text:", *without]))
    return f"\n\n{'=' * 80}\n\n".join(["Hermod contains these libraries.", *parts]) + "\n"


def install(program: Path, processor: Processor, root: Path) -> None:
    """Puts the files of the packages into the folder `root`, as they stand below /usr/local."""
    for folder in ["bin", "etc/hermod", "share/doc/hermod/examples", "lib/systemd/system"]:
        (root / folder).mkdir(parents=True)
    subprocess.run([processor.tool("strip"), "-o", root / "bin/hermod", program], check=True)
    shutil.copy(ROOT / "conf/service.yml", root / "etc/hermod/node.yml")
    shutil.copy(ROOT / "conf/hermod.service", root / "lib/systemd/system")
    for shell, file in COMPLETIONS.items():
        (root / file).parent.mkdir(parents=True)
        (root / file).write_text(output(*processor.start(program), "completions", shell) + "\n", encoding="utf-8")
    output(*processor.start(program), "manual", root / "share/man/man1")
    documents = root / "share/doc/hermod"
    for name in ["CHANGELOG.md", "LICENSE"]:
        shutil.copy(ROOT / name, documents)
    (documents / "licenses.txt").write_text(licenses(processor), encoding="utf-8")
    for name in EXAMPLES:
        source, to = ROOT / "conf" / name, documents / "examples" / name
        if source.is_dir():
            shutil.copytree(source, to)
        else:
            shutil.copy(source, to)


def archive(root: Path, name: str, to: Path, time: int) -> Path:
    """Packs a folder. The same files always give the same archive."""

    def normal(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = "root"
        entry.mtime = time
        entry.mode = 0o755 if entry.isdir() or entry.mode & 0o100 else 0o644
        return entry

    file = to / f"{name}.tar.gz"
    with tarfile.open(file, "w:gz") as packed:
        packed.add(root, name, filter=normal)
    return file


def debian_package(root: Path, version: str, processor: Processor, to: Path, time: int) -> Path:
    """Builds the Debian package. As for other tools, DEBFULLNAME and DEBEMAIL name its maintainer."""
    folder = to / "debian"
    shutil.copytree(ROOT / "conf/debian", folder / "debian")
    shutil.copytree(root, folder / "root")
    shutil.copy(ROOT / "conf/hermod.service", folder / "debian")
    name = os.environ.get("DEBFULLNAME") or git("config", "user.name") or "root"
    email = os.environ.get("DEBEMAIL") or git("config", "user.email") or "root@localhost"
    glibc = least_glibc(root / "bin/hermod", processor)
    for file, mark, value in [("control", "@MAINTAINER@", f"{name} <{email}>"), ("shlibs.local", "@GLIBC@", glibc)]:
        text = (folder / "debian" / file).read_text(encoding="utf-8").replace(mark, value)
        (folder / "debian" / file).write_text(text, encoding="utf-8")
    date = output("date", "-R", "-u", "-d", f"@{time}")
    changes = "  * The changes are in /usr/share/doc/hermod/changelog.gz."
    changelog = f"hermod ({version}) unstable; urgency=medium\n\n{changes}\n\n -- {name} <{email}>  {date}\n"
    (folder / "debian/changelog").write_text(changelog, encoding="utf-8")
    environment = os.environ | {"SOURCE_DATE_EPOCH": str(time)}
    command = ["dpkg-buildpackage", "--build=binary", "--no-sign"]
    if processor.is_foreign:
        command += ["--host-type", processor.system]
    done = subprocess.run(command, cwd=folder, env=environment, check=False, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{done.stdout}{done.stderr}The Debian package could not be built.")
    shutil.rmtree(folder)
    [package] = to.glob("hermod_*.deb")
    for other in [*to.glob("*.buildinfo"), *to.glob("*.changes")]:
        other.unlink()
    return package


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--target", choices=TARGETS, default="", help="build for this system")
    source.add_argument("--program", type=Path, metavar="FILE", help="pack this program")
    parser.add_argument("--to", type=Path, metavar="FOLDER", help="put the packages here, and delete what it contains")
    arguments = parser.parse_args()
    to = (arguments.to or ROOT / "target" / arguments.target / "package").absolute()
    if arguments.program and not arguments.program.is_file():
        parser.error(f"there is no program {arguments.program}")
    program = (arguments.program or build(arguments.target)).absolute()
    processor = Processor.of(program)
    processor.require_tools()
    shutil.rmtree(to, ignore_errors=True)

    number = output(*processor.start(program), "--version").split()[1].split("+")[0]
    time = int(os.environ.get("SOURCE_DATE_EPOCH") or git("log", "-1", "--format=%ct") or program.stat().st_mtime)
    root = to / "root"
    install(program, processor, root)
    name = f"hermod-{number}-linux-{processor.name}-glibc{least_glibc(program, processor)}"
    print(archive(root, name, to, time))
    if shutil.which("dpkg-buildpackage") and shutil.which("dh"):
        # Two builds of one version differ by the time of their commits, so that the later one is an upgrade.
        moment = output("date", "-u", "-d", f"@{time}", "+%Y%m%d%H%M%S")
        package = debian_package(root, f"{number}+{moment}-1", processor, to, time)
        if shutil.which("lintian"):
            subprocess.run(["lintian", "--fail-on", "warning", "--info", package], check=True)
        print(package)
    else:
        print("No Debian package: it needs dpkg-dev and debhelper (apt install dpkg-dev debhelper).", file=sys.stderr)
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
