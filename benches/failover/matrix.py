"""Lets one machine fail under callers, and prints their longest waits as a table. main.rs starts this script.

Each row of callers begins a request every 100 ms, whether the earlier ones have ended or not, and repeats it until
it succeeds. The requests count that begin within a few seconds after the fault.
"""

import argparse
import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import systems
from lab import Machine, isolate, until
from launching import Program
from systems import INGRESS, PORT, request

PERIOD = 0.1
# Seconds in which the counted requests begin, and the longest wait that is awaited.
WATCHED = 4
PATIENCE = 40
ROWS = {
    "cairn": ["put", "etcd put", "etcd renewal", "address", "object", "run", "actor", "task"],
    "etcd": ["etcd put", "etcd renewal"],
    "restate": ["object"],
}


@dataclass
class Case:
    """The fault gets all machines. With six, the last three are the workers."""

    fault: Callable[[list[Machine]], None]
    peers: tuple[str, ...] = ()
    leader: int = 0
    machines: int = 3


CASES = {
    "leader-killed": Case(lambda all: all[0].kill_node(), ("etcd", "restate")),
    "follower-killed": Case(lambda all: all[0].kill_node(), ("etcd",), leader=1),
    "worker-killed": Case(lambda all: all[3].kill_all(), machines=6),
    "leader-silent": Case(lambda all: all[0].unplug(), ("etcd", "restate")),
    "follower-silent": Case(lambda all: all[0].unplug(), ("etcd",), leader=1),
    "worker-silent": Case(lambda all: all[3].unplug(), machines=6),
    "leader-disk-hangs": Case(lambda all: all[0].freeze_disk(), ("etcd", "restate")),
    "follower-cut-from-workers": Case(lambda all: all[0].cut_from(all[3:]), leader=1, machines=6),
}


class Callers:
    """Those that know a single server use the second and the third, which no fault hits."""

    def __init__(self, machines: list[Machine]) -> None:
        self.living = machines[1:3]
        self.began: dict[tuple[str, int], float] = {}
        self.ended: dict[tuple[str, int], float] = {}
        self.is_over = False

    def start(self, rows: list[str]) -> None:
        calls = {"etcd put": self.put, "etcd renewal": self.renew, "address": self.connect, "object": self.add}
        if "etcd renewal" in rows:
            self.lease = request(self.living[0].ip, PORT, "/v3/lease/grant", {"TTL": 600})["ID"]
        for row in calls.keys() & rows:
            background(self.repeat, row, calls[row])

    def put(self, server: str, _: int) -> None:
        request(server, PORT, "/v3/kv/put", {"key": "aw==", "value": "MQ=="})

    def renew(self, server: str, _: int) -> None:
        request(server, PORT, "/v3/lease/keepalive", {"ID": self.lease})["result"]["TTL"]

    def connect(self, server: str, _: int) -> None:
        """Succeeds only if all published addresses answer, so it measures how long a dead one is published."""
        first, end = (b64encode(key).decode() for key in (b"/services/counter/", b"/services/counter0"))
        published = request(server, PORT, "/v3/kv/range", {"key": first, "range_end": end, "serializable": True})
        for key in published["kvs"]:
            address = json.loads(b64decode(key["value"]))
            request(address["host"], address["port"], "/health", timeout=0.3)

    def add(self, server: str, number: int) -> None:
        request(server, INGRESS, f"/Counter/{number}/add", 1, PATIENCE, key=str(number))

    def repeat(self, row: str, call: Callable[[str, int], None]) -> None:
        for number in itertools.takewhile(lambda _: not self.is_over, itertools.count()):
            background(self.time, row, number, call)
            time.sleep(PERIOD)

    def time(self, row: str, number: int, call: Callable[[str, int], None]) -> None:
        self.began[row, number] = time.monotonic()
        while not self.is_over:
            with contextlib.suppress(OSError, KeyError):
                call(self.living[number % 2].ip, number)
                self.ended[row, number] = time.monotonic()
                return
            time.sleep(PERIOD / 2)

    def read(self, lines: IO[str]) -> None:
        """Takes the lines of callers.rs."""
        for event, row, number in map(str.split, lines):
            (self.began if event == "begin" else self.ended)[row, int(number)] = time.monotonic()

    def longest_waits(self) -> dict[str, float]:
        """Of the requests that begin from now on. One that has not ended in time counts with its wait so far."""
        start = time.monotonic()
        time.sleep(WATCHED)
        counted = {key: began for key, began in dict(self.began).items() if began >= start}
        with contextlib.suppress(TimeoutError):
            until("all requests", lambda: counted.keys() <= self.ended.keys(), PATIENCE)
        waits: dict[str, float] = {}
        for (row, number), began in counted.items():
            waits[row] = max(waits.get(row, 0), self.ended.get((row, number), time.monotonic()) - began)
        return waits


def background(work: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def measure(options: argparse.Namespace, system: str, case: Case, logs: Path, phase: float) -> dict[str, float]:
    logs.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        machines = []
        for number in range(1, case.machines + 1):
            machines.append(Machine(number, logs))
            stack.callback(machines[-1].remove)
        callers = Callers(machines)
        stack.callback(setattr, callers, "is_over", True)
        if system == "etcd":
            systems.start_etcd(options.etcd, machines, machines[case.leader])
        elif system == "restate":
            systems.start_restate(options.restate, machines)
        else:
            systems.start_cairn(options.cairn, options.callers, machines, machines[case.leader])
            environment = os.environ | {"CAIRN_ENDPOINTS": systems.endpoints(machines)}
            command = [options.callers, "--role", "callers"]
            program = Program(command, logs / "callers.log", env=environment, stdout=subprocess.PIPE, text=True)
            stack.enter_context(program)
            background(callers.read, program.process.stdout)
        callers.start(ROWS[system])
        until("an answer in each row", lambda: {row for row, _ in list(callers.ended)} >= set(ROWS[system]))
        time.sleep(2 + phase)
        case.fault(machines)
        return callers.longest_waits()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--logs", type=Path, required=True)
    for program in ["callers", *ROWS]:
        parser.add_argument(f"--{program}")
    options = parser.parse_args()
    for name in set(options.cases) - CASES.keys():
        parser.error(f"there is no case {name}, but {', '.join(CASES)}")
    isolate()
    lines = [["case", "system", *ROWS["cairn"]], ["---", "---", *["--:" for _ in ROWS["cairn"]]]]
    for name in options.cases:
        measured: dict[str, list[dict[str, float]]] = {}
        chosen = [system for system in ["cairn", *CASES[name].peers] if getattr(options, system)]
        for turn, system in itertools.product(range(options.rounds), chosen):
            # A wait depends on the fault's phase in the systems' timers, so the rounds cover a second evenly.
            phase = turn / options.rounds
            waits = measure(options, system, CASES[name], options.logs / f"{name}-{system}-{turn}", phase)
            print(name, system, {row: round(wait, 1) for row, wait in sorted(waits.items())}, file=sys.stderr)
            measured.setdefault(system, []).append(waits)
        for system, rounds in measured.items():
            medians = {row: f"{statistics.median(waits[row] for waits in rounds):.1f}" for row in ROWS[system]}
            lines.append([name, system, *[medians.get(row, "") for row in ROWS["cairn"]]])
    print("\n".join(f"| {' | '.join(line)} |" for line in lines))


if __name__ == "__main__":
    main()
