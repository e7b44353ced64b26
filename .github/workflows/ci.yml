name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

jobs:
  part:
    if: github.event_name != 'schedule'
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        part: [checks, processes-1, processes-2, unit, simulation, mutants]
    container:
      image: debian:12
      # The tests create network namespaces, mount disk images and boot hosts.
      options: --privileged --init
    steps:
      - name: Install what .ci/run assumes
        run: |
          apt-get update
          apt-get install --yes build-essential ca-certificates git procps python3
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests run earlier releases.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # The builds of setup-python need a newer C library than this container has.
      - name: Install Python
        run: |
          python=python$(cat .python-version)
          micromamba create --yes --prefix /opt/python --channel conda-forge "python=$(cat .python-version)"
          ln -s "/opt/python/bin/$python" /usr/local/bin
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: bash .ci/run ${{ matrix.part }}

  new-seeds:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make .venv/.user
      - name: Simulate the default mode with seeds that no earlier run had
        run: .venv/bin/python -m comity_selftest --start-seed "$((1000000 + GITHUB_RUN_NUMBER * 200))" --seeds 200
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failing-cases
          path: results/simulation

  reach:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Check that generated runs trigger the published share of the conditions that guard data
        run: make reach ARGS=--check
