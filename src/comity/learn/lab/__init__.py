"""The laboratory: impossibility results as runnable experiments. See `docs/learning/laboratory.md`.

For the FLP experiments, `cores` has three consensus protocols, `system` runs one step by step, `adversary`
chooses the steps, and `flp` verifies the adversary's claims. `generals`, `clocks`, `hashing` and
`split_brain` are independent experiments, and `pictures` renders their diagrams.
"""
