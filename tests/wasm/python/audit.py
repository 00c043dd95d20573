"""A durable object that keeps a list of what it is told."""

import json

from wit_world import exports
from wit_world.exports.handlers import ObjectType
from wit_world.imports import context


class Handlers(exports.Handlers):
    def describe(self):
        return [ObjectType("Audit", exclusive=["note"], shared=["read"])]

    def handle(self, object, key, handler, input):
        notes = json.loads(context.get("notes") or "[]")
        if handler == "note":
            notes.append(json.loads(input))
            context.set("notes", json.dumps(notes))
        return json.dumps(notes)
