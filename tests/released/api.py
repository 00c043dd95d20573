#!/usr/bin/env python3
"""Writes a crate that uses every promised item of a release, and depends on this tree.

Usage: api.py DIRECTORY_OF_RUSTDOC_JSON DIRECTORY

It imports each path, calls each function with its released signature, reads each field, matches each enum, implements
each trait, and requires each trait implementation. cargo-semver-checks cannot do this: it reads the JSON of one crate,
which lacks the items that are re-exported from others.
"""

import json
import re
import shutil
import sys
import tomllib
import zlib
from collections.abc import Iterator
from pathlib import Path

from syntax import Json, Syntax, Unnameable, variant
from workspace import Workspace

ROOT = Path(__file__).resolve().parents[2]
# Generated messages grow by protobuf's rules, and the state gains tables. A removal still fails the check.
GROWING = re.compile(r"cairn::(proto::|state::table::Table$)")
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


class Program:
    """The uses of one release."""

    def __init__(self, release: Workspace) -> None:
        self.items = release.items
        paths = [path for name, root in release.roots.items() for path in self.exported(root, name)]
        self.paths = sorted(paths, key=lambda it: (it[0].count("::"), it[0]))
        self.names = {id: path for path, id in reversed(self.paths) if id in self.items}
        self.syntax = Syntax(self.names, release.summaries)
        self.lines = ["#![allow(warnings, let_underscore_lock)]", *(f"use {path} as _;" for path, _ in self.paths)]
        self.skipped: list[str] = []

    def exported(self, module: int, prefix: str) -> Iterator[tuple[str, int]]:
        for id in self.items[module]["inner"]["module"]["items"]:
            use = self.items[id]["inner"].get("use")
            if use and use["is_glob"]:
                yield from self.exported(use["id"], prefix)
                continue
            name, id = (use["name"], use["id"]) if use else (self.items[id]["name"], id)
            path = f"{prefix}::{Syntax.name(name)}"
            yield path, id
            if id in self.items and "module" in self.items[id]["inner"]:
                yield from self.exported(id, path)

    def add(self, generics: list[Json], arguments: str, body: str, bounds: str = "") -> None:
        """Adds a function with the last of `generics`, in a trait with the others."""
        outer, outer_where = self.syntax.generics(generics[:-1])
        inner, where = self.syntax.generics(generics[-1:])
        function = f"async fn f<{inner}>({arguments}) where {where}{bounds} {{ {body} }}"
        self.lines.append(f"trait Use{len(self.lines)}<{outer}> where {outer_where} {{ {function} }}")

    def use(self, item: Json, path: str, outer: list[Json]) -> None:
        """Adds the uses of an item. `outer` has the generics of its type, `impl` or trait."""
        kind, inner = variant(item["inner"])
        try:
            if kind == "function":
                self.call(inner, path, outer)
            elif kind in ("constant", "assoc_const", "static"):
                self.add(outer, "", f"let _: &{self.syntax.type(inner['type'])} = &{path};")
            elif kind == "type_alias":
                own = self.syntax.applied(path, inner["generics"])
                self.add([inner["generics"]], f"it: &{own}", f"let _: &{self.syntax.type(inner['type'])} = it;")
            elif kind in ("struct", "enum"):
                for id in inner["impls"]:
                    self.use(self.items[id], path, [inner["generics"]])
                self.match(item, path)
            elif kind == "impl":
                self.implementation(inner, outer)
            elif kind == "trait":
                self.trait(inner, path)
        except Unnameable as name:
            self.skipped.append(f"{path} ({name})")

    def call(self, function: Json, path: str, outer: list[Json]) -> None:
        signature, generics = function["sig"], function["generics"]
        names = ", ".join(f"a{number}" for number in range(len(signature["inputs"])))
        types = ", ".join(it["name"] for it in Syntax.declared(generics) if "lifetime" not in it["kind"])
        result = self.syntax.type(signature["output"])
        call = f"{path}::<{types}>({names}){'.await' * function['header']['is_async']}"
        body = f"let _: {'_' if 'impl ' in result or result == '!' else result} = {call};"
        self.add([*outer, generics], self.syntax.arguments(signature), body)

    def match(self, item: Json, path: str) -> None:
        kind, inner = variant(item["inner"])
        self.syntax.own = self.syntax.applied(path, inner["generics"])
        if kind == "struct":
            arms = [self.arm(item, path)]
        else:
            arms = [self.arm(self.items[id], f"{path}::{self.items[id]['name']}") for id in inner["variants"]]
            arms += ["_ => {}"] * (inner["has_stripped_variants"] or self.may_grow(item, path))
        self.add([inner["generics"]], f"it: &{self.syntax.own}", f"match *it {{ {' '.join(arms)} }}")

    def arm(self, item: Json, path: str) -> str:
        _, shape = variant(variant(item["inner"])[1]["kind"])
        ids = shape["fields"] + [None] * shape["has_stripped_fields"] if isinstance(shape, dict) else shape or []
        fields = [self.items[id] for id in ids if id is not None]
        pattern = "".join(f"{Syntax.name(it['name'])}: ref a{it['id']}, " for it in fields)
        reads = "".join(f"let _: &{self.syntax.type(it['inner']['struct_field'])} = a{it['id']}; " for it in fields)
        return f"{path} {{ {pattern}{'..' * (None in ids or self.may_grow(item, path))} }} => {{ {reads}}}"

    @staticmethod
    def may_grow(item: Json, path: str) -> bool:
        return "non_exhaustive" in item["attrs"] or bool(GROWING.match(path))

    def implementation(self, block: Json, of_type: list[Json]) -> None:
        if block["blanket_impl"] or block["is_negative"]:
            return
        own = self.syntax.own = self.syntax.type(block["for"])
        if not block["trait"]:
            for id in block["items"]:
                self.use(self.items[id], f"<{own}>::{Syntax.name(self.items[id]['name'])}", [block["generics"]])
        elif block["trait"]["path"] not in UNSTABLE_TRAITS and not block["generics"]["params"]:
            # A bound without a parameter must hold where it is written.
            trait = re.sub(r"&(?!')", "&'static ", self.syntax.path(block["trait"]))
            self.add([], "", "", f"{own}: {trait}".replace("'_", "'static"))
        elif block["trait"]["path"] not in UNSTABLE_TRAITS and not self.syntax.path(block["trait"]).endswith(">"):
            check = f"fn has<It: {self.syntax.path(block['trait'])}>(_: &It) {{}} has(it);"
            # The implementation of an auto trait omits the bounds of its type.
            generics = [*of_type, {**block["generics"], "params": []}] if block["is_synthetic"] else [block["generics"]]
            self.add(generics, f"it: &{own}", check)

    def trait(self, trait: Json, path: str) -> None:
        bound = self.syntax.applied(path, trait["generics"])
        members = [self.items[id] for id in trait["items"]]
        self.syntax.own = "Own"
        outer = [trait["generics"], Syntax.parameter("Own", bound)]
        for member in members:
            self.use(member, f"<Own as {bound}>::{Syntax.name(member['name'])}", outer)
        for id in trait["implementations"]:
            self.use(self.items[id], path, [])
        if GROWING.match(path) or not members:
            return
        # An implementation with only the required members fails if the trait has gained one.
        self.syntax.own = "Self"
        parameters, where = self.syntax.generics(outer)
        body = " ".join(self.required(member, f"<Own as {bound}>") for member in members)
        where += f"Self: {self.syntax.bounds(trait['bounds'])}"
        block = f"impl<{parameters}> {bound} for Wrapper<Own> where {where} {{ {body} }}"
        self.lines.append(f"const _: () = {{ struct Wrapper<T>(T); {block} }};")

    def required(self, member: Json, delegate: str) -> str:
        kind, inner = variant(member["inner"])
        name = Syntax.name(member["name"])
        if kind == "assoc_type":
            return f"type {name} = {delegate}::{name};"
        if kind == "assoc_const":
            return "" if inner["value"] else f"const {name}: {self.syntax.type(inner['type'])} = {delegate}::{name};"
        if inner["has_body"]:
            return ""
        parameters, where = self.syntax.generics([inner["generics"]])
        arguments = self.syntax.arguments(inner["sig"])
        if inner["sig"]["inputs"] and inner["sig"]["inputs"][0][0] == "self":
            arguments = arguments.replace("a0", "self", 1)
        result = self.syntax.type(inner["sig"]["output"])
        body = "async { loop {} }" if result.startswith("(impl ") else "loop {}"
        return f"fn {name}<{parameters}>({arguments}) -> {result} where {where} {{ {body} }}"


