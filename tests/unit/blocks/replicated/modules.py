"""Versions of a user's module, each with its own codec."""

from comity.blocks.replicated.values import Codec

PRELUDE = """
import collections, datetime, enum, functools, itertools, time, uuid
from dataclasses import dataclass, field
from decimal import Decimal
from typing import NamedTuple
import msgspec
class Root:
    def read(self): ...
"""


class Module:
    def __init__(self, source="", types="()"):
        self.scope = {"__name__": "shop"}
        self.run(PRELUDE + source)
        self.codec = Codec(self("Root"), self(types))

    def __call__(self, expression):
        return eval(expression, self.scope)

    def run(self, source):
        exec(source, self.scope)

    def encode(self, expression):
        return self.codec.encode(self(expression))

    def receive(self, writer, expression):
        return self.codec.decode(writer.encode(expression), writer.codec.fields())
