import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import dev.restate.client.Client;
import dev.restate.client.IngressException;
import dev.restate.common.Request;
import dev.restate.common.RequestBuilder;
import dev.restate.common.Target;
import dev.restate.common.WorkflowRequest;
import dev.restate.sdk.Context;
import dev.restate.sdk.DurableFuture;
import dev.restate.sdk.HandlerRunner;
import dev.restate.sdk.WorkflowContext;
import dev.restate.sdk.auth.signing.RestateRequestIdentityVerifier;
import dev.restate.sdk.common.DurablePromiseKey;
import dev.restate.sdk.common.RetryPolicy;
import dev.restate.sdk.common.StateKey;
import dev.restate.sdk.common.TerminalException;
import dev.restate.sdk.endpoint.Endpoint;
import dev.restate.sdk.endpoint.definition.HandlerDefinition;
import dev.restate.sdk.endpoint.definition.HandlerType;
import dev.restate.sdk.endpoint.definition.InvocationRetryPolicy;
import dev.restate.sdk.endpoint.definition.ServiceDefinition;
import dev.restate.sdk.endpoint.definition.ServiceType;
import dev.restate.sdk.http.vertx.HttpEndpointRequestHandler;
import dev.restate.sdk.http.vertx.RestateHttpServer;
import dev.restate.serde.Serde;
import dev.restate.serde.jackson.JacksonSerdeFactory;
import dev.restate.serde.jackson.JacksonSerdes;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;

/**
 * The services of ../README.md with Restate's Java SDK. Arguments: the port, `h2` or `h1`, and a public key.
 * With the arguments `PORT client`, the program checks an ingress with the SDK's client instead.
 */
public final class Services {
  static final ObjectMapper MAPPER = new ObjectMapper();
  static final Serde<JsonNode> JSON = JacksonSerdes.of(JsonNode.class);
  static final Map<String, Integer> PASSES = new ConcurrentHashMap<>();

  /** Counts how often this process has come by a name. */
  static int pass(String name) {
    return PASSES.merge(name, 1, Integer::sum);
  }

  static RequestBuilder<JsonNode, JsonNode> request(String path, JsonNode script, JsonNode options) {
    int first = path.indexOf('/');
    int last = path.lastIndexOf('/');
    var service = path.substring(0, first);
    var handler = path.substring(last + 1);
    var target = first == last ? Target.service(service, handler) : Target.virtualObject(service, path.substring(first + 1, last), handler);
    var request = Request.of(target, JSON, JSON, script).idempotencyKey(options.path("once").textValue());
    options.path("headers").properties().forEach(it -> request.header(it.getKey(), it.getValue().asText()));
    return request;
  }

  static DurableFuture<?> future(WorkflowContext ctx, JsonNode op) {
    var name = op.path(1).asText();
    return switch (op.get(0).asText()) {
      case "sleep" -> ctx.timer(Duration.ofMillis(op.get(1).asLong()));
      case "call" -> ctx.call(request(name, op.get(2), op.path(3)));
      case "promise" -> ctx.promise(DurablePromiseKey.of(name, JSON)).future();
      case "step" -> {
        var options = op.path(2);
        var policy = RetryPolicy.exponential(Duration.ofMillis(20), 2).setMaxAttempts((Integer) options.path("attempts").numberValue());
        yield ctx.runAsync(name, Integer.class, policy, () -> step(name, options));
      }
      // This includes `signal` and `send signal`: the SDK has no named signals.
      default -> throw new TerminalException("no verb " + op.get(0).asText());
    };
  }

  static List<DurableFuture<?>> futures(WorkflowContext ctx, JsonNode ops) {
    var futures = new ArrayList<DurableFuture<?>>();
    ops.forEach(it -> futures.add(future(ctx, it)));
    return futures;
  }

  static int step(String name, JsonNode options) {
    int count = pass(name);
    if (options.path("terminal").asBoolean()) throw new TerminalException(422, "refused");
    if (count <= options.path("failures").asInt()) throw new IllegalStateException("flaky");
    return count;
  }

