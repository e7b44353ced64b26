"""`comity doctor`: what is wrong with this `machine` and with the `cluster`, and what to do."""
