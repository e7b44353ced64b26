"""What comity needs from the operating system, where systems differ.

`calls` wraps the calls that not every system has, `limits` reads the CPUs and memory that this process may
use, and `dialing` opens outgoing connections. The clock that counts during suspend is in `comity.elapsed`,
because the client needs it on systems that lack the modules which `calls` imports.
"""
