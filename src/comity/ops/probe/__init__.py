"""`comity probe`: checks from the clients' side that a running cluster meets its consistency guarantees."""
