"""Random sizes for round trips of code that cuts a stream into parts."""


def size_near(rng, *limits, least=0):
    """Return `least`, a multiple of a limit give or take one, or any size up to three times a limit."""
    limit = rng.choice(limits)
    near = limit * rng.choice((1, 1, 2, 3)) + rng.choice((-1, 0, 1))
    return max(
        least, rng.choice((0, near, near, near, rng.randrange(limit + 1), rng.randrange(3 * limit + 1)))
    )


def bytes_near(rng, *limits, least=0):
    return rng.randbytes(size_near(rng, *limits, least=least))
