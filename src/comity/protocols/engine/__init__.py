"""Keyspaces stored in an external backend, with commands executed by read and compare-and-set."""

from comity.protocols.engine.core import EngineCore
from comity.protocols.engine.guarantees import promise
from comity.protocols.engine.options import EngineOptions
from comity.replica import Codec, KeyedProtocol

PROTOCOL = KeyedProtocol(
    name="engine",
    summary="keys are stored in an external backend, such as etcd or PostgreSQL",
    options=EngineOptions,
    codec=Codec.of(None),
    semantics="register",
    build=EngineCore,
    promise=promise,
)
