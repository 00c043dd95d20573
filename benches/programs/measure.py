"""Measures how long a container and a WebAssembly program take to start, beside a process and beside bare runc.

Run it as root, after tests/wasm/run and a release build:
unshare --net python3 benches/programs/measure.py target/release/cairn target/wasm-programs

Each program connects to this one, and a start lasts until then. The kinds take turns.
"""

import http.client
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from launching import Program

ROUNDS = 40
REQUESTS = 5000
CAIRN, PROGRAMS = (str(Path(argument).resolve()) for argument in sys.argv[1:3])


def shell(script: str) -> str:
    return subprocess.run(["sh", "-ec", script], check=True, stdout=subprocess.PIPE, text=True).stdout


def start_ms(listener: socket.socket, command: list[str]) -> float:
    began = time.perf_counter()
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
        listener.accept()[0].close()
        return (time.perf_counter() - began) * 1000


def commands(port: int) -> dict[str, list[str]]:
    """Builds an image, and a bundle of it with runc's default settings on this machine's network."""
    connect = ["/bin/busybox", "nc", "127.0.0.1", str(port)]
    shell("mkdir -p bundle/rootfs/bin; cp /bin/busybox bundle/rootfs/bin; runc spec --bundle bundle")
    shell("umoci init --layout oci; umoci new --image oci:it; umoci insert --image oci:it bundle/rootfs /")
    config = json.loads(Path("bundle/config.json").read_text())
    config["process"].update(args=connect, terminal=False)
    config["linux"]["namespaces"] = [it for it in config["linux"]["namespaces"] if it["type"] != "network"]
    Path("bundle/config.json").write_text(json.dumps(config))
    jobs = {
        "process": f"command = {connect}",
        "container": f"command = {connect}\nimage = 'oci:oci:it'",
        "network": f"command = ['/bin/busybox', 'nc', 'worker', '{port}']\nimage = 'oci:oci:it'\n"
        "network.hosts.worker = 'gateway'",
        "wasm": f"command = ['connect', '127.0.0.1:{port}']\n"
        f"wasm = {{ path = '{PROGRAMS}/command.wasm', allow = ['127.0.0.1:{port}'] }}",
    }
    for name, lines in jobs.items():
        Path("job.toml").write_text(f"name = '{name}'\nrun = '0 0 1 1 *'\n{lines}")
        shell(f"'{CAIRN}' job run job.toml")
    # With a neighbour, the worker has the network's bridge already.
    shell(f"'{CAIRN}' task submit --network --image oci:oci:it /bin/busybox sleep 3600")
    triggers = {f"cairn job trigger {name}": [CAIRN, "job", "trigger", name] for name in jobs}
    return {"runc run": ["runc", "run", "--bundle", "bundle", f"measure-{os.getpid()}"], **triggers}


def request_ms() -> float:
    shell(f"'{CAIRN}' app deploy web '{PROGRAMS}/web.wasm'")
    connection = http.client.HTTPConnection("127.0.0.1", json.loads(shell(f"'{CAIRN}' kv get /services/web/0"))["port"])
    times = []
    for _ in range(REQUESTS):
        began = time.perf_counter()
        connection.request("GET", "/")
        if connection.getresponse().read() != b"hello":
            raise RuntimeError("the component has failed")
        times.append((time.perf_counter() - began) * 1000)
    return statistics.median(times)


def main() -> None:
    shell("ip link set lo up")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = os.environ["CAIRN_ENDPOINTS"] = f"127.0.0.1:{free.getsockname()[1]}"
    # In this process group, it also ends with a signal that ends this script.
    node = Program([CAIRN, "dev", "--listen", address, "--data-dir", "data"], stderr=None, start_new_session=False)
    try:
        listener = socket.create_server(("0.0.0.0", 0))
        listener.settimeout(60)
        kinds = commands(listener.getsockname()[1])
        rounds = [{name: start_ms(listener, command) for name, command in kinds.items()} for _ in range(ROUNDS)]
        for name in kinds:
            print(f"{name}: {statistics.median(times[name] for times in rounds):.1f} ms")
        print(f"a request to a fresh instance: {request_ms():.2f} ms")
    finally:
        node.stop()


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    main()
