#!/usr/bin/env python3
"""Balancer program that recovers a Raft group without its majority, but only after an operator has created a file.

A node runs this program if its configuration names it:

    balancers:
      - ReplicaCntBalancer
      - RangeLeaderBalancer
      - exec: [/etc/hermod/recover-when-told/policy.py, /etc/hermod/recover-now]

`hermod balancer schema` describes each question and answer; docs/balancers.md is the manual.
"""

import json
import sys
from pathlib import Path
from typing import TypedDict


class LostRange(TypedDict):
    """The part of `lostRange` in the schema that this policy reads."""

    range: str
    config: int
    best: str | None
    bestNode: str | None
    refusal: str | None


class Question(TypedDict):
    """The part of `question` in the schema that this policy reads."""

    me: str
    withoutMajority: list[LostRange]


class Answer(TypedDict, total=False):
    """The part of `answer` in the schema that this policy writes."""

    why: str
    askAgainMillis: int
    command: str
    range: str
    config: int
    replica: str


def decide(question: Question, told: Path) -> Answer:
    """Returns the answer to a question. `told` is the file by which an operator permits the recovery."""
    waits: list[str] = []
    for lost in question["withoutMajority"]:
        name, best = lost["range"], lost["best"]
        if lost["refusal"] is not None or best is None:
            waits.append(f"range {name}: {lost['refusal'] or 'no replica can be reached'}")
        elif lost["bestNode"] != question["me"]:
            waits.append(f"range {name}: node {lost['bestNode']} has the longest log and recovers it")
        elif not told.exists():
            waits.append(f"range {name} has no majority: start its nodes, or create {told} to go on without them")
        else:
            return {
                "command": "recover",
                "range": name,
                "config": lost["config"],
                "replica": best,
                "why": f"an operator created {told}",
            }
    if waits:
        return {"askAgainMillis": 1000, "why": "; ".join(waits)}
    return {"why": "every range has a majority"}


def main() -> None:
    """Reads one question per line and prints one answer per line, until the node closes the input."""
    if len(sys.argv) != 2:
        sys.exit("name the file that permits the recovery: policy.py /etc/hermod/recover-now")
    told = Path(sys.argv[1])
    for line in sys.stdin:
        print(json.dumps(decide(json.loads(line), told)), flush=True)


if __name__ == "__main__":
    main()
