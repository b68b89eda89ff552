name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: make ${{ matrix.targets }} (Python ${{ matrix.python }})
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", targets: lint }
          - { python: "3.11", targets: test }
          - { python: "3.11", targets: dist }
          # These variables select the kernels of a processor without AVX-512, which round differently.
          - python: "3.15"
            targets: demo test PYTEST_ARGS='-W error::DeprecationWarning -W error::FutureWarning'
            variables: OPENBLAS_CORETYPE=Zen NPY_DISABLE_CPU_FEATURES=X86_V4 XLA_FLAGS=--xla_cpu_max_isa=AVX2
          - { python: "3.11", targets: frameworks test-slow }
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      # The runner already has a browser.
      - run: env ${{ matrix.variables }} make ${{ matrix.targets }}

  commands:
    name: Commands on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        system: [windows-latest, macos-latest]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pip install .
      - run: decentral run demo --smoke
      - run: decentral list experiments quickstart > mine.toml
      - run: decentral sweep mine.toml --smoke --set "topology.n=4,8" --launcher spawn:2