  static Object perform(WorkflowContext ctx, JsonNode op, ArrayNode results) {
    var a = op.path(1);
    var b = op.path(2);
    var name = a.asText();
    var id = a.isInt() ? results.path(a.asInt()).asText() : name;
    var state = StateKey.of(name, JSON);
    var promise = DurablePromiseKey.of(name, JSON);
    switch (op.get(0).asText()) {
      case "value" -> { return a; }
      case "key" -> { return ctx.key(); }
      case "header" -> { return ctx.request().headers().get(name); }
      case "uuid" -> { return ctx.random().nextUUID(); }
      case "get" -> { return ctx.get(state).orElse(null); }
      case "set" -> ctx.set(state, b);
      case "add" -> {
        int total = ctx.get(state).map(JsonNode::asInt).orElse(0) + b.asInt();
        ctx.set(state, MAPPER.valueToTree(total));
        return total;
      }
      case "keep" -> ctx.set(state, results.get(b.asInt()));
      case "clear" -> ctx.clear(state);
      case "clear all" -> ctx.clearAll();
      case "names" -> { return new TreeSet<>(ctx.stateKeys()); }
      case "send" -> { return ctx.send(request(name, b, op.path(3)), Duration.ofMillis(op.path(3).path("delay").asLong())).invocationId(); }
      case "attach" -> { return ctx.invocationHandle(id, JSON).attach().await(); }
      case "cancel" -> ctx.invocationHandle(id).cancel();
      case "awakeable" -> {
        var awakeable = ctx.awakeable(JSON);
        ctx.set(state, MAPPER.valueToTree(awakeable.id()));
        return awakeable.await();
      }
      case "resolve" -> ctx.awakeableHandle(id).resolve(JSON, b);
      case "reject" -> ctx.awakeableHandle(id).reject(b.asText());
      case "peek" -> { return ctx.promise(promise).peek().orElse(null); }
      case "resolve promise" -> ctx.promiseHandle(promise).resolve(b);
      case "reject promise" -> ctx.promiseHandle(promise).reject(b.asText());
      case "race" -> { return DurableFuture.any(futures(ctx, a)).await(); }
      case "all" -> {
        var futures = futures(ctx, a);
        DurableFuture.all(futures).await();
        return futures.stream().map(DurableFuture::await).toList();
      }
      case "crash" -> {
        int count = pass(name);
        if (count <= b.asInt()) throw new IllegalStateException("crashed");
        return count;
      }
      case "fail" -> throw new TerminalException(a.asInt(), b.asText());
      case "try" -> {
        try {
          return perform(ctx, a, results);
        } catch (TerminalException error) {
          return Map.of("code", error.getCode(), "message", error.getMessage());
        }
      }
      default -> { return future(ctx, op).await(); }
    }
    return null;
  }

  /** Serves every kind of handler, because one class in the SDK implements all of its context interfaces. */
  static JsonNode run(WorkflowContext ctx, JsonNode script) {
    var results = MAPPER.createArrayNode();
    for (var op : script) results.add(MAPPER.<JsonNode>valueToTree(perform(ctx, op, results)));
    return results;
  }

  static HandlerDefinition<JsonNode, JsonNode> handler(String name, HandlerType type) {
    return HandlerDefinition.of(name, type, JSON, JSON, HandlerRunner.of(Services::run, JacksonSerdeFactory.DEFAULT, null));
  }

