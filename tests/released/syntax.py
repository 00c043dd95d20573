"""Turns the types and generics of rustdoc's JSON back into Rust."""

import re
from typing import Any

Json = Any

# rustdoc names a foreign type by where it is defined, which is often a private module. The first match gives its
# public path.
FOREIGN = [
    (r"core::sync::(atomic::\w+)", r"std::sync::\1"),
    (r"(?:core|alloc|std)::(\w+)(?:::\w+)*::(\w+)", r"std::\1::\2"),
    (r"serde_core::(\w+::\w+)", r"serde::\1"),
    (r"futures_core::(.*)", r"futures_util::\1"),
    (r"tower_service::(\w+)", r"tower::\1"),
    (r"raft_proto::.*::(\w+)", r"raft::eraftpb::\1"),
    (r"clap_builder::.*::(\w+)", r"clap::\1"),
    (r"(tokio::sync::(?:mpsc|oneshot)|tonic::service::interceptor)(?:::\w+)*::(\w+)", r"\1::\2"),
    (r"tonic::(?:status|request|response)::(\w+)", r"tonic::\1"),
    (r"madsim::sim::(\w+)(?:::\w+)*::(\w+)", r"madsim::\1::\2"),
    (r"((?:tokio|tonic|tower)::\w+)(?:::\w+)*::(\w+)", r"\1::\2"),
    (r"((?:nix|prometheus_client|prost::encoding)::.*|http::request::Parts)", r"\1"),
    (r"(\w+)(?:::\w+)*::(\w+)", r"\1::\2"),
]
KEYWORDS = {"match", "move", "ref", "type"}


class Unnameable(Exception):
    """A type is public, but no public path leads to it."""


def variant(value: Json) -> tuple[str, Json]:
    """The name and contents of an enum's value, as serde writes it."""
    if isinstance(value, str):
        return value, None
    [(name, contents)] = value.items()
    return name, contents


class Syntax:
    """Prints with the public paths in `names`. `own` is printed in place of `Self`."""

    def __init__(self, names: dict[int, str], summaries: Json) -> None:
        self.names = names
        self.summaries = summaries
        self.own = "Self"

    @staticmethod
    def name(word: str) -> str:
        return f"r#{word}" if word in KEYWORDS else word

    @staticmethod
    def declared(generics: Json) -> list[Json]:
        """The parameters, without those that stand for `impl Trait`."""
        return [it for it in generics["params"] if not it["kind"].get("type", {}).get("is_synthetic")]

    @staticmethod
    def parameter(name: str, bound: str) -> Json:
        """Generics with one type parameter."""
        return {"params": [{"name": name, "kind": {"type": {"bounds": [{"text": bound}]}}}], "where_predicates": []}

    def applied(self, path: str, generics: Json) -> str:
        return f"{path}<{', '.join(it['name'] for it in generics['params'])}>"

    def arguments(self, signature: Json) -> str:
        return ", ".join(f"a{number}: {self.type(it)}" for number, (_, it) in enumerate(signature["inputs"]))

    def generics(self, scopes: list[Json]) -> tuple[str, str]:
        """The parameters and the `where` clause of nested scopes, as those of one function."""
        parameters = []
        for parameter in (it for scope in scopes for it in self.declared(scope)):
            kind, it = variant(parameter["kind"])
            if kind == "const":
                parameters.append(f"const {parameter['name']}: {self.type(it['type'])}")
            else:
                bounds = self.bounds(it["bounds"]) if kind == "type" else " + ".join(it["outlives"])
                parameters.append(f"{parameter['name']}: {bounds}".removesuffix(": "))
        where = ""
        for kind, it in (variant(it) for scope in scopes for it in scope["where_predicates"]):
            if kind == "lifetime_predicate":
                where += f"{it['lifetime']}: {' + '.join(it['outlives'])}, "
            else:
                where += f"{self.binder(it)}{self.type(it['type'])}: {self.bounds(it['bounds'])}, "
        return ", ".join(sorted(parameters, key=lambda it: not it.startswith("'"))), where

    def binder(self, owner: Json) -> str:
        names = ", ".join(it["name"] for it in owner["generic_params"])
        return f"for<{names}> " if names else ""

    def bounds(self, bounds: Json) -> str:
        def trait(it: Json) -> str:
            return f"{'?' * (it['modifier'] == 'maybe')}{self.binder(it)}{self.path(it['trait'])}"

        kinds = map(variant, bounds)
        return " + ".join(trait(it) if kind == "trait_bound" else it for kind, it in kinds if kind != "use")

    def path(self, path: Json) -> str:
        name = self.names.get(path["id"]) or self.foreign(path)
        if not path["args"]:
            return name
        kind, it = variant(path["args"])
        if kind == "parenthesized":
            return f"{name}({', '.join(map(self.type, it['inputs']))}) -> {self.type(it['output'])}"
        arguments = [self.type(argument) for argument in it["args"]]
        for constraint in it["constraints"]:
            kind, to = variant(constraint["binding"])
            binding = f" = {self.type(to)}" if kind == "equality" else f": {self.bounds(to)}"
            arguments.append(constraint["name"] + binding)
        return f"{name}<{', '.join(arguments)}>" if arguments else name

    def foreign(self, path: Json) -> str:
        summary = self.summaries.get(str(path["id"]))
        if not summary:
            raise Unnameable(path["path"])
        defined = "::".join(summary["path"])
        return next(found.expand(public) for rule, public in FOREIGN if (found := re.fullmatch(rule, defined)))

    def type(self, value: Json) -> str:
        """A type, or another generic argument."""
        kind, it = variant(value or {"tuple": []})
        match kind:
            case "type":
                return self.type(it)
            case "const":
                return str(it["expr"])
            case "generic" | "primitive" | "lifetime":
                return {"Self": self.own, "never": "!"}.get(it, str(it))
            case "resolved_path":
                return self.path(it)
            case "tuple":
                return f"({''.join(self.type(part) + ', ' for part in it)})"
            case "slice":
                return f"[{self.type(it)}]"
            case "array":
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "borrowed_ref":
                return f"&{it['lifetime'] or ''} {'mut ' * it['is_mutable']}{self.type(it['type'])}"
            case "impl_trait":
                return f"(impl {self.bounds(it)})"
            case "dyn_trait":
                traits = [self.binder(trait) + self.path(trait["trait"]) for trait in it["traits"]]
                return f"(dyn {' + '.join(filter(None, [*traits, it['lifetime']]))})"
            case "function_pointer":
                return f"{self.binder(it)}fn({self.arguments(it['sig'])}) -> {self.type(it['sig']['output'])}"
            case "qualified_path" if it["trait"]["path"]:
                return f"<{self.type(it['self_type'])} as {self.path(it['trait'])}>::{it['name']}"
            case "qualified_path":
                return f"{self.type(it['self_type'])}::{it['name']}"
        raise ValueError(f"unknown kind of type: {kind}")
