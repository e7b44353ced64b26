"""What comity needs from the operating system, where systems differ.

`calls` wraps the calls that not every system has, `limits` reads the CPUs and memory that this process may
use, `files` replaces files, `dialing` opens outgoing connections, and `signals` lets a process clean up when
it is terminated. `elapsed` is the clock that counts during suspend. This file imports nothing, because the
client needs that clock on systems that lack the modules which `calls` imports. `forks` has the rules for a
forked child, and `containers` those for a process in a container. `polling` repeats an attempt until a
deadline.
"""
