"""Redis-compatible Lua scripting, with optimistic concurrency control.

A script runs on an `overlay`, which records its reads and writes without changing the state. `effects` is the
logged command that applies those writes if the reads are still current. `lua` is the sandboxed interpreter,
`prelude.lua` its global environment, `modules.lua` cjson and cmsgpack, `bit.lua` bit, `lua_libs` struct.
`patterns.lua` matches patterns interruptibly, and `memory.lua` paces the garbage collector.
`variables` and `variables.lua` take back what a discarded run has changed in a function library.
"""
