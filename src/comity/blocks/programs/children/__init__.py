"""`os.fork` and `multiprocessing` in a simulated process."""
