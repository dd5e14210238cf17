# All tests and checks on Linux, in shards, the core on other versions, and the portable tests on the other systems.
name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Run one shard
        run: .ci/full ${{ matrix.shard }}/${{ strategy.job-total }}
        env:
          # PyPI's torch is a CUDA build, and a shard has up to three environments.
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

  versions:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { versions: oldest, python: "3.14" }
          - { versions: newest, python: "3.x" }
          - { versions: transformers, python: "3.14" }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - name: Test spread, FSDP and the relay
        run: .ci/versions ${{ matrix.versions }}
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

  beside:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Install beside other training tools, and test with their versions
        run: .ci/beside
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

  portable:
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Install without MPI
        run: pip install -c constraints.txt -e . hypothesis jsonschema pytest pytest-split pytest-timeout pytest-xdist
      - name: Run the portable tests
        run: pytest -m "" tests/test_portability.py tests/utils/test_platforms.py
      - name: Run the fast tests of the core
        run: .ci/windows --native
        shell: bash
