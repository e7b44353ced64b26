"""Golden scenarios of a replicated object's voting rules, as the last release decides them."""
