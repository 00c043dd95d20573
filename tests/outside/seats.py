"""seats.py PROGRAM CAIRN runs three copies of the guide's program with TLS, while customers buy seats.

It kills the leader, and wipes the founder. No seat may be sold twice, and no sold seat may be lost.
"""

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import urllib.request
from pathlib import Path

from launching import Program
from waiting import until

PROGRAM, CAIRN = sys.argv[1:]
NODES = [1, 2, 3]
PEERS = ",".join(f"127.0.0.1:740{node}" for node in NODES)
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
programs = {}
sold = {}
is_over = threading.Event()


def start(node):
    command = [PROGRAM, f"n{node}", f"127.0.0.1:800{node}", f"127.0.0.1:740{node}", PEERS]
    programs[node] = Program(command, Path(f"n{node}.out"), stderr=None, env=os.environ | {"CREDENTIALS": "secrets"})


def call(node, method, path):
    with OPENER.open(urllib.request.Request(f"http://127.0.0.1:800{node}{path}", method=method), timeout=10) as reply:
        return json.load(reply)


def buy(node):
    for number in itertools.count():
        order = f"{node}-{number}"
        while f"order/{order}" not in sold:
            if is_over.wait(0.05):
                return
            with contextlib.suppress(OSError):
                sold[f"order/{order}"] = call(node, "PUT", f"/orders/{order}")


def await_sales(nodes):
    def count(node):
        return sum(order.startswith(f"order/{node}-") for order in list(sold))

    before = {node: count(node) for node in nodes}
    until(f"{nodes} sell", lambda: all(count(node) >= before[node] + 20 for node in nodes))


def leader():
    def last_term(node):
        return max(map(int, re.findall(r"leading in term (\d+)", programs[node].output())), default=0)

    return max(NODES, key=last_term)


def voters():
    access = ["--endpoints", PEERS, "--tls-ca", "secrets/ca.pem", "--token-file", "secrets/token"]
    status = subprocess.run([CAIRN, "cluster", "status", "-o", "json", *access], capture_output=True, check=False)
    members = json.loads(status.stdout or "{}").get("members", [])
    return [member["id"] for member in members if member["role"] == "voter"]


def main():
    subprocess.run([CAIRN, "credentials", "--dir", "secrets", "127.0.0.1"], check=True, stdout=subprocess.DEVNULL)
    customers = [threading.Thread(target=buy, args=[node], daemon=True) for node in NODES]
    for node, customer in zip(NODES, customers, strict=True):
        start(node)
        customer.start()
    await_sales(NODES)

    killed = leader()
    programs[killed].kill()
    await_sales([node for node in NODES if node != killed])
    start(killed)
    await_sales(NODES)

    programs[1].kill()
    shutil.rmtree("n1")
    start(1)
    await_sales(NODES)
    until("the new member votes", lambda: voters() == [2, 3, 4])
    programs[2].kill()
    await_sales([1, 3])

    is_over.set()
    for customer in customers:
        customer.join()
    assert len(set(sold.values())) == len(sold), "a seat was sold twice"
    for node in [1, 3]:
        assert sold.items() <= call(node, "GET", "/orders").items(), f"node {node} has lost a seat"
    for node in [1, 3]:
        assert programs[node].stop(30) == 0
        assert programs[node].output().endswith("stopped\n")
    print(f"{len(sold)} seats were sold, each once")


with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
    main()
