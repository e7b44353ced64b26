"""Measures the tests with random mutants of the code that guards data.

What is mutated: `areas`, and `conditions`, `operands` and `statements` for the three kinds of `mutants`.
How: `switches` compiles the mutants in, and `forks` runs the tests.
What is measured: `generated`, `simulations` and `shares` give the reach of generated runs. `samples` draws
and labels mutants, `first_pass` finds their tests, and `trial` reaches the verdicts.
"""
