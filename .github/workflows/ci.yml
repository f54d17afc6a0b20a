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
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [demo, test, check, docs, test-ci]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Allow the network namespaces that simulate hosts
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the CPU build of torch, without which the tests cannot simulate GPUs
        if: matrix.target != 'docs'
        run: |
          python -m venv .venv
          pipx run uv pip install --python .venv --torch-backend cpu --constraint constraints.txt torch
      - name: Build the simulated GPUs, so that their tests cannot be skipped unnoticed
        if: matrix.target == 'test-ci'
        run: .venv/bin/python -m tests.support.gpus true
      - run: make ${{ matrix.target }}
