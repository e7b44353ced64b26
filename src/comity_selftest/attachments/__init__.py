"""The attachment workload: the rows in an external backend outlive every cluster that uses them."""
