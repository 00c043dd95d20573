"""What only Cairn does with deployments: failover, jobs, permissions, limits, and the examples of docs/reference/objects.md.

    operations.py [TEST...]
"""

import contextlib
import http.server
import itertools
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import HERE, Cairn, Server, deployment, free_port, request, run_each, same, until
from scenarios import Client

TESTS = []


def test(function):
    TESTS.append(function)
    return function


def one_member(stack, *options):
    cairn = Cairn(stack)
    program = deployment(stack, "typescript-h2", cairn.key())
    cairn.add(program, *options)
    return cairn, program, Client(cairn, "a")


@test
def the_history_has_the_attempts_of_a_step(stack):
    cairn, _, it = one_member(stack)
    sent = it.send("Plain/run", ["step", "flaky", {"failures": 2}], ["step", "sound"], ["sleep", 600_000])

    def attempts():
        return [entry["attempts"] for entry in cairn.json("workflow", "history", f"Plain/{sent}") if entry["attempts"]]

    until("both steps have ended", lambda: len(attempts()) == 2)
    same(attempts(), [3, 1])


@test
def kills_of_the_leader_and_of_the_deployment_lose_and_repeat_no_increment(stack):
    first, program, _ = one_member(stack)
    members = [first] + [Cairn(stack, "--join", first.address) for _ in range(2)]

    def status():
        return json.loads(first.does("cluster", "status", "-o", "json", CAIRN_ENDPOINTS=",".join(it.address for it in members)))

    until("three vote", lambda: [it["role"] for it in status()["members"]] == ["voter"] * 3)
    numbers, totals, stop = itertools.count(), [], threading.Event()
    script = [["add", "n", 1], ["step", "s"], ["send", "Box/copy/run", [["add", "n", 1]]]]

    def increment(member):
        turns = itertools.cycle(members[member:] + members[:member])
        while not stop.is_set():
            once = {"idempotency-key": str(next(numbers))}

            def answer():
                with contextlib.suppress(http.client.HTTPException):
                    found = next(turns).request("POST", "/Box/a/run", script, once)
                    return found.status == 200 and found.json

            totals.append(until("an increment is answered", answer)[0])

    def go_on():
        wanted = len(totals) + 20
        until("more increments are answered", lambda: len(totals) >= wanted)

    with ThreadPoolExecutor(6) as pool:
        clients = [pool.submit(increment, number % 3) for number in range(6)]
        try:
            for _ in range(2):
                go_on()
                leader = until("one leads", lambda: [it["address"] for it in status()["members"] if it["leader"]])
                victim = next(it for it in members if it.address == leader[0])
                victim.program.kill()
                go_on()
                victim.program.start()
                program.kill()
                program.start()
            go_on()
        finally:
            stop.set()
    same([client.result() for client in clients], [None] * 6)
    same(sorted(totals), list(range(1, next(numbers) + 1)))
    same(Client(first, "copy").call("Box/copy/run", ["get", "n"]), [len(totals)])


@test
def a_backup_has_state_queues_reminders_and_idempotency_keys(stack):
    cairn, program, it = one_member(stack)
    it.call("Box/a/run", ["add", "n", 1], once="first")
    holder = it.send("Box/a/run", ["awakeable", "id"])
    queued, late = it.send("Box/a/run", ["add", "n", 10], once="b"), it.send("Plain/run", ["value", 1], query="?delay=3000")
    awakeable, backup = it.state("id"), Path(stack.enter_context(tempfile.TemporaryDirectory())) / "backup"
    queue = [f"Box/a/{holder}", f"Box/a/{queued}"]
    same(cairn.json("object", "get", "Box/a"), {"state": {"id": awakeable, "n": 1}, "promises": [], "queue": queue, "queued": 2})
    cairn.does("snapshot", "save", backup)
    cairn.program.kill()
    shutil.rmtree(cairn.directory)
    cairn.does("snapshot", "restore", backup, "--data-dir", cairn.directory)
    cairn.program.start()
    cairn.ready()
    same(it.post(f"restate/awakeables/{awakeable}/resolve", 7).status, 202)
    until("its new key is refused", lambda: "401" in cairn.does("workflow", "status", f"Box/a/{holder}"))
    program.kill()
    program.command[-1] = cairn.key()
    program.start()
    same([it.attach(invocation).json for invocation in (holder, queued, late)], [[7], [11], [1]])
    same(cairn.json("object", "call", "Box/a/run", '[["add", "n", 1]]', "--key", "first"), [1])


