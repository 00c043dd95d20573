"""Writes the largest values to three servers whose uplinks are thin, and prints what that does to everything else.

Run it as root, with a Python that has examples/shop/requirements.txt. All values are random, so none can be compressed.
"""

import argparse
import contextlib
import json
import os
import socket
import sys
import tempfile
import time
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import restate
from lab import Machine, isolate, sh, until
from launching import Program
from restate.serde import BytesSerde
from systems import INGRESS, PORT, endpoints, request, start_etcd

PUT_BYTES = 1_500_000
STEP_BYTES = 4 * 1024 * 1024 - 1024
DEPLOYMENT = "192.168.79.100:9080"

report = restate.Service("Report")


@report.handler()
async def make(ctx: restate.Context, size: int) -> int:
    async def draw() -> bytes:
        return os.urandom(size)

    options: restate.RunOptions[bytes] = restate.RunOptions(serde=BytesSerde())
    return len(await ctx.run_typed("page", draw, options))


app = restate.app([report])


def put(machine: Machine, size: int) -> None:
    body = {"key": b64encode(str(size).encode()).decode(), "value": b64encode(os.urandom(size)).decode()}
    request(machine.ip, PORT, "/v3/kv/put", body, timeout=30)


def step(machine: Machine) -> None:
    assert request(machine.ip, INGRESS, "/Report/make", STEP_BYTES, timeout=90) == STEP_BYTES


def term(machines: list[Machine]) -> int:
    return max(int(request(machine.ip, PORT, "/v3/maintenance/status", {})["raftTerm"]) for machine in machines)


def start_cairn(program: str, machines: list[Machine]) -> Callable[[], int]:
    """Starts a task on each machine, and returns a function that counts those that still run."""
    def cairn(line: str) -> str:
        return sh(f"{program} --endpoints {endpoints(machines)} {line}")

    def running() -> int:
        return cairn("task list").count("running")

    for machine in machines:
        line = f"{program} start --data-dir data --listen {machine.ip}:{PORT} --insecure --cpu 1"
        line += f" --ingress {machine.ip}:{INGRESS}"
        machine.spawn(line + (" --bootstrap" if machine.number == 1 else f" --join {machines[0].ip}:{PORT}"))
        until("the node", lambda: socket.create_connection((machine.ip, INGRESS)))
    members = "-o json cluster status"
    until("three voters", lambda: sum(it["role"] == "voter" for it in json.loads(cairn(members))["members"]) == 3)
    until("the deployment", lambda: cairn(f"deployment add http://{DEPLOYMENT}"))
    for _ in machines:
        cairn("task submit --cpu 0.8 --no-rerun -- sleep 1000")
    until("three tasks", lambda: running() == 3)
    return running


def repeat(write: Callable[[], None], end: float, pause: float) -> tuple[list[float], int]:
    """Returns how long each write has taken, and how many have failed."""
    times, failures = [], 0
    while time.monotonic() < end:
        began = time.monotonic()
        try:
            write()
        except OSError:
            failures += 1
        times.append(time.monotonic() - began)
        time.sleep(pause)
    return times, failures


def measure(system: str, program: str, load: str, mbit: int, seconds: int) -> None:
    """One client at each server writes large values, and another a small one five times a second."""
    with tempfile.TemporaryDirectory() as logs, contextlib.ExitStack() as stack:
        machines = [Machine(number, Path(logs)) for number in (1, 2, 3)]
        for machine in machines:
            stack.callback(machine.remove)
        running = start_cairn(program, machines) if system == "cairn" else None
        if system == "etcd":
            start_etcd(program, machines, machines[0])
        before = term(machines)
        for machine in machines:
            sh(f"tc qdisc add dev eth0 root tbf rate {mbit}mbit burst 32kb latency 50ms", machine.enter)

        def write_large(machine: Machine) -> tuple[list[float], int]:
            return repeat(lambda: put(machine, PUT_BYTES) if load == "puts" else step(machine), end, 0.2)

        end = time.monotonic() + seconds
        with ThreadPoolExecutor(len(machines)) as pool:
            writers = pool.map(write_large, machines)
            small, small_failures = repeat(lambda: put(machines[0], 8), end, 0.2)
            large = list(writers)
        for machine in machines:
            sh("tc qdisc delete dev eth0 root", machine.enter)
        failed = sum(failures for _, failures in large)
        done = sum(len(times) for times, _ in large) - failed
        lost = 3 - running() if running else "-"
        cells = [system, load, f"{done} of {done + failed}", term(machines) - before, lost]
        cells += [f"{len(small) - small_failures} of {len(small)}", f"{max(small):.1f}"]
        print("|", " | ".join(map(str, cells)), "|")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cairn", required=True, help="the program")
    parser.add_argument("--etcd", help="the program, with etcdctl beside it")
    parser.add_argument("--mbit", type=int, default=10, help="each server's uplink")
    parser.add_argument("--seconds", type=int, default=40, help="for how long writes begin")
    parser.add_argument("--loads", nargs="+", choices=["puts", "steps"], default=["puts", "steps"], help="Cairn's")
    options = parser.parse_args()
    isolate()
    server = [sys.executable, "-Bm", "hypercorn", "--workers", "0", "--bind", DEPLOYMENT, "thin_links:app"]
    Program(server, cwd=Path(__file__).parent)
    print("| system | load | large writes answered | elections | tasks lost | small puts answered | longest wait |")
    print("|---|---|--:|--:|--:|--:|--:|")
    if options.etcd:
        measure("etcd", options.etcd, "puts", options.mbit, options.seconds)
    for load in options.loads:
        measure("cairn", os.path.abspath(options.cairn), load, options.mbit, options.seconds)


if __name__ == "__main__":
    main()
