"""Starts servers and deployments on the loopback interface, and calls an ingress."""

import contextlib
import functools
import http.client
import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import waiting
from launching import Program

HERE = Path(__file__).resolve().parent
PATIENCE = 60
# Below the ports of outgoing connections and of services. The network namespace is the tests' own.
free_port = itertools.count(10_000).__next__


def same(found, expected):
    assert found == expected, f"{found!r:.600} is not {expected!r:.600}"


def run_each(tests, run, workers):
    """Runs tests side by side, prints their failures, and returns how many there were."""

    def fails(test):
        try:
            run(test)
        except Exception:
            print(f"FAILED {test.__name__}\n{traceback.format_exc()}")
            return True
        return False

    with ThreadPoolExecutor(workers) as pool:
        return sum(pool.map(fails, tests))


until = functools.partial(waiting.until, seconds=PATIENCE, pause=0.02, ignoring=(ConnectionError,))


@dataclass
class Answer:
    status: int
    headers: dict
    body: bytes

    @property
    def json(self):
        return json.loads(self.body or "null")


def request(port, method, path, body=None, headers=None, tls=None):
    """A body that is not bytes is sent as JSON. `tls` is an SSL context."""
    headers = dict(headers or {})
    if body is not None and not isinstance(body, bytes):
        body, headers["content-type"] = json.dumps(body).encode(), "application/json"
    connect = functools.partial(http.client.HTTPSConnection, context=tls) if tls else http.client.HTTPConnection
    with contextlib.closing(connect("127.0.0.1", port, timeout=PATIENCE)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return Answer(response.status, {name.lower(): text for name, text in response.getheaders()}, response.read())


class Server(Program):
    """A program that listens on a port, and ends with the `ExitStack`."""

    def __init__(self, stack, command, port, **options):
        self.port = port
        stack.push(self)
        super().__init__(command, **options)

    def start(self):
        super().start()
        self.until("it listens", lambda: socket.create_connection(("127.0.0.1", self.port))).close()


def command_of(sdk, port, mode, key=""):
    """`mode` is `h2` for streaming, `h1` for request and response, or `client`."""
    builds = os.environ.get("SDK_BUILDS")
    match sdk, mode:
        case "typescript", _:
            return ["node", "client.ts" if mode == "client" else "services.ts", port, mode, key]
        case "python", "client":
            return [sys.executable, "client.py", port]
        case "python", "h2":
            return [sys.executable, "-m", "hypercorn", "--workers=0", f"--bind=127.0.0.1:{port}", "services:app"]
        case "python", "h1":
            return [sys.executable, "-m", "uvicorn", f"--port={port}", "--no-access-log", "services:app"]
        case "go", _:
            return [f"{builds}/go-services", port, mode, key]
        case "java", _:
            return ["java", "-cp", f"{builds}/java/classes:{builds}/java/dependency/*", "Services", port, mode, key]
    raise ValueError(f"there is no program {sdk}-{mode}")


def deployment(stack, name, key="", **variables):
    """`name` is SDK-MODE."""
    (sdk, mode), port = name.split("-"), free_port()
    environment = {**os.environ, "KEY": key, "RESTATE_LOGGING": "WARN", **variables}
    return Server(stack, command_of(sdk, str(port), mode, key), port, cwd=HERE / sdk, env=environment)


class Cairn:
    """One member. The variable CAIRN names the binary."""

    def __init__(self, stack, *options, tls=None, **variables):
        self.port, self.ingress, self.admin, self.tls = free_port(), free_port(), free_port(), tls
        self.address = f"127.0.0.1:{self.port}"
        self.environment = {**os.environ, "CAIRN_ENDPOINTS": self.address, **variables}
        self.directory = stack.enter_context(tempfile.TemporaryDirectory())
        stack.callback(self.run, "stop-tasks", "--data-dir", self.directory)
        command = [os.environ["CAIRN"], "start", "--data-dir", self.directory, "--listen", self.address]
        command += ["--ingress", f"127.0.0.1:{self.ingress}", "--admin", f"127.0.0.1:{self.admin}"]
        origin = [] if "--join" in options else ["--bootstrap"]
        self.program = Server(stack, [*command, *options, *origin], self.ingress)
        self.program.command = [*command, *map(str, options)]
        self.ready()

    def ready(self):
        until("the member is ready", lambda: self.request("GET", "/restate/health").status == 200)

    def request(self, method, path, body=None, headers=None):
        return request(self.ingress, method, path, body, headers, self.tls)

    def run(self, *words, stdin=None, **variables):
        command, environment = [os.environ["CAIRN"], *map(str, words)], self.environment | variables
        return subprocess.run(command, env=environment, input=stdin, capture_output=True, text=True, timeout=PATIENCE)

    def does(self, *words, **options):
        done = self.run(*words, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def refuses(self, why, *words, **options):
        done = self.run(*words, **options)
        assert done.returncode in (1, 2) and why in done.stdout + done.stderr, done

    def json(self, *words):
        return json.loads(self.does(*words, "-o", "json"))

    def key(self):
        return self.json("deployment", "key")["key"]

    def add(self, program, *options):
        return self.json("deployment", "add", f"http://127.0.0.1:{program.port}", *options)

    def cancel(self, invocation):
        same(self.request("PATCH", f"/invocations/{invocation}/cancel").status, 202)


class Restate:
    """Restate's server. It calls out when it starts, so this refuses a network with more than the loopback interface."""

    def __init__(self, stack):
        names = [name for _, name in socket.if_nameindex()]
        assert not Path("/proc/net/route").read_text().splitlines()[1:], f"run this under `unshare --net`: {names}"
        self.admin, self.ingress = free_port(), free_port()
        ports = {"INGRESS__": self.ingress, "ADMIN__": self.admin, "": free_port()}
        environment = {f"RESTATE_{name}BIND_ADDRESS": f"127.0.0.1:{port}" for name, port in ports.items()}
        environment |= {"RESTATE_DISABLE_TELEMETRY": "true", "RESTATE_DEFAULT_NUM_PARTITIONS": "4"}
        command = [os.environ["RESTATE"], "--node-name", "one", "--base-dir", stack.enter_context(tempfile.TemporaryDirectory())]
        self.program = Server(stack, command, self.ingress, env={**os.environ, **environment})

    def key(self):
        return ""

    def add(self, program):
        asked = {"uri": f"http://127.0.0.1:{program.port}", "use_http_11": "h1" in program.command or "uvicorn" in program.command}
        until("Restate takes the deployment", lambda: request(self.admin, "POST", "/deployments", asked).status < 300)
        until("Restate serves it", lambda: request(self.ingress, "POST", "/Plain/run", []).status == 200)

    def cancel(self, invocation):
        assert request(self.admin, "PATCH", f"/invocations/{invocation}/cancel").status < 300