def job_file(directory, version, command=None, more=""):
    command = command or [shutil.which("node"), str(HERE / "typescript/services.ts"), "$PORT_HTTP", "h2"]
    text = f"""
        name = "handlers"
        run = "always"
        count = 2
        command = {json.dumps(command)}
        ports = ["http"]
        deployment = "http"
        health = {{ tcp = "http", interval = "200ms" }}
        update = {{ min_healthy = "1s", parallel = 2 }}
        env = {{ VERSION = "{version}", RESTATE_LOGGING = "WARN" }}
        {more}
    """
    path = Path(directory) / f"{version}.toml"
    path.write_text(text)
    return path


@test
def a_jobs_old_version_stays_for_its_runs(stack):
    cairn, files = Cairn(stack), stack.enter_context(tempfile.TemporaryDirectory())
    it = Client(cairn, "a")

    def instances():
        return sorted((one["version"], one["health"]) for one in cairn.json("job", "status", "handlers")["instances"])

    cairn.refuses("deployment: not with exclusive", "job", "run", job_file(files, 0, more="exclusive = true"))
    cairn.does("job", "run", job_file(files, 1))
    waiting = it.send("Box/a/sleepy", ["version"], ["awakeable", "id"], ["version"])
    awakeable = it.state("id")
    cairn.does("job", "run", job_file(files, 2))
    same(it.call("Plain/run", ["version"]), ["2"])
    # A program that is no deployment is rolled back, and has had no call.
    other = job_file(files, 3, [sys.executable, "-m", "http.server", "--bind=127.0.0.1", f"--directory={files}", "$PORT_HTTP"])
    cairn.refuses("/discover: it answers 404", "job", "run", other)
    until("the failed version has stopped", lambda: all(version != 3 for version, _ in instances()))
    same(instances(), [(1, "leaving")] * 2 + [(2, "healthy")] * 2)
    same([(one["version"], one["runs"], one["instances"]) for one in cairn.json("deployment", "list")], [(1, 1, 2), (2, 0, 2)])
    cairn.refuses("in use", "deployment", "remove", 2)
    cairn.refuses("is served by the job handlers", "deployment", "add", f"http://127.0.0.1:{deployment(stack, 'typescript-h2').port}")
    # The old version gets an instance again after all have stopped.
    cairn.does("job", "stop", "handlers")
    until("all have stopped", lambda: not instances())
    it.post(f"restate/awakeables/{awakeable}/resolve", "go")
    until("it says why it waits", lambda: "no healthy instance" in cairn.json("workflow", "status", f"Box/a/{waiting}")["waits_for"])
    cairn.does("job", "start", "handlers")
    same(it.attach(waiting).json, ["1", "go", "1"])
    until("the old version has stopped", lambda: [version for version, _ in instances()] == [4, 4])
    cairn.does("job", "stop", "--remove", "handlers")
    until("its deployment is gone", lambda: not cairn.json("deployment", "list"))
    same(cairn.json("object", "get", "Box/a")["state"], {"id": awakeable})


@test
def a_restart_and_a_drain_reach_old_versions(stack):
    cairn, files = Cairn(stack), stack.enter_context(tempfile.TemporaryDirectory())
    it = Client(cairn, "a")

    def old():
        return {one["task"] for one in cairn.json("job", "status", "handlers")["instances"] if one["version"] == 1}

    cairn.does("job", "run", job_file(files, 1))
    waiting = it.send("Box/a/sleepy", ["awakeable", "id"], ["version"])
    awakeable, first = it.state("id"), old()
    cairn.does("job", "run", job_file(files, 2))
    cairn.does("job", "restart", "handlers")
    until("the old version has another instance", lambda: not old() & first)
    cairn.refuses("of an old version has runs, and cannot be moved", "worker", "drain", 1, "--wait")
    it.post(f"restate/awakeables/{awakeable}/resolve", "go")
    same(it.attach(waiting).json, ["go", "1"])


