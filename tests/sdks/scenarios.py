"""Scenarios that must give the same results on Cairn and on Restate's server. Each asserts those results.

    scenarios.py cairn|restate DEPLOYMENT... [-- SCENARIO...]
"""

import contextlib
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from harness import HERE, PATIENCE, Cairn, Restate, command_of, deployment, request, run_each, same, until

SCENARIOS = []
HOUR = 3_600_000


def scenario(function):
    SCENARIOS.append(function)
    return function


class Client:
    """A scenario's access to the ingress. Its keys are its own."""

    def __init__(self, server, name, sdk=None):
        self.server, self.name, self.sdk = server, name, sdk
        self.box, self.other, self.flow = f"Box/{name}", f"Box/{name}-other", f"Flow/{name}"

    def post(self, path, body=None, once=None, **headers):
        return request(self.server.ingress, "POST", f"/{path}", body, headers | ({"idempotency-key": once} if once else {}))

    def get(self, path):
        return request(self.server.ingress, "GET", f"/{path}")

    def call(self, path, *script, **options):
        answer = self.post(path, script, **options)
        same((answer.status, answer.body[:600] if answer.status != 200 else None), (200, None))
        return answer.json

    def fails(self, path, *script, **options):
        answer = self.post(path, script, **options)
        return answer.status, answer.json["message"]

    def send(self, path, *script, query="", once="default"):
        """With an idempotency key unless told otherwise: Restate promises only such a result."""
        answer = self.post(f"{path}/send{query}", script, once=self.name if once == "default" else once)
        same(answer.status, 202)
        return answer.json["invocationId"]

    def attach(self, invocation):
        return self.get(f"restate/invocation/{invocation}/attach")

    def state(self, name, of=None):
        """Waits for a value of the state."""
        return until(f"{name} is set", lambda: self.call(f"{of or self.box}/look", ["get", name])[0])


def error(code, message):
    return {"code": code, "message": message}


@scenario
def a_service_answers(it):
    answer = it.post("Plain/run", [["value", {"ü": [1, None]}]])
    same((answer.status, answer.json), (200, [{"ü": [1, None]}]))
    assert answer.headers["x-restate-id"].startswith("inv_")


@scenario
def a_handler_needs_no_input_and_no_output(it):
    answer = it.post("Plain/nothing")
    same((answer.status, answer.json), (200, None))


@scenario
def a_large_value_passes(it):
    large = "x" * 900_000
    same(it.call(f"{it.box}/run", ["set", "large", large]), [None])
    same(it.call(f"{it.box}/run", ["get", "large"]), [large])


@scenario
def headers_reach_the_handler(it):
    same(it.call("Plain/run", ["header", "x-colour"], ["header", "x-none"], **{"x-colour": "red"}), ["red", None])


@scenario
def headers_pass_between_handlers(it):
    same(it.call("Plain/run", ["call", "Plain/run", [["header", "a"]], {"headers": {"a": "b"}}]), [["b"]])


@scenario
def a_key_is_percent_decoded(it):
    same(it.call("Box/a%2Fb%20%C3%BC/run", ["key"]), ["a/b ü"])


@scenario
def unknown_names_are_not_found(it):
    same([it.post(path, []).status for path in ["Nobody/run", "Plain/nobody", f"{it.box}/nobody"]], [404] * 3)


@scenario
def a_private_handler_is_for_handlers_only(it):
    same(it.post("Plain/hidden", []).status, 400)
    same(it.call("Plain/run", ["call", "Plain/hidden", [["value", 1]]]), [[1]])


@scenario
def a_failure_sets_the_status(it):
    answer = it.post("Plain/run", [["fail", 418, "no coffee"]])
    same((answer.status, answer.json["code"], answer.json["message"]), (418, 418, "no coffee"))
    same(answer.headers["x-restate-error-source"], "invocation")


@scenario
def a_failure_reaches_the_calling_handler(it):
    same(it.call("Plain/run", ["try", ["call", "Plain/run", [["fail", 402, "pay"]]]]), [error(402, "pay")])


