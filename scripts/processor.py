"""Finds the tools that compile, examine and run programs for another processor than that of this machine."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

# The numbers of processors in the header of a program (elf(5)).
NUMBERS = {62: "x86_64", 183: "aarch64"}


class Processor:
    """A processor, with the name that `uname -m` prints."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_foreign = name != os.uname().machine
        # Debian's name of a system with this processor. It begins the names of the cross compilers.
        self.system = f"{name}-linux-gnu"
        self.emulator = shutil.which(f"qemu-{name}-static") or shutil.which(f"qemu-{name}") or ""

    @classmethod
    def of(cls, program: Path) -> Processor:
        """Returns the processor for which a program is compiled."""
        with program.open("rb") as file:
            number = int.from_bytes(file.read(20)[18:], "little")
        return cls(NUMBERS.get(number, os.uname().machine))

    def tool(self, name: str) -> str:
        """Returns the compiler, linker or other tool for this processor."""
        return f"{self.system}-{name}" if self.is_foreign else name

    def start(self, program: Path) -> list[str]:
        """Returns the beginning of a command that starts a program, in an emulator if necessary."""
        return [self.emulator, "-L", f"/usr/{self.system}", str(program)] if self.is_foreign else [str(program)]

    def require_tools(self, target: str = "") -> None:
        """Ends this script if a tool is missing, and names the commands that install it.

        With a `target` of Rust, this includes the standard library for it.
        """
        commands = []
        if target:
            libraries = subprocess.run(
                ["rustc", "--print", "target-libdir", "--target", target], check=True, capture_output=True, text=True
            ).stdout.strip()
            if not Path(libraries).is_dir():
                commands.append(f"rustup target add {target}")
        if self.is_foreign:
            compiler = "" if shutil.which(self.tool("g++")) else f"g++-{self.system.replace('_', '-')}"
            emulator = "" if self.emulator else "qemu-user-static"
            if compiler or emulator:
                commands.append(" ".join(filter(None, ["apt install", compiler, emulator])))
        if commands:
            sys.exit("\n  ".join([f"This machine can't build for {self.name} yet. Install:", *commands]))