@test
def calls_leave_a_frozen_worker(stack):
    cairn, files = Cairn(stack), stack.enter_context(tempfile.TemporaryDirectory())
    it, port = Client(cairn, "a"), free_port()
    until("the member is a worker", lambda: cairn.run("worker", "drain", 1).returncode == 0)
    options = ["--data-dir", f"{files}/worker", "--listen", f"127.0.0.1:{port}", "--join", cairn.address, "--role", "worker"]
    stack.callback(cairn.run, "stop-tasks", *options[:2])
    worker = Server(stack, [os.environ["CAIRN"], "start", *options], port)
    # The directory tells these instances from those of other tests.
    command = [shutil.which("node"), f"--title={files}", str(HERE / "typescript/services.ts"), "$PORT_HTTP", "h2"]
    cairn.does("job", "run", job_file(files, 1, command))
    old = it.send("Box/a/run", ["awakeable", "id"], ["version"]), it.state("id")
    cairn.does("job", "run", job_file(files, 2, command))
    new = it.send("Box/b/run", ["awakeable", "id"], ["version"]), it.state("id", "Box/b")
    cairn.does("worker", "resume", 1)
    instances = subprocess.check_output(["pgrep", "-f", f"^{files}"]).split()
    for pid in [worker.process.pid, *map(int, instances)]:
        os.kill(pid, signal.SIGSTOP)
    for version, (waiting, awakeable) in [("2", new), ("1", old)]:
        it.post(f"restate/awakeables/{awakeable}/resolve", "go")
        same(it.attach(waiting).json, ["go", version])


@test
def a_namespace_is_deleted_after_its_objects(stack):
    cairn = Cairn(stack)
    program, it = deployment(stack, "typescript-h2"), Client(cairn, "a")
    cairn.does("namespace", "create", "other")
    cairn.add(program, "-n", "other")
    for key in ("b", "bb"):
        it.call(f"Box/{key}/run", ["add", "n", 1])
    waiting = it.send("Box/a/run", ["awakeable", "id"])
    it.state("id")
    assert f"Box/a/{waiting}" in cairn.does("workflow", "status", waiting)
    cairn.refuses("Box/a has calls", "object", "delete", "Box/a")
    cairn.refuses("Box has calls", "object", "delete", "--all", "Box")
    same(cairn.json("object", "delete", "Box/b"), {"deleted": 1})
    same([cairn.json("object", "get", f"Box/{key}")["state"] for key in ("b", "bb")], [{}, {"n": 1}])
    cairn.does("workflow", "cancel", "--force", f"Box/a/{waiting}")
    cairn.does("deployment", "remove", 1)
    cairn.does("workflow", "delete", "--all", "Box")
    cairn.refuses("has objects or runs of Box", "namespace", "delete", "other")
    same(cairn.json("object", "delete", "--all", "Box"), {"deleted": 2})
    cairn.does("namespace", "delete", "other")
    cairn.add(program)
    same(it.call("Box/bb/run", ["get", "n"]), [None])


