"""The shop's orders: a workflow, and an object that numbers invoices.

Run as a script, it migrates the database.
"""

import os
from datetime import timedelta
from pathlib import Path

import pg8000.native  # type: ignore[import-untyped]
import restate

SCHEMA = """CREATE TABLE IF NOT EXISTS orders (
    invoice bigint PRIMARY KEY,
    cart text NOT NULL,
    items text[] NOT NULL,
    ordered timestamptz DEFAULT now()
)"""
# A step may run again after a crash.
INSERT = """INSERT INTO orders VALUES (:invoice, :cart, :items)
    ON CONFLICT DO NOTHING"""
# A customer waits, so an order must go on soon after the database is back.
# These attempts last an hour, as the default ones do.
RETRIES = restate.InvocationRetryPolicy(
    max_interval=timedelta(seconds=2), max_attempts=1800
)

invoices = restate.VirtualObject("Invoices")
order = restate.Workflow("Order", invocation_retry_policy=RETRIES)


def sql(statement: str, **values: object) -> None:
    with pg8000.native.Connection(
        "postgres", "db", password=os.environ["PGPASSWORD"], timeout=5
    ) as connection:
        connection.run(statement, **values)


@invoices.handler()
async def issue(ctx: restate.ObjectContext) -> int:
    """A call takes effect exactly once, so the numbers have no gaps."""
    number = (await ctx.get("last", type_hint=int) or 0) + 1
    ctx.set("last", number)
    return number


@order.main()
async def run(ctx: restate.WorkflowContext, items: list[str]) -> int:
    if not items:
        raise restate.TerminalError("the cart is empty")
    invoice = await ctx.object_call(issue, "shop", None)
    row = {"invoice": invoice, "cart": ctx.key(), "items": items}
    await ctx.run_typed("store", lambda: sql(INSERT, **row))
    return invoice


identity = Path(os.environ["TEMPLATE_DIR"], "identity").read_text()
app = restate.app([invoices, order], identity_keys=identity.split())

if __name__ == "__main__":
    sql(SCHEMA)
