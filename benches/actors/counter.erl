%% The loads of `cargo bench --bench actors` on a gen_server. They match local.rs and remote.rs.
-module(counter).
-behaviour(gen_server).

-export([local/1, serve/0, remote/1]).
-export([init/1, handle_call/3, handle_cast/2]).

-define(MESSAGES, 1000000).
-define(REMOTE_ASKS, 20000).
-define(SPAWNS, 100000).

-spec init(integer()) -> {ok, integer()}.
init(Total) -> {ok, Total}.

-spec handle_call(integer(), gen_server:from(), integer()) -> {reply, integer(), integer()}.
handle_call(Add, _From, Total) -> {reply, Total + Add, Total + Add}.

-spec handle_cast(integer(), integer()) -> {noreply, integer()}.
handle_cast(Add, Total) -> {noreply, Total + Add}.

-spec local(pos_integer()) -> ok.
local(Actors) ->
    {ok, Counter} = gen_server:start(?MODULE, 0, []),
    message("local", Counter, ?MESSAGES),
    Before = erlang:memory(total),
    Spawn = fun() ->
        {ok, Idle} = gen_server:start(?MODULE, 0, []),
        gen_server:call(Idle, 1)
    end,
    measure("spawn and first ask", ?SPAWNS, fun() -> repeat(?SPAWNS, Spawn) end),
    Count = max(Actors, ?SPAWNS),
    repeat(Count - ?SPAWNS, Spawn),
    io:format("idle actor in bytes\t~b~n", [(erlang:memory(total) - Before) div Count]).

-spec serve() -> ok.
serve() ->
    {ok, _} = gen_server:start({local, counter}, ?MODULE, 0, []),
    io:format("ready~n").

-spec remote(node()) -> ok.
remote(Node) ->
    message("remote", erpc:call(Node, erlang, whereis, [counter]), ?REMOTE_ASKS).

message(Place, Counter, Asks) ->
    Total = gen_server:call(Counter, 0) + Asks + ?MESSAGES,
    measure(Place ++ " ask", Asks, fun() -> repeat(Asks, fun() -> gen_server:call(Counter, 1) end) end),
    measure(Place ++ " tell", ?MESSAGES, fun() ->
        repeat(?MESSAGES, fun() -> gen_server:cast(Counter, 1) end),
        Total = gen_server:call(Counter, 0, infinity)
    end).

measure(Name, Count, Work) ->
    {Micros, _} = timer:tc(Work),
    ok = io:setopts([{encoding, unicode}]),
    io:format("~s in ~tcs\t~f~n", [Name, 16#B5, Micros / Count]).

repeat(0, _) ->
    ok;
repeat(Count, Work) ->
    Work(),
    repeat(Count - 1, Work).