def manifest(package: str) -> str:
    """The crate has the workspace's dependencies, whose types appear in signatures."""
    lines = ["[workspace]", "[package]", f'name = "{package}"', 'edition = "2024"', "[dependencies]"]
    lines.append(f'cairn = {{ path = {json.dumps(str(ROOT))}, features = ["sim"] }}')
    for name, entry in tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["dependencies"].items():
        version = entry if isinstance(entry, str) else entry.get("version")
        if version and not name.startswith("cairn-"):
            lines.append(f'{name} = {{ version = "{version}", default-features = false }}')
    for name in ("dev", "sdk"):
        lines.append(f'cairn-{name} = {{ path = {json.dumps(str(ROOT / "crates" / name))} }}')
    return "\n".join(lines) + "\n"


def main(description: Path, directory: Path) -> None:
    program = Program(Workspace(description))
    for id, path in program.names.items():
        program.use(program.items[id], path, [])
    (directory / "src").mkdir(parents=True, exist_ok=True)
    (directory / "src/lib.rs").write_text("\n".join(program.lines) + "\n")
    # Releases share a target directory. Under one name, Cargo would take the second crate for already checked.
    package = f"uses-{zlib.crc32(bytes(directory)):08x}"
    (directory / "Cargo.toml").write_text(manifest(package))
    shutil.copy(ROOT / "Cargo.lock", directory)
    print(f"{len(program.paths)} paths, {len(program.lines) - len(program.paths) - 1} other uses")
    print("left out, because they need a type that has no public path:", *program.skipped, sep="\n  ")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