@scenario
def state_lasts_and_each_key_has_its_own(it):
    same([it.call(f"{box}/run", ["add", "n", 2]) for box in [it.box, it.box, it.other]], [[2], [4], [2]])


@scenario
def state_is_listed_and_cleared(it):
    it.call(f"{it.box}/run", ["set", "b", 1], ["set", "a", ""], ["set", "c", 3], ["clear", "c"])
    same(it.call(f"{it.box}/run", ["names"], ["get", "a"], ["get", "c"], ["clear all"], ["names"]), [["a", "b"], "", None, None, []])
    same(it.call(f"{it.box}/look", ["names"], ["get", "b"]), [[], None])


@scenario
def lazy_state_is_the_same_state(it):
    it.call(f"{it.box}/run", ["set", "a", 1])
    same(it.call(f"{it.box}/lazy", ["get", "a"], ["get", "b"], ["add", "c", 2], ["names"]), [1, None, 2, ["a", "c"]])


@scenario
def a_write_survives_its_handlers_failure(it):
    same(it.fails(f"{it.box}/run", ["set", "a", 1], ["fail", 500, "late"]), (500, "late"))
    same(it.call(f"{it.box}/look", ["get", "a"]), [1])


@scenario
def exclusive_calls_take_turns(it):
    with ThreadPoolExecutor(16) as pool:
        totals = pool.map(lambda _: it.call(f"{it.box}/run", ["get", "n"], ["sleep", 1], ["add", "n", 1]), range(16))
    same(sorted((before or 0, after) for before, _, after in totals), [(n, n + 1) for n in range(16)])


@scenario
def a_shared_handler_runs_beside_an_exclusive_one(it):
    first = it.send(f"{it.box}/run", ["set", "n", 1], ["awakeable", "id"], ["add", "n", 1])
    awakeable = it.state("id")
    second = it.send(f"{it.box}/run", ["add", "n", 10], once="second")
    same((it.state("n"), it.get(f"restate/invocation/{second}/output").status), (1, 470))
    same(it.post(f"restate/awakeables/{awakeable}/resolve", "go").status, 202)
    same([it.attach(first).json, it.attach(second).json], [[None, "go", 2], [12]])


@scenario
def sends_from_outside_keep_their_order(it):
    sent = [it.send(f"{it.box}/run", ["add", "n", 1], once=str(n)) for n in range(10)]
    same([it.attach(invocation).json for invocation in sent], [[n + 1] for n in range(10)])


@scenario
def sends_from_a_handler_keep_their_order(it):
    sends = [["send", f"{it.box}/run", [["add", "n", 1], ["keep", f"at {n}", 0]]] for n in range(10)]
    last = it.call("Plain/run", *sends, ["call", f"{it.box}/run", [["get", f"at {n}"] for n in range(10)]])[-1]
    same(last, list(range(1, 11)))


@scenario
def a_send_is_not_repeated_by_a_retry(it):
    script = [["send", f"{it.box}/run", [["add", "n", 1]]], ["crash", it.name, 2], ["call", f"{it.box}/run", [["get", "n"]]]]
    same(it.call("Plain/run", *script)[-1], [1])


@scenario
def a_delayed_send_waits_and_holds_nothing_up(it):
    began = time.monotonic()
    late = it.send(f"{it.box}/run", ["add", "n", 1], query="?delay=1500ms")
    never = it.send(f"{it.box}/run", ["add", "n", 100], query="?delay=PT1H", once="never")
    same((it.attach(late).json, time.monotonic() - began >= 1.4), ([1], True))
    same((it.call(f"{it.box}/run", ["get", "n"]), it.get(f"restate/invocation/{never}/output").status), ([1], 470))


@scenario
def an_object_reminds_itself(it):
    began = time.monotonic()
    it.call(f"{it.box}/run", ["send", f"{it.box}/run", [["set", "rang", True]], {"delay": 700}])
    same((it.state("rang"), time.monotonic() - began >= 0.6), (True, True))


@scenario
def a_sleep_lasts(it):
    began = time.monotonic()
    same((it.call("Plain/run", ["sleep", 600]), time.monotonic() - began >= 0.55), ([None], True))