@test
def handlers_change_keys_and_run_tasks_once(stack):
    cairn, program, it = one_member(stack)
    put = ["call", "cairn/put", {"key": "k", "value": "v", "if_revision": 0}]
    same(it.fails("Plain/run", put), (400, "call: the service cairn needs a deployment with a role"))
    for line in ["auth role add shop", "auth role grant shop readwrite k", "namespace grant default shop deploy"]:
        cairn.does(*line.split())
    cairn.add(program, "--role", "shop")
    task = ["call", "cairn/task", {"command": ["sh", "-c", "exit 3"]}]
    written, again, ended, _, found = it.call("Plain/run", put, put, task, ["crash", "c", 2], ["call", "cairn/get", {"key": "k"}])
    same((written["written"], again["written"], ended["exit_code"], found), (True, False, 3, {"value": "v", "revision": written["revision"]}))
    same(len(cairn.json("task", "list", "--all")), 1)
    same(it.call("Plain/run", ["call", "cairn/delete", {"key": "k"}]), [{"deleted": True}])
    assert "no idempotency key" in it.fails("Plain/run", [*task, {"once": "a"}])[1]
    assert "unknown field `kye`" in it.fails("Plain/run", ["call", "cairn/get", {"kye": "k"}])[1]


@test
def a_task_waits_for_its_namespaces_quota(stack):
    cairn = Cairn(stack)
    for line in ["namespace create shop --cpu 100m", "auth role add shop", "namespace grant shop shop deploy"]:
        cairn.does(*line.split())
    cairn.add(deployment(stack, "typescript-h2"), "-n", "shop", "--role", "shop")
    it = Client(cairn, "a")
    call = it.send("Plain/run", ["call", "cairn/task", {"command": ["true"], "cpu_milli": 200}])
    until("it is blocked", lambda: "has a quota" in cairn.json("workflow", "status", call)["waits_for"])
    cairn.does("namespace", "update", "shop", "--cpu", "1")
    same(it.attach(call).json[0]["succeeded"], True)


@test
def the_ingress_has_tls_and_permissions(stack):
    secrets = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "secrets"
    subprocess.run([os.environ["CAIRN"], "credentials", "--dir", secrets, "127.0.0.1"], check=True, capture_output=True)
    ca, token = secrets / "ca.pem", secrets / "token"
    options = ["--tls-ca", ca, "--tls-cert", secrets / "127.0.0.1.pem", "--tls-key", secrets / "127.0.0.1.key", "--token-file", token]
    cairn = Cairn(stack, *options, tls=ssl.create_default_context(cafile=ca), CAIRN_TLS_CA=str(ca), CAIRN_TOKEN_FILE=str(token))
    for line in [
        "namespace create other", "auth role add ann", "auth role grant ann write /cairn/workflows/Box/ann/ --prefix",
        "auth role add shop", "auth role grant shop readwrite /shop/ --prefix",
    ]:
        cairn.does(*line.split())
    stranger = deployment(stack, "typescript-h2", Cairn(stack).key())
    cairn.refuses("401", "deployment", "add", f"http://127.0.0.1:{stranger.port}")
    program = deployment(stack, "typescript-h2", cairn.key())
    cairn.add(program, "--role", "shop")
    cairn.refuses("belongs to the namespace default", "-n", "other", "deployment", "add", f"http://127.0.0.1:{program.port}")
    ann = {"authorization": "Bearer " + cairn.does("token", "create", "--role", "ann", "-o", "simple").split()[-1]}
    root = {"authorization": "Bearer " + token.read_text().split()[0]}

    def post(path, body, headers):
        return cairn.request("POST", path, body, headers)

    same([post("/Box/ann/run", [], headers).status for headers in ({}, {"authorization": "Bearer wrong"}, ann)], [401, 401, 200])
    same([post(path, [], ann).status for path in ("/Box/bob/run", "/Box/ann%2F..%2Fbob/look", "/Plain/run")], [403, 200, 403])
    assert "prefix /cairn/workflows/Box/bob/" in post("/Box/bob/run", [], ann).json["message"]
    same(post("/Box/ann/run", [["header", "authorization"]], ann).json, [None])
    same(post("/Box/ann/run", [], ann | {"origin": "https://example.org"}).status, 403)
    bobs = post("/Box/bob/run/send", [["signal", "never"]], root).json["invocationId"]
    asked = [("GET", f"/restate/invocation/{bobs}/output"), ("PATCH", f"/invocations/{bobs}/cancel")]
    same([cairn.request(method, path, None, ann).status for method, path in asked], [403, 403])
    same([post("/deployments", {"uri": f"http://127.0.0.1:{program.port}"}, headers).status for headers in (ann, root)], [403, 200])
    for route, of_root in [(("GET", "/services"), 200), (("PATCH", f"/invocations/{bobs}/kill"), 200), (("DELETE", "/deployments/9"), 404)]:
        same([request(cairn.admin, *route, None, headers, cairn.tls).status for headers in ({}, ann, root)], [401, 403, of_root])
    own = post("/Box/ann/look/send", [["signal", "never"]], ann).json["invocationId"]
    same([cairn.request("PATCH", f"/invocations/{own}/resume{it}", None, ann).status for it in ("", "?deployment=latest")], [200, 403])
    # Handlers have their deployment's role, and not their caller's or the member's.
    same(post("/Box/ann/run", [["call", "cairn/put", {"key": "/shop/a", "value": ""}]], ann).json[0]["written"], True)
    denied = post("/Plain/run/send", [["call", "cairn/put", {"key": "/vault", "value": ""}]], root).json["invocationId"]
    until("the call waits for a permission", lambda: "the role shop needs permission" in cairn.json("workflow", "status", f"Plain/{denied}")["waits_for"])
    cairn.refuses("", "kv", "get", "/vault")


