"""The crowd workload: many clients that send single commands at the same time, while faults strike."""