@scenario
def a_step_runs_once_over_retries(it):
    same(it.call("Plain/run", ["step", it.name], ["step", it.name], ["crash", f"{it.name}!", 2])[:2], [1, 2])


@scenario
def a_failing_step_is_retried(it):
    same(it.call("Plain/run", ["step", it.name, {"failures": 2}]), [3])


@scenario
def a_steps_attempts_are_counted(it):
    failed, count = it.call("Plain/run", ["try", ["step", it.name, {"failures": 3, "attempts": 3}]], ["step", it.name])
    same((failed["code"], count), (500, 4))


@scenario
def a_steps_terminal_failure_is_recorded(it):
    results = it.call("Plain/run", ["try", ["step", it.name, {"terminal": True}]], ["crash", f"{it.name}!", 1], ["step", it.name])
    same((results[0], results[2]), (error(422, "refused"), 2))


@scenario
def a_retry_policy_gives_up(it):
    same(it.post("Plain/brief", [["crash", it.name, 100]]).status, 500)
    same(it.call("Plain/run", ["crash", it.name, 0]), [4])


@scenario
def random_numbers_differ_between_calls_and_not_between_attempts(it):
    drawn = [it.call(f"{it.box}/run", ["uuid"], ["keep", "id", 0], ["crash", f"{it.name}{n}", 1], ["get", "id"]) for n in range(2)]
    same(([first == kept for first, _, _, kept in drawn], drawn[0][0] != drawn[1][0]), ([True, True], True))


@scenario
def a_race_has_the_same_winner_in_replay(it):
    race = ["race", [["promise", "loser"], ["call", "Plain/run", []]]]
    complete_loser = [["resolve promise", "loser", 0], ["promise", "loser"]]
    same(it.call(f"{it.flow}/run", race, ["keep", "won", 0], *complete_loser, ["crash", it.name, 1], ["get", "won"])[::5], [1, 1])


@scenario
def a_timeout_wins_against_a_slow_call(it):
    same(it.call("Plain/run", ["race", [["call", "Plain/run", [["sleep", HOUR]]], ["sleep", 50]]]), [1])


@scenario
def many_calls_run_at_once(it):
    calls = [["call", "Plain/run", [["value", n]]] for n in range(150)]
    same(it.call("Plain/run", ["all", calls]), [[[n] for n in range(150)]])


@scenario
def calls_nest(it):
    script = [["value", "deep"]]
    for _ in range(8):
        script = [["call", "Plain/run", script]]
    same(it.call("Plain/run", *script), [[[[[[[[["deep"]]]]]]]]])


@scenario
def a_suspended_handler_replays_every_kind_of_command(it):
    script = [["set", "a", "x" * 999], ["get", "a"], ["get", "a"], ["get", "b"], ["names"], ["clear", "b"], ["step", it.name]]
    script += [["send", "Plain/run", [], {"once": it.name, "delay": 10}], ["attach", 7], ["cancel", 7], ["sleep", 100], ["clear all"]]
    results = it.call(f"{it.box}/sleepy", *script, ["call", "Plain/run", [["sleep", 100]]], ["sleep", 100])
    same(results[:7] + results[8:], [None, "x" * 999, "x" * 999, None, ["a"], None, 1, [], None, None, None, [None], None])


@scenario
def an_idempotency_key_gives_the_first_result(it):
    same([it.call(f"{it.box}/run", ["add", "n", n], once=once) for n, once in [(1, "a"), (5, "a"), (1, "b")]], [[1], [1], [2]])
    same(it.call(f"{it.other}/run", ["add", "n", 7], once="a"), [7])


@scenario
def an_idempotency_key_keeps_a_failure(it):
    same([it.fails("Plain/run", ["fail", 400, why], once=it.name) for why in ["first", "second"]], [(400, "first")] * 2)


@scenario
def concurrent_calls_with_one_key_run_once(it):
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda _: it.call(f"{it.box}/run", ["sleep", 200], ["add", "n", 1], once="a"), range(8)))
    same(results, [[None, 1]] * 8)


