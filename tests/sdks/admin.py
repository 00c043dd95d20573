"""The admin API and the statuses of invocations, which must be the same on both servers.

    admin.py cairn|restate...

If RESTATE_CLI names Restate's command line, that is tried too. It calls out, so it needs a network without a route.
"""

import contextlib
import datetime
import os
import subprocess
import sys
import tempfile

from harness import Cairn, Restate, deployment, request, same, until


def registration(server, old, new):
    def add(program, **options):
        return request(server.admin, "POST", "/v4/deployments", {"uri": f"http://127.0.0.1:{program.port}", **options})

    def current():
        return request(server.admin, "GET", "/services/Box").json["deployment_id"]

    same(add(new, dry_run=True).status, 201)
    same([it["id"] for it in request(server.admin, "GET", "/deployments").json["deployments"]], [current()])
    added = add(new)
    same((added.status, add(old).status, current()), (201, 200, added.json["id"]))


def invocations(stack, server, old):
    def send(path, *script):
        return request(server.ingress, "POST", path, script).json

    def ask(verb, call):
        return request(server.ingress, "POST", f"/restate/{verb}", {"target": "invocation", "invocationId": call})

    def manage(call, *verbs):
        return [request(server.admin, "PATCH", f"/invocations/{call}/{verb}").status for verb in verbs]

    holder = send("/Box/a/sleepy/send", ["awakeable", "id"], ["version"])["invocationId"]
    awakeable = until("it waits", lambda: send("/Box/a/look", ["get", "id"])[0])
    queued = send("/Box/a/run/send", ["signal", "never"])["invocationId"]
    delayed = send("/Plain/run/send?delay=1h&other=1")
    due = datetime.datetime.fromisoformat(delayed["executionTime"]) - datetime.datetime.now(datetime.UTC)
    assert 3_500 < due.total_seconds() < 3_700, due
    same([ask("status", it).json["stage"] for it in (holder, queued, delayed["invocationId"])], ["started", "created", "created"])
    same(manage(queued, "pause", "resume", "purge") + manage("x", "kill"), [409, 425, 409, 400])
    registration(server, old, deployment(stack, "typescript-h2", VERSION="new"))
    same(manage(holder, "pause"), [202])
    until("it is paused", lambda: manage(holder, "pause") == [200])
    same(manage(holder, "resume?deployment=latest") + [ask("output", holder).status], [200, 470])
    request(server.ingress, "POST", f"/restate/awakeables/{awakeable}/resolve", 7)
    same(ask("attach", holder).json, [7, "new"])
    until("the next call has the object", lambda: ask("status", queued).json["stage"] == "started")
    same(manage(queued, "kill") + [ask("attach", queued).status, ask("status", queued).json["error"]["code"]], [200, 409, 409])
    same(manage(holder, "cancel", "kill", "pause", "resume", "purge", "kill"), [409, 409, 409, 409, 200, 404])
    same(request(server.ingress, "POST", "/Plain/run", [["header", "x-restate-own"]], {"x-restate-own": "1"}).json, [None])


def command_line(stack, server):
    variables = {"HOME": stack.enter_context(tempfile.TemporaryDirectory()), "RESTATE_ADMIN_URL": f"http://127.0.0.1:{server.admin}"}

    def restate(line):
        done = subprocess.run([os.environ["RESTATE_CLI"], "-y", *line.split()], env=variables, capture_output=True, text=True)
        assert done.returncode == 0 and "Could not verify" not in done.stdout + done.stderr, done
        return done.stdout

    url = f"http://127.0.0.1:{deployment(stack, 'typescript-h2').port}"
    restate(f"deployments register {url} --extra-header a=b")
    restate(f"deployments register {url} --force")
    added = request(server.admin, "GET", "/services/Box").json["deployment_id"]
    for line in ["deployments list", "services list", f"deployments describe {added}"]:
        assert added in restate(line), line


if __name__ == "__main__":
    for name in sys.argv[1:]:
        with contextlib.ExitStack() as stack:
            server = {"cairn": Cairn, "restate": Restate}[name](stack)
            first = deployment(stack, "typescript-h2")
            server.add(first)
            invocations(stack, server, first)
            if "RESTATE_CLI" in os.environ:
                command_line(stack, server)
        print(f"admin: {name} passed")
