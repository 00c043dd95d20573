// Calls the services of services.ts with the SDK's ingress client. The argument is the ingress's port.
import assert from "node:assert/strict";
import { connect, HttpCallError, rpc } from "@restatedev/restate-sdk-clients";

const ingress = connect({ url: `http://127.0.0.1:${process.argv[2]}` });
const plain: any = ingress.serviceClient({ name: "Plain" });
const box: any = ingress.objectClient({ name: "Box" }, "client a/b");
const sender: any = ingress.objectSendClient({ name: "Box" }, "client a/b");
const flow: any = ingress.workflowClient({ name: "Flow" }, "client");

assert.deepEqual(await plain.run([["value", "ü"]]), ["ü"]);
await plain.nothing();
for (const more of [1, 5])
  assert.deepEqual(await box.run([["add", "n", more]], rpc.opts({ idempotencyKey: "a" })), [1]);
await assert.rejects(
  plain.run([["fail", 418, "no"]]),
  (error) => error instanceof HttpCallError && error.status === 418,
);

const late = await sender.run([["add", "n", 1]], rpc.sendOpts({ idempotencyKey: "b", delay: 100 }));
assert.deepEqual([late.status, await ingress.result(late)], ["Accepted", [2]]);

const script = [
  ["awakeable", "a"],
  ["try", ["awakeable", "b"]],
];
const submitted = await flow.workflowSubmit(script);
assert.equal((await flow.workflowSubmit(script)).status, "PreviouslyAccepted");
assert.equal((await flow.workflowOutput()).ready, false);
async function awakeable(name: string): Promise<string> {
  return (await flow.look([["get", name]]))[0] ?? awakeable(name);
}
await ingress.resolveAwakeable(await awakeable("a"), { n: 1 });
await ingress.rejectAwakeable(await awakeable("b"), "no");
const result = [{ n: 1 }, { code: 500, message: "no" }];
assert.deepEqual([await flow.workflowAttach(), await ingress.result(submitted)], [result, result]);
assert.deepEqual(await flow.workflowOutput(), { ready: true, result });