@scenario
def a_repeated_send_says_so(it):
    first, second = [it.post("Plain/run/send", [], once=it.name).json for _ in range(2)]
    same((first["status"], second["status"], first["invocationId"]), ("Accepted", "PreviouslyAccepted", second["invocationId"]))


@scenario
def handlers_share_an_idempotency_key(it):
    call = ["call", f"{it.box}/run", [["add", "n", 1]], {"once": "a"}]
    same((it.call("Plain/run", call, call), it.call(f"{it.box}/run", ["add", "n", 1], once="a")), ([[1], [1]], [1]))


@scenario
def a_result_is_found_by_its_idempotency_key(it):
    it.call(f"{it.box}/run", ["value", 1], once="a")
    it.call("Plain/run", ["value", 2], once=it.name)
    paths = [f"{it.box}/run/a/attach", f"{it.box}/run/a/output", f"Plain/run/{it.name}/output"]
    same([it.get(f"restate/invocation/{path}").json for path in paths], [[1], [1], [2]])
    same(it.get(f"restate/invocation/{it.box}/run/b/output").status, 404)


@scenario
def a_handler_attaches_to_a_send(it):
    same(it.call("Plain/run", ["send", "Plain/run", [["sleep", 100], ["value", 3]], {"once": it.name}], ["attach", 0])[1], [None, 3])


@scenario
def an_awakeable_is_rejected_from_outside(it):
    waiting = it.send(f"{it.box}/sleepy", ["try", ["awakeable", "id"]])
    same(it.post(f"restate/a/{it.state('id')}/reject", b"no", **{"content-type": "text/plain"}).status, 202)
    same(it.attach(waiting).json, [error(500, "no")])


@scenario
def awakeables_are_completed_by_handlers(it):
    waiting = it.send(f"{it.box}/run", ["awakeable", "a"], ["try", ["awakeable", "b"]])
    it.call("Plain/run", ["resolve", it.state("a"), {"n": 1}], ["crash", it.name, 1])
    it.call("Plain/run", ["reject", it.state("b"), "no"], ["crash", f"{it.name}!", 1])
    same(it.attach(waiting).json, [{"n": 1}, error(500, "no")])


@scenario
def a_bad_awakeable_id_is_refused(it):
    same(it.post("restate/awakeables/nonsense/resolve", 1).status, 400)


@scenario
def a_named_signal_is_delivered(it):
    waiting = it.send("Plain/run", ["signal", "go"])
    it.call("Plain/run", ["send signal", waiting, "go", 7], ["crash", it.name, 1])
    same(it.attach(waiting).json, [7])


@scenario
def a_workflow_runs_once_for_its_key(it):
    same(it.call(f"{it.flow}/run", ["add", "n", 1]), [1])
    same(it.post(f"{it.flow}/run", [["add", "n", 1]]).status, 409)
    same(it.post(f"{it.flow}/run/send", []).json["status"], "PreviouslyAccepted")
    same((it.get(f"restate/workflow/{it.flow}/attach").json, it.state("n", it.flow)), ([1], 1))


@scenario
def a_handler_that_repeats_a_workflow_is_refused(it):
    first, second = it.call("Plain/run", *[["try", ["call", f"{it.flow}/run", [["value", n]]]] for n in range(2)])
    same((first, second), ([0], error(409, "the workflow method was already invoked")))


@scenario
def a_workflow_takes_no_idempotency_key(it):
    same(it.post(f"{it.flow}/run", [], once="a").status, 400)


@scenario
def a_workflow_waits_for_its_promise(it):
    same(it.get(f"restate/workflow/{it.flow}/output").status, 404)
    it.send(f"{it.flow}/run", ["set", "at", "waiting"], ["promise", "ok"], once=None)
    same((it.state("at", it.flow), it.get(f"restate/workflow/{it.flow}/output").status), ("waiting", 470))
    same(it.call(f"{it.flow}/look", ["peek", "ok"], ["resolve promise", "ok", "yes"], ["peek", "ok"], ["crash", it.name, 1])[:3], [None, None, "yes"])
    same(it.get(f"restate/workflow/{it.flow}/attach").json, [None, "yes"])


