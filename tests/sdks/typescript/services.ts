// The services of ../README.md with Restate's TypeScript SDK. Arguments: the port, `h2` or `h1`, and a public key.
import * as http from "node:http";
import * as http2 from "node:http2";
import * as restate from "@restatedev/restate-sdk";

type Context = restate.WorkflowContext;
type Op = [string, ...any[]];
const json = restate.serde.json;

/** How often this process has come by each name. */
const passes = new Map<string, number>();
function pass(name: string): number {
  passes.set(name, (passes.get(name) ?? 0) + 1);
  return passes.get(name)!;
}

function request(target: string, script: unknown, options: any = {}) {
  const [service, ...rest] = target.split("/");
  const [method, key] = [rest.pop()!, rest.length ? rest.join("/") : undefined];
  const { once: idempotencyKey, headers, delay, scope } = options;
  return {
    service,
    key,
    method,
    parameter: script,
    inputSerde: json,
    outputSerde: json,
    idempotencyKey,
    headers,
    delay,
    scope,
  };
}

function future(ctx: Context, [verb, a, b, c]: Op): restate.RestatePromise<any> {
  switch (verb) {
    case "sleep":
      return ctx.sleep(a);
    case "call":
      return ctx.genericCall(request(a, b, c));
    case "promise":
      return ctx.promise(a).get();
    case "signal":
      return ctx.signal(a);
    case "step":
      return ctx.run(a, () => step(a, b ?? {}), { maxRetryAttempts: b?.attempts, initialRetryInterval: 20 });
    default:
      throw new restate.TerminalError(`no verb ${verb}`);
  }
}

function step(name: string, { failures = 0, terminal = false }): number {
  const count = pass(name);
  if (terminal) throw new restate.TerminalError("refused", { errorCode: 422 });
  if (count <= failures) throw new Error("flaky");
  return count;
}

async function perform(ctx: Context, op: Op, results: any[]): Promise<any> {
  const [verb, a, b, c] = op;
  const id = () => (typeof a === "number" ? results[a] : a);
  switch (verb) {
    case "value":
      return a;
    case "key":
      return ctx.key;
    case "header":
      return ctx.request().headers.get(a);
    case "large":
      return "x".repeat(a);
    case "version":
      return ctx.run(`version ${process.env.VERSION}`, () => process.env.VERSION);
    case "uuid":
      return ctx.rand.uuidv4();
    case "get":
      return ctx.get(a);
    case "set":
      return ctx.set(a, b);
    case "add": {
      const total = ((await ctx.get<number>(a)) ?? 0) + b;
      ctx.set(a, total);
      return total;
    }
    case "keep":
      return ctx.set(a, results[b]);
    case "clear":
      return ctx.clear(a);
    case "clear all":
      return ctx.clearAll();
    case "names":
      return (await ctx.stateKeys()).sort();
    case "send":
      return ctx.genericSend(request(a, b, c)).invocationId;
    case "attach":
      return ctx.attach(id());
    case "cancel":
      return ctx.cancel(id());
    case "awakeable": {
      const awakeable = ctx.awakeable();
      ctx.set(a, awakeable.id);
      return awakeable.promise;
    }
    case "resolve":
      return ctx.resolveAwakeable(id(), b);
    case "reject":
      return ctx.rejectAwakeable(id(), b);
    case "send signal":
      return ctx.invocation(id()).signal(b).resolve(c);
    case "peek":
      return ctx.promise(a).peek();
    case "resolve promise":
      return ctx.promise(a).resolve(b);
    case "reject promise":
      return ctx.promise(a).reject(b);
    case "race":
      return restate.RestatePromise.race(a.map((it: Op, at: number) => future(ctx, it).map(() => at)));
    case "all":
      return (await restate.RestatePromise.all(a.map((it: Op) => future(ctx, it)))).map((it: any) => it ?? null);
    case "crash":
      if (pass(a) <= b) throw new Error("crashed");
      return passes.get(a);
    case "fail":
      throw new restate.TerminalError(b, { errorCode: a });
    case "try":
      return perform(ctx, a, results).catch((error) => {
        if (error instanceof restate.TerminalError) return { code: error.code, message: error.message };
        throw error;
      });
    default:
      return future(ctx, op);
  }
}

async function run(ctx: any, script: Op[]): Promise<any[]> {
  const results = [];
  for (const op of script) results.push((await perform(ctx, op, results)) ?? null);
  return results;
}

// The SDK marks the functions that it is given.
const own = () => (ctx: any, script: Op[]) => run(ctx, script);
const { handlers } = restate;
const services = [
  restate.service({
    name: "Plain",
    handlers: {
      run: own(),
      hidden: handlers.handler({ ingressPrivate: true }, own()),
      brief: handlers.handler({ retryPolicy: { maxAttempts: 3, onMaxAttempts: "kill", initialInterval: 20 } }, own()),
      nothing: async () => {},
    },
  }),
  restate.object({
    name: "Box",
    handlers: {
      run: own(),
      look: handlers.object.shared(own()),
      lazy: handlers.object.exclusive({ enableLazyState: true }, own()),
      sleepy: handlers.object.exclusive({ inactivityTimeout: 1 }, own()),
    },
  }),
  restate.workflow({ name: "Flow", handlers: { run: own(), look: own() } }),
];

const [port, mode, key] = process.argv.slice(2);
const options = { services, identityKeys: key ? [key] : [], bidirectional: mode === "h2" };
const handler = restate.createEndpointHandler(options);
(mode === "h2" ? http2.createServer(handler) : http.createServer(handler)).listen(Number(port), "127.0.0.1");
