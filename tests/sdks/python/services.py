"""The services of ../README.md with Restate's Python SDK. The variable KEY may have a public key."""

import json
import os
from collections import Counter
from datetime import timedelta

import restate
from restate.exceptions import TerminalError

passes = Counter()


def count(name):
    """How often this process has come by a name."""
    passes[name] += 1
    return passes[name]


def millis(amount):
    return timedelta(milliseconds=amount)


def request(target, script, options):
    service, *key, handler = target.split("/")
    return {
        "service": service,
        "handler": handler,
        "key": "/".join(key) or None,
        "arg": json.dumps(script).encode(),
        "idempotency_key": options.get("once"),
        "headers": options.get("headers"),
    }


async def step(name, failures=0, terminal=False, attempts=None):
    passed = count(name)
    if terminal:
        raise TerminalError("refused", 422)
    if passed <= failures:
        raise RuntimeError("flaky")
    return passed


def future(ctx, op):
    match op:
        case ["sleep", span]:
            return ctx.sleep(millis(span))
        case ["call", target, script, *options]:
            return ctx.generic_call(**request(target, script, dict(*options)))
        case ["promise", name]:
            return ctx.promise(name).value()
        case ["signal", name]:
            return ctx.signal(name)
        case ["step", name, *options]:
            options = dict(*options)
            policy = restate.RunOptions(max_attempts=options.get("attempts"), initial_retry_interval=millis(20))
            return ctx.run_typed(name, step, policy, name, **options)
    raise TerminalError(f"no verb {op[0]}")


async def value_of(awaited):
    value = await awaited
    return json.loads(value or "null") if isinstance(value, bytes) else value


async def perform(ctx, op, results):
    def named(it):
        return results[it] if isinstance(it, int) else it

    match op:
        case ["value", value]:
            return value
        case ["key"]:
            return ctx.key()
        case ["header", name]:
            return ctx.request().headers.get(name)
        case ["uuid"]:
            return str(ctx.uuid())
        case ["get", name]:
            return await ctx.get(name)
        case ["set", name, value]:
            return ctx.set(name, value)
        case ["add", name, more]:
            total = (await ctx.get(name) or 0) + more
            ctx.set(name, total)
            return total
        case ["keep", name, at]:
            return ctx.set(name, results[at])
        case ["clear", name]:
            return ctx.clear(name)
        case ["clear all"]:
            return ctx.clear_all()
        case ["names"]:
            return sorted(await ctx.state_keys())
        case ["send", target, script, *options]:
            options = dict(*options)
            delay = millis(options["delay"]) if "delay" in options else None
            return await ctx.generic_send(**request(target, script, options), send_delay=delay).invocation_id()
        case ["attach", it]:
            return await ctx.attach_invocation(named(it))
        case ["cancel", it]:
            return ctx.cancel_invocation(named(it))
        case ["awakeable", name]:
            awakeable, promise = ctx.awakeable()
            ctx.set(name, awakeable)
            return await promise
        case ["resolve", it, value]:
            return ctx.resolve_awakeable(named(it), value)
        case ["reject", it, why]:
            return ctx.reject_awakeable(named(it), why)
        case ["send signal", it, name, value]:
            return ctx.resolve_signal(named(it), name, value)
        case ["peek", name]:
            return await ctx.promise(name).peek()
        case ["resolve promise", name, value]:
            return await ctx.promise(name).resolve(value)
        case ["reject promise", name, why]:
            return await ctx.promise(name).reject(why)
        case ["race", ops]:
            return int((await restate.select(**{str(at): future(ctx, it) for at, it in enumerate(ops)}))[0])
        case ["all", ops]:
            return [await value_of(it) for it in await restate.gather(*[future(ctx, it) for it in ops])]
        case ["crash", name, times]:
            if count(name) <= times:
                raise RuntimeError("crashed")
            return passes[name]
        case ["fail", code, why]:
            raise TerminalError(why, code)
        case ["try", inner]:
            try:
                return await perform(ctx, inner, results)
            except TerminalError as error:
                return {"code": error.status_code, "message": error.message}
    return await value_of(future(ctx, op))


def interpreter():
    """The SDK marks the functions that it is given, so each handler has its own."""

    async def run(ctx, script):
        results = []
        for op in script:
            results.append(await perform(ctx, op, results))
        return results

    return run


plain, box, flow = restate.Service("Plain"), restate.VirtualObject("Box"), restate.Workflow("Flow")
brief = restate.InvocationRetryPolicy(max_attempts=3, on_max_attempts="kill", initial_interval=millis(20))
plain.handler("run")(interpreter())
plain.handler("hidden", ingress_private=True)(interpreter())
plain.handler("brief", invocation_retry_policy=brief)(interpreter())
box.handler("run")(interpreter())
box.handler("look", kind="shared")(interpreter())
box.handler("lazy", enable_lazy_state=True)(interpreter())
box.handler("sleepy", inactivity_timeout=millis(1))(interpreter())
flow.main("run")(interpreter())
flow.handler("look")(interpreter())


@plain.handler()
async def nothing(ctx):
    pass


app = restate.app([plain, box, flow], identity_keys=os.environ.get("KEY", "").split() or None)