@scenario
def a_promise_is_written_once_even_before_its_workflow(it):
    results = it.call(f"{it.flow}/look", ["resolve promise", "a", 1], ["try", ["resolve promise", "a", 2]], ["reject promise", "b", "no"])
    same(results[1], error(409, "promise was already completed"))
    same(it.call(f"{it.flow}/run", ["promise", "a"], ["try", ["promise", "b"]]), [1, error(500, "no")])


@scenario
def several_handlers_wait_for_one_promise(it):
    waiting = [it.send(f"{it.flow}/look", ["promise", "a"], once=str(n)) for n in range(3)]
    it.call(f"{it.flow}/run", ["sleep", 200], ["resolve promise", "a", 1])
    same([it.attach(invocation).json for invocation in waiting], [[1]] * 3)


@scenario
def a_cancelled_handler_compensates(it):
    waiting = it.send(f"{it.box}/sleepy", ["set", "at", 1], ["try", ["sleep", HOUR]], ["call", "Plain/run", [["value", 2]]])
    it.state("at")
    it.server.cancel(waiting)
    _, cancelled, after = it.attach(waiting).json
    same((cancelled["code"], after), (409, [2]))


@scenario
def a_cancellation_reaches_the_calls_and_frees_the_object(it):
    waiting = it.send("Plain/run", ["call", f"{it.box}/run", [["set", "at", 1], ["sleep", HOUR]]])
    it.state("at")
    it.call("Plain/run", ["cancel", waiting])
    same((it.attach(waiting).status, it.call(f"{it.box}/run", ["get", "at"])), (409, [1]))


@scenario
def a_queued_or_delayed_call_is_cancelled_without_running(it):
    holder = it.send(f"{it.box}/run", ["awakeable", "id"])
    awakeable = it.state("id")
    for once, query in [("queued", ""), ("delayed", "?delay=1h")]:
        waiting = it.send(f"{it.box}/run", ["set", "ran", True], once=once, query=query)
        it.server.cancel(waiting)
        # Restate forgets such a call.
        assert it.attach(waiting).status in (404, 409)
    it.post(f"restate/awakeables/{awakeable}/resolve", 1)
    same((it.attach(holder).json, it.call(f"{it.box}/run", ["get", "ran"])), ([1], [None]))


@scenario
def the_routes_below_restate_mean_the_same(it):
    same(it.call(f"restate/call/{it.box}/run", ["add", "n", 1]), [1])
    sent = it.post(f"restate/send/{it.flow}/run", [["value", 2]]).json["invocationId"]
    same([it.get(f"restate/{verb}/{sent}").json for verb in ("attach", "output")], [[2], [2]])
    same(it.post("restate/lookup", {"target": "workflow", "workflowName": "Flow", "workflowKey": it.name}).json["invocationId"], sent)


@scenario
def the_sdks_ingress_client_works(it):
    command = command_of(it.sdk, str(it.server.ingress), "client")
    done = subprocess.run(command, cwd=HERE / it.sdk, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stdout + done.stderr


def run_all(server_name, name, wanted):
    """Returns how many scenarios have failed."""
    with contextlib.ExitStack() as stack:
        server = {"cairn": Cairn, "restate": Restate}[server_name](stack)
        program, sdk = deployment(stack, name, server.key()), name.split("-")[0]
        server.add(program)
        chosen = [it for it in SCENARIOS if not wanted or it.__name__ in wanted]
        # Java's SDK has no named signals.
        chosen = [it for it in chosen if (sdk, it) != ("java", a_named_signal_is_delivered)]
        failed = run_each(chosen, lambda it: it(Client(server, it.__name__, sdk)), 16)
        if wanted and failed:
            print(program.output()[-3000:], server.program.output()[-3000:])
        print(f"{name} on {server_name}: {len(chosen) - failed} passed, {failed} failed")
        return failed


def main(server_name, *rest):
    split = rest.index("--") if "--" in rest else len(rest)
    return int(sum(run_all(server_name, name, rest[split + 1 :]) for name in rest[:split]) > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