class Unruly(http.server.BaseHTTPRequestHandler):
    """A deployment whose handlers hang, flood, or send garbage."""

    def log_message(self, *_):
        pass

    def do_GET(self):
        handlers = [{"name": name} for name in ("hang", "flood", "babble", "boast")]
        services = [{"name": "Unruly", "ty": "SERVICE", "handlers": handlers}]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"minProtocolVersion": 6, "maxProtocolVersion": 6, "services": services}).encode())

    def do_POST(self):
        self.send_response(200)
        self.send_header("content-type", self.headers["content-type"])
        self.end_headers()
        frames = {
            "flood": itertools.repeat(b"\xfc\0\0\0\0\0\x40\0" + bytes(0x4000)),
            "babble": [b"\x04\x03\0\0\0\0\0\x02\xff\xff"],
            "boast": [b"\x04\x03\0\0\xff\xff\xff\xff"],
        }
        with contextlib.suppress(ConnectionError):
            self.wfile.writelines(frames.get(self.path.split("/")[-1], []))
            self.rfile.read()


@test
def an_unruly_deployment_harms_only_its_own_runs(stack):
    cairn, _, it = one_member(stack)
    server = http.server.ThreadingHTTPServer(("127.0.0.1", free_port()), Unruly, bind_and_activate=False)
    server.request_queue_size, server.block_on_close = 1024, False
    server.server_bind()
    server.server_activate()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cairn.does("deployment", "add", "--http1", f"http://127.0.0.1:{server.server_port}")
    for _ in range(200):
        it.send("Unruly/hang", once=None)
    sent = {name: it.send(f"Unruly/{name}") for name in ("flood", "babble", "boast")}
    for name, why in [("flood", "journal"), ("babble", "is malformed"), ("boast", "has 4294967295 bytes")]:
        same(it.call("Box/a/run", ["value", name]), [name])
        until(f"{name} has its reason", lambda: why in cairn.does("workflow", "status", f"Unruly/{sent[name]}"))
    cairn.refuses("has runs that have not ended", "deployment", "remove", 2)
    cairn.does("deployment", "remove", 2, "--force")
    same((it.post("Unruly/hang").status, it.call("Box/a/run", ["value", 1])), (404, [1]))


@test
def oversized_results_do_not_block_their_deployment(stack):
    cairn, _, it = one_member(stack)
    for _ in range(3):
        status, why = it.fails("Plain/run", ["large", 12_000_000])
        assert status == 413 and "the handler's result has" in why, why
        same(it.call("Plain/run", ["value", 1]), [1])