  static void serve(int port, boolean streaming, String key) {
    var brief = InvocationRetryPolicy.builder().maxAttempts(3).onMaxAttempts(InvocationRetryPolicy.OnMaxAttempts.KILL).initialInterval(Duration.ofMillis(20));
    var nothing = HandlerRunner.of((Context ctx) -> {}, JacksonSerdeFactory.DEFAULT, null);
    var endpoint = Endpoint.builder()
        .bind(ServiceDefinition.of("Plain", ServiceType.SERVICE, List.of(
            handler("run", HandlerType.SHARED),
            handler("hidden", HandlerType.SHARED).configure(it -> it.ingressPrivate(true)),
            handler("brief", HandlerType.SHARED).configure(it -> it.invocationRetryPolicy(brief)),
            HandlerDefinition.of("nothing", HandlerType.SHARED, Serde.VOID, Serde.VOID, nothing))))
        .bind(ServiceDefinition.of("Box", ServiceType.VIRTUAL_OBJECT, List.of(
            handler("run", HandlerType.EXCLUSIVE),
            handler("look", HandlerType.SHARED),
            handler("lazy", HandlerType.EXCLUSIVE).configure(it -> it.enableLazyState(true)),
            handler("sleepy", HandlerType.EXCLUSIVE).configure(it -> it.inactivityTimeout(Duration.ofMillis(1))))))
        .bind(ServiceDefinition.of("Flow", ServiceType.WORKFLOW, List.of(
            handler("run", HandlerType.WORKFLOW),
            handler("look", HandlerType.SHARED))));
    if (!key.isEmpty()) endpoint.withRequestIdentityVerifier(RestateRequestIdentityVerifier.fromKey(key));
    var server = RestateHttpServer.fromHandler(HttpEndpointRequestHandler.fromEndpoint(endpoint.build(), !streaming));
    server.listen(port, "127.0.0.1").toCompletionStage().toCompletableFuture().join();
  }

  /** Builds a request for the ingress client from a script of one op. */
  static RequestBuilder<JsonNode, JsonNode> single(String path, Object... op) {
    return request(path, MAPPER.valueToTree(List.of(List.of(op))), MAPPER.missingNode());
  }

  static void check(String url) throws IOException {
    var client = Client.connect(url);
    var key = "client-java";
    var box = "Box/" + key;

    same("call", client.call(single("Plain/run", "value", 1)).response(), "[1]");
    var add = single(box + "/run", "add", "n", 2).idempotencyKey(key);
    same("idempotent call", client.call(add).response(), "[2]");
    same("repeated call", client.call(add).response(), "[2]");
    same("output by key", client.idempotentInvocationHandle(add.getTarget(), key, JSON).getOutput().response().getValue(), "[2]");

    var delayed = single("Plain/run", "value", 3).idempotencyKey(key);
    var sent = client.send(delayed, Duration.ofMillis(50));
    same("send", sent.sendStatus(), "ACCEPTED");
    same("attach", sent.attach().response(), "[3]");
    same("output", sent.getOutput().response().getValue(), "[3]");
    same("attach by key", client.idempotentInvocationHandle(delayed.getTarget(), key, JSON).attach().response(), "[3]");

    var submitted = (WorkflowRequest<JsonNode, JsonNode>) single("Flow/" + key + "/run", "awakeable", "id").build();
    same("submit", client.submit(submitted).sendStatus(), "ACCEPTED");
    var workflow = client.workflowHandle("Flow", key, JSON);
    String awakeable = null;
    while (awakeable == null) awakeable = client.call(single("Flow/" + key + "/look", "get", "id")).response().get(0).textValue();
    same("output is ready", workflow.getOutput().response().isReady(), "false");
    client.awakeableHandle(awakeable).resolve(Integer.class, 4);
    same("workflow attach", workflow.attach().response(), "[4]");
    same("workflow output", workflow.getOutput().response().getValue(), "[4]");

    try {
      throw new AssertionError("failure: the call returned " + client.call(single("Plain/run", "fail", 418, "no coffee")));
    } catch (IngressException error) {
      same("failure", error.getStatusCode() + " " + MAPPER.readTree(error.getResponseBody()).path("message").asText(), "418 no coffee");
    }
  }

  static void same(String what, Object found, String expected) {
    if (!String.valueOf(found).equals(expected)) throw new AssertionError(what + ": " + found + " is not " + expected);
  }

  public static void main(String[] args) throws IOException {
    if (args[1].equals("client")) check("http://127.0.0.1:" + args[0]);
    else serve(Integer.parseInt(args[0]), args[1].equals("h2"), args.length > 2 ? args[2] : "");
  }
}
