"""Joins rustdoc's JSON of several crates into one description, in which re-exports lead to their items."""

import json
from pathlib import Path

from syntax import Json

# The crates whose paths are promised.
PUBLIC = ("cairn", "cairn_sdk")
# The keys whose numbers, or lists of numbers, are the ids of items.
ID_KEYS = {"id", "items", "impls", "implementations", "variants", "fields", "tuple"}
# Each crate numbers its items from 0, so each gets a range of this size.
IDS_PER_CRATE = 10_000_000


class Workspace:
    """The `items` and `summaries` of all crates by their new ids, and the `roots` of the public crates by name."""

    def __init__(self, directory: Path) -> None:
        crates = {file.stem: json.loads(file.read_text()) for file in sorted(directory.glob("*.json"))}
        offsets = {name: number * IDS_PER_CRATE for number, name in enumerate(crates)}
        self.roots: dict[str, int] = {name: crates[name]["root"] + offsets[name] for name in PUBLIC if name in crates}
        self.items: dict[int, Json] = {}
        self.summaries: dict[str, Json] = {}

        # A crate knows another crate's item only by its kind and the path of its definition.
        definitions = {}
        for name, crate in crates.items():
            for id, summary in crate["paths"].items():
                # rustdoc shows the re-export of a whole crate as a link, which promises nothing of its contents.
                if summary["crate_id"] == 0 and int(id) != crate["root"]:
                    definitions[definition(summary)] = int(id) + offsets[name]

        for name, crate in crates.items():
            known = {}
            for id, summary in crate["paths"].items():
                if summary["crate_id"] != 0 and definition(summary) in definitions:
                    known[int(id)] = definitions[definition(summary)]
                elif summary["path"][0] not in crates:
                    self.summaries[str(int(id) + offsets[name])] = summary
            for item in crate["index"].values():
                if item["id"] not in known:
                    self.items[item["id"] + offsets[name]] = renumber(item, known, offsets[name])

        # A release of one crate promised every public item. A workspace promises what it documents.
        if len(crates) > 1:
            hidden = {id for id, item in self.items.items() if {"other": "#[doc(hidden)]"} in item["attrs"]}
            for item in self.items.values():
                strip(item["inner"], hidden)


def definition(summary: Json) -> tuple[str, ...]:
    return summary["kind"], *summary["path"]


def renumber(value: Json, known: dict[int, int], offset: int, key: str = "") -> Json:
    """Replaces the `known` ids, and moves the others by the crate's offset."""
    if isinstance(value, dict):
        return {name: renumber(inner, known, offset, name) for name, inner in value.items()}
    if isinstance(value, list):
        return [renumber(inner, known, offset, key) for inner in value]
    if isinstance(value, int) and key in ID_KEYS:
        return known.get(value, value + offset)
    return value


def strip(value: Json, hidden: set[int]) -> None:
    """Removes an item's hidden members. rustdoc itself would also remove what is re-exported from a hidden module."""
    if not isinstance(value, dict):
        return
    for key, inner in value.items():
        if key not in ID_KEYS or not isinstance(inner, list):
            strip(inner, hidden)
        elif key == "tuple":
            # The other fields keep their positions. A tuple type has the same key, with types in place of ids.
            value[key] = [None if isinstance(it, int) and it in hidden else it for it in inner]
        elif hidden.intersection(inner):
            value[key] = [id for id in inner if id not in hidden]
            if key in ("fields", "variants"):
                value[f"has_stripped_{key}"] = True