@test
def only_an_operator_moves_a_run_to_other_code(stack):
    cairn, _, it = one_member(stack)
    cairn.does("auth", "role", "add", "shop")
    waiting, failing = it.send("Box/a/sleepy", ["awakeable", "id"]), it.send("Box/b/run", ["set", "at", 1], ["crash", "c", 999])
    awakeable, _ = it.state("id"), it.state("at", "Box/b")
    newer = deployment(stack, "typescript-h2")
    same([cairn.add(newer, "--role", "shop")["role"], cairn.add(newer)["role"]], ["shop"] * 2)
    cairn.does("deployment", "remove", 1, "--force")
    for run in (f"Box/a/{waiting}", f"Box/b/{failing}"):
        until(f"{run} is stuck", lambda: "deployment 1 was removed" in cairn.json("workflow", "status", run)["trouble"])
    cairn.does("workflow", "retry", "--all", "Box")
    it.post(f"restate/awakeables/{awakeable}/resolve", 7)
    same(it.attach(waiting).json, [7])


@test
def a_call_to_a_missing_service_is_cancelled(stack):
    cairn, _, it = one_member(stack)
    waiting = it.send("Box/a/run", ["try", ["call", "Missing/run", []]], ["add", "undone", 1])
    until("it is blocked", lambda: "blocked" in cairn.json("workflow", "status", f"Box/a/{waiting}")["waits_for"])
    cairn.cancel(waiting)
    failure, undone = it.attach(waiting).json
    same((failure["code"], undone), (409, 1))


@test
def a_cancellation_ends_a_handler_that_throws_before_its_first_await(stack):
    cairn, _, it = one_member(stack)
    early = it.send("Box/a/run", ["set", "n", 1], ["crash", "early", 999])
    until("it has failed", lambda: "services.ts" in cairn.does("workflow", "status", early))
    cairn.cancel(early)
    until("it has ended", lambda: cairn.json("workflow", "status", early)["state"] == "cancelled")
    same(it.attach(early).status, 409)
    # A compensation that throws is retried.
    late = it.send("Box/a/run", ["try", ["sleep", 3_600_000]], ["crash", "late", 2], ["add", "n", 1], once="late")
    until("it sleeps", lambda: "sleep" in cairn.json("workflow", "status", late)["waits_for"])
    cairn.cancel(late)
    same(it.attach(late).json[-1], 2)


def slow(stack):
    port = free_port()
    return Server(stack, [sys.executable, HERE / "python/slow.py", port], port)


