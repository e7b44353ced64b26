"""Deterministic simulation: real nodes run in virtual time under faults, and their results are checked.

A `settings.Case` determines a run completely. Apart from `campaign`, nothing uses a real clock, a global
random generator or a real disk.
From the top layer down (`pyproject.toml` has the exact order):

- `campaign` runs many seeds, optionally restricted to a `scenario`, and reports their `coverage`. `preflight`
  first checks that the protocol starts. `shrinking` minimizes a failing case, which `schedule_text` and
  `diagrams` present. `two_phase` compares two variants of two-phase commit.
- `generate` derives a case from a seed, and runs it under its `thresholds`. `workload_table` describes the
  further workloads, which only an `extension` has.
- `mutants` are deliberate bugs that the checks must find. `plugins` registers external protocols.
- `simulation` runs the basic clients of `workloads` under `faults`, with optional `scrubs`, and checks their
  histories. `byzantine_simulation` extends it to keyspaces with a charter.
- `runtime` has the simulated clocks, network, disks and processes. A process may be `byzantine`, or run the
  `previous_release`. The `oracle` checks safety during the run, and `oracles` the rules of Raft and the WAL.
- `settings`, `sim_profiles` and `errors` define a run's inputs and violations. `commands` are the steps in
  the cases of the self-tests.

To add a fault, write a method of `faults.injector.Nemesis` and list its name in `faults.injector.KINDS` and
`scenario.FAMILIES`. A new retry path gets a line in `faults.steps.paths`. To add a client operation, handle
it in `workloads.clients` and give it a weight in `workloads.plan`. A protocol's simulation profiles are in
its own package.
"""
