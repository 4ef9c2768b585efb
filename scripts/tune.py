#!/usr/bin/env python3
"""Builds the fastest program, target/tuned/hermod, with profile-guided optimization (docs/decisions/tuning.md).

A first build counts which branches the program takes under the loads of the benchmarks. The compiler uses these counts
for the second build. The script needs `rustup component add llvm-tools`, and sends the loads only to this machine.
"""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
FOLDER = TARGET / "tuned"
FLOWS = "fan-in-0 fan-in-1 fan-in-2 pairs-1 pairs-500 fan-out-0 fan-out-1 shared-1"
STORED = "retained-read queue-drain copies-drain connects"
# Loads for one node with both versions of MQTT, for three nodes, and for six nodes with eight ranges.
LOADS = [
    f"hermod-compare --alone --rounds 1 --seconds 0.5 {FLOWS} {STORED} 4k-1 paced-1 subscriptions durable",
    f"hermod-compare --alone --rounds 1 --seconds 0.5 --protocol 5 {FLOWS} {STORED}",
    "hermod-lab throughput --seconds 2",
    "hermod-lab spread --nodes 6 --messages 100000",
]


def rustc(*arguments: str) -> str:
    return subprocess.run(["rustc", *arguments], check=True, capture_output=True, text=True, cwd=ROOT).stdout.strip()


def profdata() -> Path | None:
    """Returns the program that merges the counts, in the version of the compiler. Returns None if it is missing."""
    program = Path(rustc("--print", "target-libdir")).parent / "bin/llvm-profdata"
    return program if program.exists() else None


def cargo(command: str, *arguments: str, flag: str = "") -> None:
    environment = os.environ | {"RUSTFLAGS": f"{os.environ.get('RUSTFLAGS', '')} {flag}".strip()}
    if subprocess.run(["cargo", command, "--release", *arguments], cwd=ROOT, env=environment, check=False).returncode:
        sys.exit("The program could not be built.")


def build(flag: str) -> Path:
    """Builds the program with an option of the compiler. With `--target`, the option does not reach build scripts."""
    host = rustc("--print", "host-tuple")
    program = ["--package", "hermod", "--bin", "hermod", "--target", host, "--target-dir", str(FOLDER)]
    # With `-Cprofile-generate`, rustc keeps unused functions. Those of RocksDB call parts that are not compiled.
    cargo("rustc", *program, "--", "-Clink-arg=-Wl,--gc-sections", flag=flag)
    return FOLDER / host / "release/hermod"


def count_branches(program: Path, tools: Path, counts: Path) -> None:
    """Runs the loads. Each node writes its counts into the folder `counts` when it stops."""
    environment = os.environ | {"HERMOD": str(program), "LLVM_PROFILE_FILE": str(counts / "%m.profraw")}
    for load in LOADS:
        print(load, file=sys.stderr)
        tool, *arguments = load.split()
        done = subprocess.run([tools / tool, *arguments], env=environment, check=False, capture_output=True, text=True)
        # A tool also fails if the slow program misses a goal. It then reports no error.
        if done.returncode != 0 and done.stderr:
            sys.exit(f"{done.stdout}{done.stderr}The load could not be run: {load}")


def tune(tools: Path | None = None) -> Path:
    """Builds the tuned program, and returns its path. `tools` is a folder with hermod-compare and hermod-lab."""
    merger = profdata() or sys.exit("llvm-profdata is missing. Install it with: rustup component add llvm-tools")
    if not tools:
        cargo("build", "--package", "hermod-tests", "--bin", "hermod-compare", "--bin", "hermod-lab")
    counts, profile = FOLDER / "counts", FOLDER / "hermod.profdata"
    counting = build(f"-Cprofile-generate={counts}")
    shutil.rmtree(counts, ignore_errors=True)
    count_branches(counting, tools or TARGET / "release", counts)
    # With `--sparse`, functions that never ran are optimized as usual, and not for size.
    subprocess.run([merger, "merge", "--sparse", "--output", profile, counts], check=True)
    (FOLDER / "hermod").unlink(missing_ok=True)
    return Path(shutil.copy(build(f"-Cprofile-use={profile}"), FOLDER))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tools", type=Path, metavar="FOLDER", help="use hermod-compare and hermod-lab from here")
    print(tune(parser.parse_args().tools))


if __name__ == "__main__":
    main()
