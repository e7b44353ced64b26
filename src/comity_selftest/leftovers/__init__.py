"""The check that a healed cluster keeps no state beyond its retention.

`kinds` is the table of the state and its retentions. `stored` counts the kinds that are in an engine, on a
disk or in a backend, and `sessions` those of request IDs and tickets. `aftermath` removes a run's clients,
lets the time pass, and checks.
"""
