#!/usr/bin/env python3
"""Checks the build for distributions, and Hermod's replacement of bindgen (docs/decisions/rocksdb.md).

Builds a copy of this checkout without the section [patch.crates-io], with the real bindgen and an installed RocksDB.
Checks that this program stores a message, and that both bindgens declare RocksDB's C interface in the same way.

The installed RocksDB is the one in ROCKSDB_LIB_DIR. Without this variable, it is the library that Hermod has compiled.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import first_message

ROOT = first_message.ROOT
DECLARATIONS_MIN = 1000


def build(checkout: Path, environment: dict[str, str], *arguments: str) -> dict[str, Any]:
    """Runs `cargo build`, and returns its report about the build script of librocksdb-sys."""
    command = ["cargo", "build", "--quiet", "--message-format", "json-render-diagnostics", *arguments]
    done = subprocess.run(command, cwd=checkout, env=environment, check=True, stdout=subprocess.PIPE, text=True)
    reports: list[dict[str, Any]] = [json.loads(line) for line in done.stdout.splitlines()]
    scripts = (report for report in reports if report["reason"] == "build-script-executed")
    return next(report for report in scripts if "librocksdb-sys" in report["package_id"])


def copy_without_patches(copy: Path) -> None:
    """Copies the checkout, and runs the commands for distributions in docs/deployment.md."""
    shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns("target", "data", "node_modules", ".*"))
    page = (ROOT / "docs/deployment.md").read_text(encoding="utf-8")
    commands = page.split("## Build for a distribution")[1].split("```sh\n")[1].split("```")[0]
    subprocess.run(["sh", "-ec", commands], cwd=copy, check=True)


def copy_libraries(source: Path, target: Path) -> None:
    """Copies a build folder without its programs. Cargo then compiles only the crates that the patch affects."""

    def unneeded(folder: str, names: list[str]) -> list[str]:
        if Path(folder) == source:
            return [name for name in names if name != "build"]
        files = [Path(folder, name) for name in names if "." not in name and not name.startswith("build_script")]
        return [file.name for file in files if file.is_file() and os.access(file, os.X_OK)]

    shutil.copytree(source, target, ignore=unneeded)


def declarations(report: dict[str, Any]) -> set[str]:
    """Returns the functions, types and constants in the bindings of a build, each in a normal form."""
    text = (Path(report["out_dir"]) / "bindings.rs").read_text(encoding="utf-8")
    for pattern, replacement in [
        (r"(?s)/\*.*?\*/|//[^\n]*", ""),
        (r'#\s*\[\s*doc\s*=\s*"(\\.|[^"\\])*"\s*\]', ""),
        (r"\s*::\s*", "::"),
        # Paths and the names of parameters don't change a declaration.
        (r"(::)?\b(std::option|core::option|libc)::", ""),
        (r"([(,])\s*\w+\s*:(?!:)", r"\1"),
        (r"\s+", " "),
        (r" ?([^\w ]) ?", r"\1"),
        (r",([)>}])", r"\1"),
        (r"\{_\w+:\[u8;0\]\}", "{}"),
    ]:
        text = re.sub(pattern, replacement, text)
    # The real bindgen names the type of each enum, and computes the values of its constants.
    for alias, integer in re.findall(r"pub type (_bindgen_ty_\d+)=(\w+);", text):
        text = text.replace(f":{alias}=", f":{integer}=")
    values: dict[str, int] = {}
    for name, left, operator, right in re.findall(r"pub const (rocksdb_\w+):\w+=(\w+)(?:(\+|<<)(\d+))?;", text):
        value = values[left] if left in values else int(left, 0)
        values[name] = value << int(right) if operator == "<<" else value + int(right or 0)
        text = re.sub(rf"(pub const {name}:\w+=)[^;]*", rf"\g<1>{values[name]}", text)
    return set(re.findall(r"pub (?:fn|const|type|static) [^;]*;|pub struct \w+\{[^}]*\}", text))


def compare(ours: set[str], real: set[str]) -> None:
    """Ends the script unless both bindgens declare the same functions, types and constants of RocksDB."""
    # The real bindgen also declares what the headers of the C library contain.
    real = {item for item in real if re.match(r"pub \w+ rocksdb_", item)} | (real & ours)
    differences = [f"only ours: {item}" for item in sorted(ours - real)]
    differences += [f"only the real one: {item}" for item in sorted(real - ours)]
    if differences or len(ours) < DECLARATIONS_MIN:
        sys.exit("\n".join([f"The two bindgens differ; ours has {len(ours)} declarations.", *differences]))
    print(f"Both bindgens make the same {len(ours)} declarations.")


def main() -> None:
    installed = {name: value for name, value in os.environ.items() if name.startswith("ROCKSDB_")}
    environment = {name: value for name, value in os.environ.items() if name not in installed}
    # With these arguments, cargo finds the build of `make test`.
    patched = build(ROOT, environment, "--workspace", "--bins", "--tests")
    if "ROCKSDB_LIB_DIR" not in installed:
        folders = (Path(path.removeprefix("native=")) for path in patched["linked_paths"])
        folder = next(folder for folder in folders if (folder / "librocksdb.a").exists())
        installed = {"ROCKSDB_LIB_DIR": str(folder), "ROCKSDB_STATIC": "1"}

    with tempfile.TemporaryDirectory(prefix="hermod-unpatched.") as name:
        copy = Path(name) / "hermod"
        copy_without_patches(copy)
        environment |= installed | {"CARGO_TARGET_DIR": str(copy / "target")}
        # The output of a build script is in PROFILE/build/PACKAGE/HASH/out.
        copy_libraries(Path(patched["out_dir"]).parents[3], copy / "target/debug")
        # With `--examples`, the crates have the same features as in the build of `make test`.
        unpatched = build(copy, environment, "--workspace", "--bin", "hermod", "--examples")
        packages = subprocess.run(["cargo", "tree", "--package", "hermod"], cwd=copy, check=True, capture_output=True)
        if re.search(rb"bindgen v\S+ \(/", packages.stdout):
            sys.exit("The build without patches still uses a replaced crate.")
        compare(declarations(patched), declarations(unpatched))

        hermod, (port, settings) = copy / "target/debug/hermod", first_message.listeners()
        with first_message.running([str(hermod), "start", *settings.split()], copy, environment) as node:
            first_message.wait_for_port(port, node)
            first_message.send_message(hermod, port)
    print(f"Hermod works without [patch.crates-io], with the RocksDB in {installed['ROCKSDB_LIB_DIR']}.")


if __name__ == "__main__":
    main()
