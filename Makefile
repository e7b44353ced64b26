# Every target sets up what it needs by itself; nothing but Python 3.11 to 3.14 and make is assumed.
MAKEFLAGS += --no-print-directory
# Nodes and tests are many processes, which start twice as fast from bytecode.
unexport PYTHONDONTWRITEBYTECODE
PYTHON ?= python3
VENV   ?= .venv
BIN    := $(VENV)/bin
PIP    := $(BIN)/python -m pip install -qq --disable-pip-version-check
JOBS   ?= auto
ARGS   ?=
PYTEST := $(BIN)/python -m pytest -n $(JOBS) --dist worksteal
# What a user needs, and what a developer needs beside it. Both go into one environment, in any order.
FOR_USERS      := $(VENV)/.user
FOR_DEVELOPERS := $(VENV)/.developer
# Why this Python cannot run comity; empty if it can.
UNSUPPORTED = $(shell $(PYTHON) tools/environment.py --check 2>&1)

.PHONY: help up demo tour setup test test-all test-install lint format docs proof targets bench soak dist release lock clean again

help:
	@echo "make up      three nodes on this machine, Redis ports 7001 to 7003, data in comity-data, until Ctrl-C"
	@echo "make demo    three nodes, the leader killed, every acknowledged write checked (half a minute)"
	@echo "make tour    twelve ideas in fifteen minutes, on three nodes that you may break"
	@echo "make test    unit tests, one seed per replication mode, a smoke test (under 4 minutes on two cores)"
	@echo
	@echo "make test-all      make test, then the slow tests: simulations, real processes, earlier releases"
	@echo "make test-install  install the wheel and the git URL without the lock file, and use them"
	@echo "make setup   what developers need, into $(VENV)"
	@echo "make lint    ruff, mypy --strict, import-linter, circles of imports"
	@echo "make docs    the pictures and generated parts of the docs"
	@echo "make proof   every kind of keyspace in 1,000 seeds, every mutant, and the page that says so (an hour)"
	@echo "make targets etcd and PostgreSQL under faults, and the page that says what held (25 minutes, as root)"
	@echo "make bench   throughput and latency beside etcd, Redis and PySyncObj"
	@echo "make soak    long campaigns: thousands of seeds, mutants, chaos on real processes"
	@echo "make dist    the wheel and the source archive; make release VERSION=... also checks and tags"

# The shell becomes comity, whose parent then is make: however make ends, no node stays behind.
up: $(FOR_USERS)
	@exec $(BIN)/comity up --stop-with-parent $$PPID $(ARGS)

demo: $(FOR_USERS)
	@$(BIN)/comity demo $(ARGS)

tour: $(FOR_USERS)
	@exec $(BIN)/comity tour $(ARGS)

setup: $(FOR_DEVELOPERS)

# An environment whose Python is gone is made again.
$(FOR_USERS): pyproject.toml requirements.lock tools/environment.py $(if $(wildcard $(BIN)/python),,again)
	$(if $(UNSUPPORTED),$(error $(UNSUPPORTED)))
	@echo "Setting up comity in $(VENV): once, 100 MB ..."
	@$(PYTHON) tools/environment.py $(VENV)
	@$(PIP) -r requirements.lock
	@$(PIP) --no-deps -e .
	@touch $@

$(FOR_DEVELOPERS): $(FOR_USERS) requirements-dev.lock
	@echo "Setting up what developers need: once, 160 MB ..."
	@$(PIP) -r requirements-dev.lock
	@touch $@

test: setup
	$(PYTEST) -m "not slow and not soak"

test-all: test
	$(PYTEST) -m "slow and not soak"

test-install: setup
	$(BIN)/python tools/check_install.py

lint: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python tools/circles.py

format: setup
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

docs: setup
	$(BIN)/comity demo --picture docs/images/demo.svg
	$(BIN)/python tools/docs/anomalies.py
	$(BIN)/python tools/docs/failure_detectors.py
	$(BIN)/python tools/docs/measurements.py
	$(BIN)/python tools/docs/cli_reference.py
	$(BIN)/python tools/docs/dashboard_pictures.py
	$(BIN)/python tools/docs/monitoring.py
	$(BIN)/python tools/docs/replication_modes.py
	$(BIN)/python tools/docs/byzantine_table.py
	$(BIN)/python -m tools.docs.course_picture
	$(BIN)/python tools/docs/evidence.py
	$(BIN)/comity simulate --replay docs/images/space-time.case.json --diagram docs/images/space-time.svg \
		--window 880:1480 --title "Three nodes: the leader crashes, another is elected"
	for bug in abd-no-write-back viewstamped-keeps-own-log; do \
		$(BIN)/comity simulate --replay examples/protocols/cases/$$bug.json --diagram docs/images/$$bug.svg; \
		test $$? = 1 || exit 1; done
	$(BIN)/comity simulate --replication two-phase-classic --seed 29 --diagram docs/images/two-phase-classic.svg
	$(BIN)/comity simulate --replication two-phase --seed 29 --diagram docs/images/two-phase.svg

proof: setup
	$(BIN)/comity simulate --all --seeds 1000 --json > tools/docs/seeds.json
	$(BIN)/comity simulate --mutants --json > tools/docs/mutants.json
	$(BIN)/python tools/docs/evidence.py

targets: setup
	$(BIN)/python tools/docs/external_systems.py

bench: setup
	$(BIN)/python -m benchmarks

soak: setup
	$(BIN)/python -m pip install --quiet --disable-pip-version-check \
		rq celery huey dramatiq flask-limiter django-redis kubernetes-validate "moto[s3]" flask-cors "dask[distributed]"
	$(BIN)/python -m pytest -m soak
	$(BIN)/python examples/locked_dict.py
	$(BIN)/python examples/sqlite_transactions.py
	$(BIN)/python examples/redis_register.py
	$(BIN)/python examples/postgres_isolation.py
	$(BIN)/comity simulate --replication raft --seeds 2000 --nodes 5
	$(BIN)/comity simulate --replication raft-quiet --seeds 1000 --rate 12
	$(BIN)/comity simulate --replication engine --seeds 1000
	$(BIN)/comity simulate --mutants
	$(BIN)/comity simulate --all --seeds 1000
	$(BIN)/comity simulate --replication byzantine --nodes 4 --byzantine 1 --seeds 2000
	$(BIN)/comity simulate --replication byzantine --nodes 7 --byzantine 2 --seeds 2000
	$(BIN)/comity chaos --byzantine --minutes 5
	$(BIN)/comity chaos --minutes 5
	$(BIN)/comity chaos --all-keyspaces --minutes 5

# The wheel is built from the source archive, which shows that the archive is whole.
dist: $(FOR_USERS)
	@$(PIP) build
	rm -rf dist
	$(BIN)/python -m build
	cd dist && sha256sum comity-* > SHA256SUMS

release:
	@$(PYTHON) tools/release.py $(VERSION)

lock:
	$(PYTHON) tools/environment.py .lock-venv
	.lock-venv/bin/python -m pip install --quiet --upgrade "pip>=25.1"
	.lock-venv/bin/python -m pip install --quiet -e .
	.lock-venv/bin/python -m pip freeze --exclude-editable > requirements.lock
	.lock-venv/bin/python -m pip install --quiet -e . --group dev
	.lock-venv/bin/python -m pip freeze --exclude-editable > requirements-dev.lock
	rm -rf .lock-venv

clean:
	rm -rf $(VENV) .mypy_cache .ruff_cache .hypothesis results
