"""The simulator: whole clusters of real hosts in virtual time, under faults, judged.

A `settings.Case` determines everything; `generate` makes one from a seed, `simulation.Simulation` runs it,
and the same case gives the same run. An `environment` holds what the nodes share (time, network, disks'
luck), `cluster` the nodes, `clients` those who ask, `faults` what goes wrong, `oracle` what must hold in
between. `campaign` runs many seeds, in a world of one's `choice`, and tells their `coverage`. `shrink` makes
a failing case small, with its luck in writing (`timing`); `story`, `diagram` and `page` tell it.
`measure` and `detection` measure promises and failure detectors in the same virtual time.

Nothing here reads a clock, a global random number or the disk, but for `campaign*`. A new
kind of fault is a method of `faults.Nemesis` and its name in `faults.KINDS` and `choice.FAMILIES`;
a new operation of clients an
entry in `clients` and a weight in `workload`; how a protocol is tried is said in the protocol's folder, and
a deliberate bug goes to `mutants`.
"""
