// The services of ../README.md with Restate's Go SDK. Arguments: the port, `h2` or `h1`, and a public key.
// With the arguments `PORT client`, the program checks an ingress with the SDK's client instead.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	restate "github.com/restatedev/sdk-go"
	"github.com/restatedev/sdk-go/ingress"
	"github.com/restatedev/sdk-go/server"
)

// An op is a verb and its arguments.
type op []json.RawMessage

// arg decodes an element of an op. An absent element is the zero value.
func arg[T any](it op, at int) (value T) {
	if at < len(it) {
		if err := json.Unmarshal(it[at], &value); err != nil {
			panic(err)
		}
	}
	return value
}

type options struct {
	Once     string
	Headers  map[string]string
	Delay    time.Duration // In milliseconds.
	Failures int
	Attempts uint
	Terminal bool
}

var (
	passes     = map[string]int{}
	passesLock sync.Mutex
)

// pass counts how often this process has come by a name.
func pass(name string) int {
	passesLock.Lock()
	defer passesLock.Unlock()
	passes[name]++
	return passes[name]
}

func failure(code restate.Code, message string) error {
	return restate.ToTerminalError(errors.New(message), restate.WithErrorCode(code))
}

func target(ctx restate.Context, path string) restate.Client[any, any] {
	service, rest, _ := strings.Cut(path, "/")
	if at := strings.LastIndex(rest, "/"); at >= 0 {
		return restate.Object[any](ctx, service, rest[:at], rest[at+1:])
	}
	return restate.Service[any](ctx, service, rest)
}

// future starts an op. It returns the SDK's future, and a function that waits for the result.
func future(ctx restate.WorkflowContext, it op) (restate.Future, func() (any, restate.TerminalError)) {
	switch verb := arg[string](it, 0); verb {
	case "sleep":
		timer := restate.After(ctx, arg[time.Duration](it, 1)*time.Millisecond)
		return timer, func() (any, restate.TerminalError) { return nil, timer.Done() }
	case "call":
		with := arg[options](it, 3)
		call := target(ctx, arg[string](it, 1)).RequestFuture(it[2], restate.WithIdempotencyKey(with.Once), restate.WithHeaders(with.Headers))
		return call, call.Response
	case "promise":
		promise := restate.Promise[any](ctx, arg[string](it, 1))
		return promise, promise.Result
	case "signal":
		signal := restate.Signal[any](ctx, arg[string](it, 1))
		return signal, signal.Result
	case "step":
		name, with := arg[string](it, 1), arg[options](it, 2)
		policy := []restate.RunOption{restate.WithName(name), restate.WithInitialRetryInterval(20 * time.Millisecond)}
		if with.Attempts > 0 {
			policy = append(policy, restate.WithMaxRetryAttempts(with.Attempts))
		}
		running := restate.RunAsync(ctx, func(restate.RunContext) (any, error) { return step(name, with) }, policy...)
		return running, running.Result
	default:
		return nil, func() (any, restate.TerminalError) { return nil, restate.TerminalErrorf("no verb %s", verb) }
	}
}

func futures(ctx restate.WorkflowContext, ops []op) (started []restate.Future, waits []func() (any, restate.TerminalError)) {
	for _, it := range ops {
		one, wait := future(ctx, it)
		started, waits = append(started, one), append(waits, wait)
	}
	return started, waits
}

func step(name string, with options) (any, error) {
	count := pass(name)
	if with.Terminal {
		return nil, failure(422, "refused")
	}
	if count <= with.Failures {
		return nil, errors.New("flaky")
	}
	return count, nil
}

