"""Deterministic simulation: clusters of real nodes run in virtual time, under faults, with their results
checked.

A `settings.Case` determines a run completely. `generate` derives a case from a seed, and
`simulation.Simulation` runs it. `runtime` has the simulated clocks, network, disks and processes, `workloads`
the clients, `faults` the fault injector, and `oracle` the safety checks made during a run. `campaign` runs
many seeds, optionally restricted to a `scenario`, and reports their `coverage`. `shrinking` minimizes a
failing case; `schedule_text` and `diagrams` present it.

Apart from `campaign`, a run uses no real clock, global random generator or real disk.

To add a fault, write a method of `faults.injector.Nemesis` and list its name in `faults.injector.KINDS` and
`scenario.FAMILIES`. To add a client operation, handle it in `workloads.clients` and give it a weight in
`workloads.plan`. A protocol's simulation profiles are in its own package, and deliberate bugs are in
`mutants`.
"""
