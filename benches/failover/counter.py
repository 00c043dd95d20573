"""A durable object on Restate's Python SDK."""

import restate

counter = restate.VirtualObject("Counter")


@counter.handler()
async def add(context: restate.ObjectContext, more: int) -> int:
    total: int = (await context.get("total", type_hint=int) or 0) + more
    context.set("total", total)
    return total


app = restate.app([counter])
