"""Small models. Each file is one that a user could have written: it has a `MODEL`, and `MUTANTS` by name."""

from comity.explorer.models import abd, commit, election, synod

MODELS = {"abd": abd, "synod": synod, "election": election, "commit": commit}
