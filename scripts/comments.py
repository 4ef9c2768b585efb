#!/usr/bin/env python3
"""Checks the comments of the Rust files: 120 columns, and no riddle as a subject (docs/style.md).

`scripts/comments.py --wrap` breaks the lines that are too long; rustfmt leaves comments alone."""

import re
import subprocess
import sys
import textwrap
from pathlib import Path

COLUMNS = 120
COMMENT = re.compile(r"^(\s*)(//[/!]?)(?: (.*))?$")
RIDDLE = re.compile(r"(?:^|[.:] )(What|Who|Whoever|Whatever|Those that|Since when) ")
LIST_ITEM = re.compile(r"^(\s*)([-*]|\d+\.) ")
# Lines with a layout of their own: tables, headings, indented code, link targets.
FIXED = re.compile(r"^(\||#|    |\[[^]]+\]: )")


class Comment:
    """Consecutive comment lines with the same indentation and marker."""

    def __init__(self, start: int, indent: str, marker: str) -> None:
        self.start = start
        self.prefix = f"{indent}{marker}"
        self.lines: list[str] = []

    def paragraphs(self) -> list[tuple[int, list[str]]]:
        """The texts that can be wrapped, each with the number of its first line within the comment."""
        found: list[tuple[int, list[str]]] = []
        is_code = is_open = False
        for at, line in enumerate(self.lines):
            if line.startswith("```"):
                is_code, is_open = not is_code, False
            elif is_code or not line.strip() or FIXED.match(line):
                is_open = False
            elif is_open and not LIST_ITEM.match(line):
                found[-1][1].append(line)
            else:
                found.append((at, [line]))
                is_open = True
        return found

    def wrap(self) -> list[str]:
        """The comment with its long lines broken."""
        lines: list[str | None] = list(self.lines)
        for at, paragraph in self.paragraphs():
            if all(len(self.prefix) + 1 + len(line) <= COLUMNS for line in paragraph):
                continue
            item = LIST_ITEM.match(paragraph[0])
            text = textwrap.fill(
                " ".join(line.strip() for line in paragraph),
                COLUMNS - len(self.prefix) - 1,
                initial_indent=item[1] if item else "",
                subsequent_indent=" " * len(item[0]) if item else "",
                break_long_words=False,
                break_on_hyphens=False,
            )
            lines[at : at + len(paragraph)] = [text] + [None] * (len(paragraph) - 1)
        wrapped = "\n".join(line for line in lines if line is not None).split("\n")
        return [f"{self.prefix} {line}".rstrip() for line in wrapped]


def comments(lines: list[str]) -> list[Comment]:
    """Finds the comments that have lines of their own."""
    found: list[Comment] = []
    for at, line in enumerate(lines):
        match = COMMENT.match(line)
        if not match:
            continue
        indent, marker, text = match[1], match[2], match[3] or ""
        last = found[-1] if found else None
        if not last or last.prefix != f"{indent}{marker}" or last.start + len(last.lines) != at:
            last = Comment(at, indent, marker)
            found.append(last)
        last.lines.append(text)
    return found


def faults(path: Path, lines: list[str]) -> list[str]:
    """Names the comments that break a rule."""
    found = []
    for comment in comments(lines):
        for at, paragraph in comment.paragraphs():
            place = f"{path}:{comment.start + at + 1}"
            if any(len(comment.prefix) + 1 + len(line) > COLUMNS for line in paragraph):
                found.append(f"{place}: comment beyond column {COLUMNS}; scripts/comments.py --wrap breaks it")
            riddle = RIDDLE.search(LIST_ITEM.sub("", " ".join(paragraph)))
            if riddle:
                found.append(f'{place}: sentence begins with "{riddle[1]}"; name the subject')
    return found


def wrap(lines: list[str]) -> list[str]:
    """The file with the long lines of its comments broken."""
    for comment in reversed(comments(lines)):
        lines[comment.start : comment.start + len(comment.lines)] = comment.wrap()
    return lines


def main() -> int:
    """Checks all files, or wraps their comments."""
    root = Path(__file__).resolve().parent.parent
    listed = subprocess.run(["git", "ls-files", "*.rs"], cwd=root, check=True, capture_output=True, text=True)
    found: list[str] = []
    for name in listed.stdout.splitlines():
        path = root / name
        if not path.exists():
            continue
        text = path.read_text(encoding="utf-8")
        lines = text.split("\n")
        if "--wrap" in sys.argv[1:]:
            wrapped = "\n".join(wrap(lines))
            if wrapped != text:
                path.write_text(wrapped, encoding="utf-8")
        else:
            found += faults(Path(name), lines)
    print("\n".join(found), end="\n" if found else "", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
