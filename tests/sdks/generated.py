"""Runs generated programs on Cairn and on Restate's server, and compares their results and final states.

    generated.py FIRST_SEED COUNT

typescript/interpreter.ts defines the operations. A program has one outcome at any speed: a race has one possible winner,
its losers write no state, and the program waits for every handler that does.
"""

import contextlib
import hashlib
import itertools
import json
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

from harness import HERE, Cairn, Restate, Server, free_port, request, until

HOUR = 3_600_000
MIB = 1 << 20
# Sizes in bytes, with their weights.
VALUE_SIZES = {0: 40, 1: 40, 20: 80, 65_537: 30, MIB + 1: 6, 4 * MIB - 1024: 1}
ERROR_SIZES = {0: 1, 1: 2, 20: 4, 4096: 2, 4097: 1, 70_000: 1}
# The suffix of a service's name selects its deployment, so one program mixes streaming with request and response.
SUFFIXES = {"h2": "", "h1": "H1"}
STATE_NAMES = ["a", "b", "ü"]
SMALL = ["x", 1]


class Generated:
    """A seed's program: `script` runs at `root`, and `stateful` has the objects and workflows that it uses."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.name = (f"s{seed}-{it}" for it in itertools.count()).__next__
        self.stateful = []
        self.root = self.target()
        self.input = b"i" * self.value()[1]
        self.cancel_gate = self.gate() if self.random.random() < 0.15 else None
        self.script = self.cancelled(self.root, self.cancel_gate) if self.cancel_gate else self.body(self.root, 2)

    def pick(self, *choices):
        return self.random.choice(choices)

    def some(self, make):
        return [make() for _ in range(self.pick(1, 2, 3))]

    def value(self, sizes=VALUE_SIZES):
        return [self.pick("x", "abc", "ü", '€"😀'), *self.random.choices(list(sizes), sizes.values())]

    def error(self):
        return self.pick(400, 404, 408, 409, 422, 500, 503), self.value(ERROR_SIZES)

    def target(self, kind=None):
        """Returns a handler with an unused key, so that a call of it cannot deadlock."""
        kind = kind or self.pick("Plain", "Box", "Box", "Flow")
        service = kind + self.pick(*SUFFIXES.values())
        if kind == "Plain":
            return f"{service}/run"
        self.stateful.append(f"{service}/{self.name()}")
        return f"{self.stateful[-1]}/{self.pick('run', 'lazy') if kind == 'Box' else 'run'}"

    def gate(self):
        """Returns a workflow's shared handler, through whose promise one handler waits for another's progress."""
        return f"Flow/{self.name()}/look"

    def succeeding(self):
        value = self.value()
        echo = ["call", self.target("Plain"), [["return", "last"]], value]
        return self.pick(["step", value], ["flaky step", self.name(), self.pick(1, 3), value], ["resolved awakeable", value], echo, ["sleep", self.pick(0, 20)])

    def failing(self):
        code, text = self.error()
        call = ["call", self.target("Plain"), [["throw", code, "last"]], text]
        return self.pick(["failing step", code, text], ["rejected awakeable", text], call)

    def finishing(self):
        return self.pick(self.succeeding, self.failing)()

    def pending(self):
        return self.pick(["sleep", HOUR], ["awakeable"], ["call", self.target("Plain"), [["sleep", HOUR]], SMALL])

    def combinator(self):
        verb, futures = self.pick(
            ("race", [self.finishing(), *self.some(self.pending)]),
            ("any", [self.succeeding(), self.failing(), self.pending()]),
            ("any", self.some(self.failing)),
            ("all", self.some(self.succeeding)),
            ("all", [self.failing(), self.pending()]),
            ("allSettled", self.some(self.finishing)),
        )
        self.random.shuffle(futures)
        return [verb, *futures]

    def body(self, target, depth):
        script = sum(self.some(lambda: self.statement(target, depth) + self.use_result(target)), [])
        return script + self.pick(*[[]] * 6, [["return", "last"]], [["throw", *self.error()]])

    def use_result(self, target):
        """Puts the last result into the journal. The SDK fails the replay if the server has altered that result."""
        echo = ["call", self.target("Plain"), [["return", "last"]], "last"]
        store = echo if target.startswith("Plain") else ["set", self.pick(*STATE_NAMES), "last"]
        return [self.pick(store, store, echo), *self.pick([], [["sleep", 1], ["replay", self.name()]])]

    def statement(self, target, depth):
        weights = {"future": 20, "exhausted": 5, "combinator": 20, "timeout": 10, "loop": 0.3}
        weights |= {} if target.startswith("Plain") else {"state": 20}
        weights |= {"promise": 30} if target.startswith("Flow") else {}
        weights |= {"call": 15, "send": 8, "duplicate": 5, "queue": 5, "cancel": 8, "callback": 2} if depth else {}
        [kind] = self.random.choices(list(weights), weights.values())
        match kind:
            case "future":
                return [self.finishing()]
            case "exhausted":
                return [["exhausted step", self.pick(1, 3), self.value(ERROR_SIZES)]]
            case "combinator":
                return [self.combinator()]
            case "timeout":
                return [self.pick(["timeout", HOUR, self.finishing()], ["timeout", HOUR, self.combinator()], ["timeout", 20, self.pending()])]
            case "loop":
                # Streaming only: with a request for each step, the replays take quadratic time.
                return [["call", "Plain/run", [["repeat", 1010, ["timeout", HOUR, ["step", SMALL]]]], SMALL]]
            case "state":
                name = self.pick(*STATE_NAMES)
                between = self.pick(["clear", self.pick(*STATE_NAMES)], ["clear all"], ["replay", self.name()], ["sleep", 1])
                read = self.pick(["get", name], ["call", shared(target), [["get", name]], SMALL])
                return [["set", name, self.value()], between, ["names"], read]
            case "promise":
                name = self.name()
                complete = self.pick(["resolve", name, self.value()], ["reject", name, self.value(ERROR_SIZES)])
                complete = self.pick(complete, ["send", shared(target), [complete], SMALL])
                return [["peek", name], complete, ["promise", name], ["resolve", name, SMALL], ["peek", name]]
            case "call" | "send" | "duplicate":
                callee = self.target()
                once = self.once(callee)
                call = [callee, self.body(callee, depth - 1), self.value()]
                if kind == "send":
                    return [["send", *call, once | self.pick({}, {"delay": 20})], ["attach"]]
                return [["call", *call]] if kind == "call" else [["call", *call, once], ["call", callee, [], SMALL, once]]
            case "queue":
                box = self.target("Box")
                return [*self.some(lambda: ["send", box, self.body(box, 0), self.value()]), ["call", box, [["get", "a"]], SMALL]]
            case "cancel":
                callee = self.target()
                gate = self.gate()
                return [["send", callee, self.cancelled(callee, gate), SMALL, self.once(callee)], wait_at(gate), ["cancel"], ["attach"]]
            case "callback":
                # The callee waits for the caller's object, so the timeout wins. The sleep outlasts Cairn's 2 s before a cycle search.
                caller, callee = self.target("Box"), self.target("Box")
                gate = self.gate()
                back = [["call", caller, [["get", "a"], ["set", "b", "last"]], SMALL], ["set", "a", "last"], open_gate(gate)]
                script = [["timeout", 20, ["call", callee, back, SMALL]], ["sleep", 3500], ["set", "a", "last"]]
                return [["call", caller, script, SMALL], wait_at(gate)]
        raise ValueError(f"there is no statement {kind}")

    def once(self, target):
        """Returns the options that retain a call's result. A workflow's key does that by itself."""
        return {} if target.startswith("Flow") else {"idempotencyKey": self.name()}

    def cancelled(self, target, gate):
        """Returns a script that blocks, itself or in a callee, and then compensates. It awaits nothing between opening the gate and blocking."""
        if self.random.random() < 0.3:
            callee = self.target("Box")
            block = [["call", callee, self.cancelled(callee, gate), SMALL]]
        else:
            block = [open_gate(gate), self.pick(self.pending(), [self.pick("race", "all"), *self.some(self.pending)])]
        return [self.finishing(), *block, *self.use_result(target), *self.body(target, 0)]


def shared(target):
    return target.rsplit("/", 1)[0] + "/look"


def open_gate(gate):
    return ["send", gate, [["resolve", "open", SMALL]], SMALL]


def wait_at(gate):
    return ["call", gate, [["promise", "open"]], SMALL]


def post(server, path, script, body=b"", once=None):
    headers = {"script": quote(json.dumps(script), safe='[]{}",: /'), "content-type": "application/octet-stream"}
    return request(server.ingress, "POST", f"/{path}", body, headers | ({"idempotency-key": once} if once else {}))


def outcome(server, program):
    """Returns the result and the final states as lines. If a request hangs or breaks, the last line starts with NO ANSWER."""
    lines = []

    def note(label, answer):
        text = answer.body.decode() if answer.status == 200 else json.dumps(answer.json, sort_keys=True, ensure_ascii=False)
        lines.extend(f"{label} {answer.status}: {it}" for it in text.split("\n"))

    try:
        if program.cancel_gate:
            once = None if program.root.startswith("Flow") else program.cancel_gate
            answer = post(server, f"{program.root}/send", program.script, program.input, once)
            if answer.status == 202:
                note("gate", post(server, "Plain/run", [wait_at(program.cancel_gate)]))
                server.cancel(answer.json["invocationId"])
                answer = request(server.ingress, "GET", f"/restate/invocation/{answer.json['invocationId']}/attach")
        else:
            answer = post(server, program.root, program.script, program.input)
        note("result", answer)
        for owner in program.stateful:
            # An exclusive handler queues behind a cancelled callee that still compensates, and hangs if the object was not released.
            handler = "run" if owner.startswith("Box") else "look"
            note(owner, post(server, f"{owner}/{handler}", [["names"], *(["get", it] for it in STATE_NAMES)]))
    except (OSError, AssertionError) as error:
        lines.append(f"NO ANSWER: {error!r}")
    return lines


def shorten(text, limit):
    return text if len(text) <= limit else f"{text[:limit]}... ({len(text)} characters, {hashlib.sha1(text.encode()).hexdigest()[:8]})"


def differs(servers, seed):
    program = Generated(seed)
    outcomes = [outcome(it, program) for it in servers]
    rows = [it for it in itertools.zip_longest(*outcomes, fillvalue="") if it[0] != it[1] or it[0].startswith("NO ANSWER")]
    if rows:
        report = [f"FAILED seed {seed}: {program.root}, {len(program.input)} bytes of input{', cancelled from outside' if program.cancel_gate else ''}"]
        report += [f"    {shorten(json.dumps(it, ensure_ascii=False), 2000)}" for it in program.script]
        for row in rows[:3]:
            start = len(os.path.commonprefix(row)) - 100
            ours, theirs = (shorten(f"{it[:60]}...{it[start:]}" if start > 60 else it, 400) for it in row)
            report += [f"  Cairn:   {ours}", f"  Restate: {theirs}"]
        print("\n".join(report), flush=True)
    return bool(rows)


def start_servers(stack):
    servers = [Cairn(stack), Restate(stack)]
    environment = {**os.environ, "RESTATE_LOGGING": "ERROR"}
    for server, (mode, suffix) in itertools.product(servers, SUFFIXES.items()):
        port = free_port()
        server.add(Server(stack, ["node", "interpreter.ts", port, mode, suffix], port, cwd=HERE / "typescript", env=environment))
        until("the interpreter answers", lambda: post(server, f"Plain{suffix}/run", []).status == 200)
    return servers


def main(first, count):
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        servers = start_servers(stack)
        failed = sum(pool.map(lambda seed: differs(servers, seed), range(first, first + count)))
    print(f"generated programs from seed {first}: {count - failed} agreed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])) if len(sys.argv) == 3 else __doc__)
