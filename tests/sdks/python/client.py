"""Calls the services of services.py with the SDK's ingress client. The argument is the ingress's port."""

import asyncio
import sys

import restate
from services import box, flow, nothing, plain


async def main():
    run, box_run, flow_run = (service.handlers["run"].fn for service in (plain, box, flow))
    async with restate.create_client(f"http://127.0.0.1:{sys.argv[1]}") as client:
        assert await client.service_call(run, [["value", "ü"]]) == ["ü"]
        assert await client.service_call(nothing, None) is None
        for more in (1, 5):
            assert await client.object_call(box_run, "client a/b", [["add", "n", more]], idempotency_key="a") == [1]
        # Restate's server refuses this client's delays, which have no unit. operations.py has one.
        sent = await client.object_send(box_run, "client a/b", [["add", "n", 1]], idempotency_key="b")
        assert sent.invocation_id.startswith("inv_")
        assert await client.object_call(box_run, "client a/b", [], idempotency_key="b") == [2]
        assert await client.workflow_call(flow_run, "client", [["key"]]) == ["client"]
        try:
            await client.service_call(run, [["fail", 418, "no"]])
        except restate.HttpError as error:
            assert error.status_code == 418
        else:
            raise AssertionError("the call has not failed")


asyncio.run(main())
