"""The scripts that stage 2 runs: their cache, their `redis.call`, their limits and their scheduling."""
