// Interprets the programs of ../generated.py. Arguments: the port, `h2` or `h1`, and a suffix for the services' names.
//
// A handler's script comes in a header, and values are raw UTF-8, so that each payload has exactly the generated size.
// A handler answers with a line for each operation, unless it ends with `return` or `throw`.
import { hash } from "node:crypto";
import * as http from "node:http";
import * as http2 from "node:http2";
import * as restate from "@restatedev/restate-sdk";

type Op = [string, ...any[]];
/** A unit repeated to a size in bytes, or the latest result or error text, which at first is the handler's input. */
type Value = [string, number] | "last";

const { handlers, RestatePromise, TerminalError } = restate;
const serde: restate.Serde<string> = {
  contentType: "application/octet-stream",
  serialize: (text) => Buffer.from(text),
  deserialize: (bytes) => Buffer.from(bytes).toString(),
};

function describe(it: any): string {
  if (it instanceof TerminalError) return `error ${it.code} ${describe(it.message)}`;
  if (it instanceof AggregateError) return `errors ${describe(it.errors)}`;
  if (Array.isArray(it)) return `[${it.map(describe).join(", ")}]`;
  if (it?.status) return describe(it.reason ?? it.value);
  if (typeof it !== "string") return "-";
  const text = it.replaceAll(/\b(inv|sign)_[\w-]+/g, "ID").replaceAll("\n", "; ");
  return text.length > 2000 ? `<${Buffer.byteLength(text)} bytes ${hash("sha1", text).slice(0, 8)}>` : `<${text}>`;
}

const attempts = new Map<string, number>();

async function interpret(ctx: restate.WorkflowContext, last: string): Promise<string> {
  let sent: restate.InvocationHandle;

  function value(it: Value): string {
    if (it === "last") return last;
    const [unit, size] = it;
    const width = Buffer.byteLength(unit);
    return unit.repeat(Math.floor(size / width)) + ".".repeat(size % width);
  }

  function failAtFirst(name: string, failures: number) {
    const key = `${ctx.request().id} ${name}`;
    attempts.set(key, (attempts.get(key) ?? 0) + 1);
    if (attempts.get(key)! <= failures) throw new Error("transient");
  }

  function request(target: string, script: Op[], input: Value, options = {}) {
    const [service, ...rest] = target.split("/");
    const headers = { script: encodeURI(JSON.stringify(script)) };
    const payload = { parameter: value(input), inputSerde: serde, outputSerde: serde };
    return { service, method: rest.pop()!, key: rest.pop(), headers, ...payload, ...options };
  }

  function step(action: () => string | Promise<string>, maxRetryAttempts?: number) {
    return ctx.run("step", action, { serde, initialRetryInterval: 10, maxRetryInterval: 50, maxRetryAttempts });
  }

  function awakeable(complete: (id: string) => void) {
    const { id, promise } = ctx.awakeable(serde);
    complete(id);
    return promise;
  }

  const start = ([verb, ...rest]: Op) => verbs[verb](...rest);
  const verbs: Record<string, (...rest: any[]) => any> = {
    step: (it) => step(() => value(it)),
    "failing step": (errorCode, text) => step(() => Promise.reject(new TerminalError(value(text), { errorCode }))),
    "flaky step": (name, failures, it) => step(() => (failAtFirst(name, failures), value(it))),
    "exhausted step": (limit, text) => step(() => Promise.reject(new Error(value(text))), limit),
    replay: (name) => failAtFirst(name, 1),
    sleep: (millis) => ctx.sleep(millis),
    get: (name) => ctx.get(name, serde),
    set: (name, it) => ctx.set(name, value(it), serde),
    clear: (name) => ctx.clear(name),
    "clear all": () => ctx.clearAll(),
    names: async () => (await ctx.stateKeys()).sort(),
    call: (target, script, input, options) => ctx.genericCall(request(target, script, input, options)),
    send: (target, script, input, options) => void (sent = ctx.genericSend(request(target, script, input, options))),
    attach: async () => ctx.attach(await sent.invocationId, serde),
    cancel: async () => ctx.cancel(await sent.invocationId),
    awakeable: () => awakeable(() => {}),
    "resolved awakeable": (it) => awakeable((id) => ctx.resolveAwakeable(id, value(it), serde)),
    "rejected awakeable": (text) => awakeable((id) => ctx.rejectAwakeable(id, value(text))),
    promise: (name) => ctx.promise(name, serde).get(),
    peek: (name) => ctx.promise(name, serde).peek(),
    resolve: (name, it) => ctx.promise(name, serde).resolve(value(it)),
    reject: (name, text) => ctx.promise(name, serde).reject(value(text)),
    race: (...ops) => RestatePromise.race(ops.map(start)),
    any: (...ops) => RestatePromise.any(ops.map(start)),
    all: (...ops) => RestatePromise.all(ops.map(start)),
    allSettled: (...ops) => RestatePromise.allSettled(ops.map(start)),
    timeout: (millis, op) => start(op).orTimeout(millis),
    async repeat(count, op) {
      for (let done = 0; done < count; done++) await start(op);
    },
  };

  const lines = [];
  for (const op of JSON.parse(decodeURI(ctx.request().headers.get("script") ?? "[]"))) {
    if (op[0] === "return") return value(op[1]);
    if (op[0] === "throw") throw new TerminalError(value(op[2]), { errorCode: op[1] });
    let result;
    try {
      result = await start(op);
    } catch (error) {
      if (!(error instanceof TerminalError || error instanceof AggregateError)) throw error;
      result = error;
    }
    last = typeof result === "string" ? result : (result?.message ?? last);
    lines.push(`${op[0]} ${describe(result)}`);
  }
  return lines.join("\n");
}

const [port, mode, suffix] = process.argv.slice(2);
const options = { input: serde, output: serde, accept: "*/*", retryPolicy: { initialInterval: 10, maxInterval: 2000 } };
// The SDK marks the function that it is given, so each handler needs its own.
const handler = (kind: any, more = {}) => kind({ ...options, ...more }, (ctx: any, it: string) => interpret(ctx, it));
const services = [
  restate.service({ name: `Plain${suffix}`, handlers: { run: handler(handlers.handler) } }),
  restate.object({
    name: `Box${suffix}`,
    handlers: {
      run: handler(handlers.object.exclusive),
      lazy: handler(handlers.object.exclusive, { enableLazyState: true }),
      look: handler(handlers.object.shared),
    },
  }),
  restate.workflow({
    name: `Flow${suffix}`,
    handlers: { run: handler(handlers.workflow.workflow), look: handler(handlers.workflow.shared) },
  }),
];
const endpoint = restate.createEndpointHandler({ services, bidirectional: mode === "h2" });
// Node.js resets streams once a session buffers 10 MB, which a few large values exceed.
const server = mode === "h2" ? http2.createServer({ maxSessionMemory: 1000 }, endpoint) : http.createServer(endpoint);
server.listen(Number(port), "127.0.0.1");
