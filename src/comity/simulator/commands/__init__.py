"""A generated workload: every data command, nested as clients nest it, and how replies are compared."""
