"""The laboratory: what cannot be done, as experiments. Its page is `docs/learning/laboratory.md`.

`cores` has three consensus protocols, `system` runs one of them a step at a time, `adversary` chooses the
steps, and `flp` is the referee. `generals`, `clocks`, `hashing` and `split_brain` stand alone.
`pictures` draws.
"""
