"""Example models. Each file has the form of a user's model: a `MODEL`, and buggy variants in `MUTANTS`."""

from comity.explorer.models import abd, commit, election, synod

MODELS = {"abd": abd, "synod": synod, "election": election, "commit": commit}
