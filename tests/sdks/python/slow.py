"""A deployment that allows four streams on a connection, and whose step waits for a file. slow.py PORT"""

import asyncio
import sys
from datetime import timedelta
from pathlib import Path

import hypercorn.asyncio
import restate

service = restate.Service("Slow")


@service.handler()
async def headers(ctx: restate.Context) -> dict:
    return dict(ctx.request().attempt_headers)


@service.handler(inactivity_timeout=timedelta(hours=1))
async def relay(ctx: restate.Context, depth: int) -> dict:
    return await (ctx.service_call(relay, depth - 1) if depth else ctx.service_call(headers, None))


@service.handler()
async def work(ctx: restate.Context, directory: str) -> str:
    async def step() -> None:
        with Path(directory, "begun").open("a") as begun:
            begun.write("x")
        while not Path(directory, "go").exists():
            await asyncio.sleep(0.02)

    await ctx.run_typed("wait", step)
    return Path(directory, "begun").read_text()


@service.handler()
async def large(ctx: restate.Context, size: int) -> int:
    try:
        return len(await ctx.run_typed("text", lambda: "x" * size))
    except restate.TerminalError as error:
        return error.status_code


config = hypercorn.Config.from_mapping(bind=[f"127.0.0.1:{sys.argv[1]}"], h2_max_concurrent_streams=4)
asyncio.run(hypercorn.asyncio.serve(restate.app([service]), config))