@test
def headers_and_traces_reach_a_deployment_with_few_streams(stack):
    cairn, program = Cairn(stack), slow(stack)
    cairn.add(program, "--header", "X-Key: secret")
    same(cairn.add(program)["headers"], ["X-Key"])
    assert "secret" not in cairn.does("deployment", "list", "-o", "json")
    seen = cairn.request("POST", "/Slow/relay", 9, {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-01"}).json
    same((seen["x-key"], seen["traceparent"].split("-")[1]), ("secret", "ab" * 16))


@test
def a_stopping_member_lets_its_steps_end_and_takes_no_calls(stack):
    first, files = Cairn(stack, "--stop-grace", "5m"), Path(stack.enter_context(tempfile.TemporaryDirectory()))
    first.add(slow(stack))
    first.add(deployment(stack, "typescript-h2"))
    call = first.request("POST", "/Slow/work/send", str(files)).json["invocationId"]
    until("its step runs", (files / "begun").exists)
    others = [Cairn(stack, "--join", first.address) for _ in range(2)]
    until("three vote", lambda: [it["role"] for it in first.json("cluster", "status")["members"]] == ["voter"] * 3)
    first.program.process.terminate()
    until("its health fails", lambda: first.request("GET", "/restate/health").status == 503)
    port = int(first.address.rsplit(":", 1)[1])
    same([request(port, "GET", path).status for path in ("/health", "/readyz", "/livez")], [503, 503, 200])
    it, large = Client(others[0], "a"), "x" * 4_000_000
    # This outlasts the member's lease, and passes the largest entries between members.
    for _ in range(3):
        same(it.call("Plain/run", ["sleep", 2_000], ["value", large])[1], large)
    (files / "go").touch()
    same((it.attach(call).json, first.program.wait(60)), ("x", 0))


@test
def a_handler_catches_an_oversized_result_of_a_step(stack):
    cairn, most = Cairn(stack), (4 << 20) - len('""')
    cairn.add(slow(stack))
    same([cairn.request("POST", "/Slow/large", size).json for size in (most, most + 1, 2 * most)], [most, 413, 413])


@test
def a_pause_keeps_the_result_of_a_step_and_lets_a_cancellation_through(stack):
    cairn = Cairn(stack)
    cairn.add(slow(stack))
    places = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
    kept, cancelled = [cairn.request("POST", "/Slow/work/send", str(it)).json["invocationId"] for it in places]
    until("both steps run", lambda: all((it / "begun").exists() for it in places))
    until("both are known", lambda: [it["entries"] for it in cairn.json("workflow", "list")] == [2, 2])
    cairn.add(slow(stack))
    cairn.refuses("pause it first", "workflow", "resume", kept, "--deployment", "latest")
    cairn.does("workflow", "pause", "--all", "Slow")
    cairn.cancel(cancelled)
    same(Client(cairn, "a").attach(cancelled).status, 409)
    (places[0] / "go").touch()
    until("it is paused", lambda: cairn.json("workflow", "status", kept)["state"] == "stuck")
    cairn.does("workflow", "resume", kept, "--deployment", "latest")
    same(Client(cairn, "a").attach(kept).json, "x")


@test
def only_the_pages_of_an_allowed_origin_call(stack):
    page = {"origin": "http://localhost:3000"}
    cairn = Cairn(stack, "--ingress-origin", page["origin"])
    cairn.add(deployment(stack, "typescript-h2"))
    preflight = cairn.request("OPTIONS", "/Plain/run", None, page | {"access-control-request-headers": "content-type"})
    same((preflight.status, preflight.headers["access-control-allow-headers"]), (204, "content-type"))
    answers = [cairn.request("POST", "/Plain/run", [], it) for it in (page, {"origin": "http://localhost:3001"})]
    same([(it.status, it.headers.get("access-control-allow-origin")) for it in answers], [(200, page["origin"]), (403, None)])
    same([request(port, "POST", "/deployments", {}, page).status for port in (cairn.ingress, cairn.admin)], [403, 403])


@test
def an_operator_repairs_an_object(stack):
    cairn, _, it = one_member(stack)
    failing = it.send("Box/a/run", ["set", "n", 1], ["crash", "c", 999])
    until("it has a stack trace", lambda: "services.ts" in cairn.does("workflow", "status", failing))
    cairn.refuses("Box/a has calls", "object", "set", "Box/a", "n", 5)
    cairn.refuses("deployment 9 does not exist", "workflow", "resume", failing, "--deployment", 9)
    cairn.does("workflow", "cancel", "--force", failing)
    cairn.refuses("no JSON", "object", "set", "Box/a", "n", "five")
    cairn.does("object", "set", "Box/a", "n", 5)
    same((it.call("Box/a/run", ["add", "n", 1]), [one["key"] for one in cairn.json("object", "list")]), ([6], ["a"]))
    cairn.does("object", "set", "Box/a", "n", "--clear")
    same(cairn.json("object", "list", "Box"), [])


@test
def mistakes_are_named(stack):
    cairn, _, it = one_member(stack)
    status, why = it.fails("Box/a/run", ["call", "Box/b/run", [["call", "Box/a/run", []]]])
    same((status, why.split(";")[0]), (508, "call cycle: Box/a/run -> Box/b/run -> Box/a/run"))
    for path, body, status, why in [
        ("restate/scope/s/Plain/run", [], 501, "scopes are not supported"),
        ("Box/run", [], 400, "/Box/KEY/HANDLER"),
        (f"Box/{'k' * 201}/run", [], 400, "201 bytes; at most 200"),
        ("Box/a%0A/run", [], 400, "control character"),
        ("Box/a/run/send?delay=soon", [], 400, "delay=soon is not a span"),
        ("Plain/run", ["x" * (4 << 20)], 413, "more than 4194304 bytes"),
    ]:
        answer = it.post(path, body)
        assert answer.status == status and why in answer.json["message"], (path, answer)
    cairn.refuses("a call of Box is Box/KEY/run", "object", "call", "Box/run", "[]")
    cairn.refuses("cannot reach", "deployment", "add", f"http://127.0.0.1:{free_port()}")
    cairn.refuses("is not a URL", "deployment", "add", "127.0.0.1:9080")
    cairn.refuses("has failed with 418: no", "object", "call", "Plain/run", '[["fail", 418, "no"]]')


@test
def unsupported_features_are_refused_by_name(stack):
    cairn, _, it = one_member(stack)

    def admin(path, **body):
        return request(cairn.admin, "POST", path, body)

    def lookup(**target):
        return it.post("restate/lookup", target | {"scope": "s"})

    for answer, name in [
        (admin("/query", query="SELECT 1"), "SQL is"),
        (admin("/subscriptions"), "Kafka is"),
        (admin("/kafka-clusters"), "Kafka is"),
        (admin("/limits/rules"), "scopes and limit keys are"),
        (admin("/deployments", arn="none"), "AWS Lambda is"),
        (lookup(target="workflow", workflowName="Flow", workflowKey="a"), "scopes are"),
        (lookup(target="idempotentInvocation", service="Plain", handler="run", idempotencyKey="a"), "scopes are"),
        (cairn.request("POST", "/Plain/run", [], {"x-restate-limit-key": "k"}), "limit keys are"),
    ]:
        assert answer.status == 501 and f"{name} not supported" in answer.json["message"], (name, answer)
    for verb in ("call", "send"):
        sent = it.send("Plain/run", [verb, "Box/a/run", [], {"scope": "s"}], once=verb)
        until(f"the {verb} is decided", lambda: cairn.json("workflow", "status", sent)["state"] != "running")
        status = cairn.json("workflow", "status", sent)
        assert status["state"] == "stuck" and "scopes and limit keys are not supported" in status["trouble"], status
    same(cairn.json("workflow", "list", "Box"), [])


@test
def calls_are_answered_beyond_hypercorns_limit_of_requests_on_a_connection(stack):
    cairn = Cairn(stack)
    cairn.add(deployment(stack, "python-h2", cairn.key()))
    with ThreadPoolExecutor(32) as pool:
        same(set(pool.map(lambda _: cairn.request("POST", "/Plain/run", []).status, range(5_000))), {200})


@test
def the_examples_of_the_docs_run(stack):
    page = (HERE / "../../docs/reference/objects.md").read_text()
    directory, port = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
    (directory / "node_modules").symlink_to(HERE / "typescript/node_modules")
    for language, file, command in [
        ("python", "counter.py", [sys.executable, "-m", "hypercorn", f"--bind=127.0.0.1:{port}", "counter:app"]),
        ("typescript", "counter.mts", ["node", "counter.mts"]),
    ]:
        (directory / file).write_text(re.search(f"```{language}\n(.*?)```", page, re.S)[1].replace("9080", str(port)))
        with contextlib.ExitStack() as inner:
            cairn = Cairn(inner)
            cairn.add(Server(inner, command, port, cwd=directory))
            same([cairn.request("POST", "/Counter/ann/add", 5).json for _ in range(2)], [5, 10])
            same((cairn.request("GET", "/Counter/ann/total").json, cairn.json("object", "get", "Counter/ann")["state"]), (10, {"total": 10}))


def run(function):
    with contextlib.ExitStack() as stack:
        function(stack)


if __name__ == "__main__":
    chosen = [it for it in TESTS if not sys.argv[1:] or it.__name__ in sys.argv[1:]]
    failed = run_each(chosen, run, 4)
    print(f"operations: {len(chosen) - failed} passed, {failed} failed")
    sys.exit(int(failed > 0))