func perform(ctx restate.WorkflowContext, it op, results []any) (any, error) {
	name := func() string { return arg[string](it, 1) }
	id := func() string {
		if at, ok := arg[any](it, 1).(float64); ok {
			return results[int(at)].(string)
		}
		return name()
	}
	switch arg[string](it, 0) {
	case "value":
		return it[1], nil
	case "key":
		return restate.Key(ctx), nil
	case "header":
		if text, ok := ctx.Request().Headers.ToMap()[name()]; ok {
			return text, nil
		}
	case "uuid":
		return restate.UUID(ctx), nil
	case "get":
		return restate.Get[any](ctx, name())
	case "set":
		restate.Set(ctx, name(), it[2])
	case "add":
		total, err := restate.Get[int](ctx, name())
		if err == nil {
			total += arg[int](it, 2)
			restate.Set(ctx, name(), total)
		}
		return total, err
	case "keep":
		restate.Set(ctx, name(), results[arg[int](it, 2)])
	case "clear":
		restate.Clear(ctx, name())
	case "clear all":
		restate.ClearAll(ctx)
	case "names":
		names, err := restate.Keys(ctx)
		slices.Sort(names)
		return append([]string{}, names...), err // A nil slice would be encoded as null.
	case "send":
		with := arg[options](it, 3)
		delay := restate.WithDelay(with.Delay * time.Millisecond)
		return target(ctx, name()).Send(it[2], restate.WithIdempotencyKey(with.Once), restate.WithHeaders(with.Headers), delay).GetInvocationId(), nil
	case "attach":
		return restate.AttachInvocation[any](ctx, id()).Response()
	case "cancel":
		restate.CancelInvocation(ctx, id())
	case "awakeable":
		awakeable := restate.Awakeable[any](ctx)
		restate.Set(ctx, name(), awakeable.Id())
		return awakeable.Result()
	case "resolve":
		restate.ResolveAwakeable(ctx, id(), it[2])
	case "reject":
		restate.RejectAwakeable(ctx, id(), errors.New(arg[string](it, 2)))
	case "send signal":
		restate.ResolveSignal(ctx, id(), arg[string](it, 2), it[3])
	case "peek":
		return restate.Promise[any](ctx, name()).Peek()
	case "resolve promise":
		return nil, restate.Promise[any](ctx, name()).Resolve(it[2])
	case "reject promise":
		return nil, restate.Promise[any](ctx, name()).Reject(errors.New(arg[string](it, 2)))
	case "race":
		started, _ := futures(ctx, arg[[]op](it, 1))
		first, err := restate.WaitFirst(ctx, started...)
		return slices.Index(started, first), err
	case "all":
		started, waits := futures(ctx, arg[[]op](it, 1))
		values := make([]any, len(started))
		for done, err := range restate.Wait(ctx, started...) {
			if at := slices.Index(started, done); err == nil {
				values[at], err = waits[at]()
			}
			if err != nil {
				return nil, err
			}
		}
		return values, nil
	case "crash":
		if count := pass(name()); count > arg[int](it, 2) {
			return count, nil
		}
		return nil, errors.New("crashed")
	case "fail":
		return nil, failure(arg[restate.Code](it, 1), arg[string](it, 2))
	case "try":
		value, err := perform(ctx, arg[op](it, 1), results)
		if terminal := restate.AsTerminalError(err); terminal != nil {
			return map[string]any{"code": terminal.Code(), "message": terminal.Message()}, nil
		}
		return value, err
	default:
		_, wait := future(ctx, it)
		return wait()
	}
	return nil, nil
}

// run serves every kind of handler, because one type in the SDK implements all of its context interfaces.
func run[C restate.Context](ctx C, script []op) ([]any, error) {
	results := []any{}
	for _, it := range script {
		value, err := perform(any(ctx).(restate.WorkflowContext), it, results)
		if err != nil {
			return nil, err
		}
		results = append(results, value)
	}
	return results, nil
}

func nothing(restate.Context, restate.Void) (restate.Void, error) { return restate.Void{}, nil }

