name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  part:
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
          apt-get install --yes build-essential ca-certificates git procps python3-dev python3-venv
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests run earlier releases.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash .ci/run ${{ matrix.part }}