func serve(address string, streaming bool, keys []string) {
	brief := restate.WithInvocationRetryPolicy(restate.WithMaxRetryAttempts(3), restate.KillOnMaxAttempts(), restate.WithInitialRetryInterval(20*time.Millisecond))
	endpoint := server.NewRestate().Bidirectional(streaming).WithIdentityV1(keys...)
	endpoint.Bind(restate.NewService("Plain").
		Handler("run", restate.NewServiceHandler(run[restate.Context])).
		Handler("hidden", restate.NewServiceHandler(run[restate.Context], restate.WithIngressPrivate(true))).
		Handler("brief", restate.NewServiceHandler(run[restate.Context], brief)).
		Handler("nothing", restate.NewServiceHandler(nothing)))
	endpoint.Bind(restate.NewObject("Box").
		Handler("run", restate.NewObjectHandler(run[restate.ObjectContext])).
		Handler("look", restate.NewObjectSharedHandler(run[restate.ObjectSharedContext])).
		Handler("lazy", restate.NewObjectHandler(run[restate.ObjectContext], restate.WithEnableLazyState(true))).
		Handler("sleepy", restate.NewObjectHandler(run[restate.ObjectContext], restate.WithInactivityTimeout(time.Millisecond))))
	endpoint.Bind(restate.NewWorkflow("Flow").
		Handler("run", restate.NewWorkflowHandler(run[restate.WorkflowContext])).
		Handler("look", restate.NewWorkflowSharedHandler(run[restate.WorkflowSharedContext])))
	if streaming {
		log.Fatal(endpoint.Start(context.Background(), address))
	}
	// The SDK's own server accepts only HTTP/2.
	log.Fatal(http.ListenAndServe(address, must(endpoint.Handler())))
}

// check uses the SDK's ingress client, which has no call for awakeables.
func check(url string) {
	type script = [][]any
	ctx, client := context.Background(), ingress.NewClient(url)
	plain := ingress.Service[script, any](client, "Plain", "run")
	box := ingress.Object[script, any](client, "Box", "client-go", "run")
	flow := ingress.Workflow[script, any](client, "Flow", "client-go", "run")
	once := restate.WithIdempotencyKey("client-go")

	same("call", must(plain.Request(ctx, script{{"value", 1}})), "[1]")
	for range 2 {
		same("idempotent call", must(box.Request(ctx, script{{"add", "n", 2}}, once)), "[2]")
	}
	same("output by key", must(ingress.ObjectInvocationByIdempotencyKey[any](client, "Box", "client-go", "run", "client-go").Output(ctx)), "[2]")

	sent := must(plain.Send(ctx, script{{"value", 3}}, once, restate.WithDelay(50*time.Millisecond)))
	same("send", sent.Status(), "Accepted")
	same("attach", must(sent.Attach(ctx)), "[3]")
	same("output", must(sent.Output(ctx)), "[3]")
	same("attach by key", must(ingress.ServiceInvocationByIdempotencyKey[any](client, "Plain", "run", "client-go").Attach(ctx)), "[3]")

	same("submit", must(flow.Send(ctx, script{{"promise", "go"}})).Status(), "Accepted")
	workflow := ingress.WorkflowHandle[any](client, "Flow", "client-go")
	_, err := workflow.Output(ctx)
	same("output is not ready", errors.As(err, new(*ingress.InvocationNotReadyError)), "true")
	must(ingress.Workflow[script, any](client, "Flow", "client-go", "look").Request(ctx, script{{"resolve promise", "go", 4}}))
	same("workflow attach", must(workflow.Attach(ctx)), "[4]")
	same("workflow output", must(workflow.Output(ctx)), "[4]")

	_, err = plain.Request(ctx, script{{"fail", 418, "no coffee"}})
	terminal := restate.AsTerminalError(err)
	if terminal == nil {
		log.Fatalf("failure: %v is not a terminal error", err)
	}
	same("failure", fmt.Sprint(terminal.Code(), " ", terminal.Message()), "418 no coffee")
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func same(what string, found any, expected string) {
	if fmt.Sprint(found) != expected {
		log.Fatalf("%s: %v is not %s", what, found, expected)
	}
}

func main() {
	address, mode := "127.0.0.1:"+os.Args[1], os.Args[2]
	if mode == "client" {
		check("http://" + address)
	} else {
		serve(address, mode == "h2", strings.Fields(strings.Join(os.Args[3:], " ")))
	}
}
