# Checked with actionlint, but not yet run on GitHub. The checks themselves are in .ci/.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: test (${{ matrix.part }})
    strategy:
      fail-fast: false
      matrix:
        part: [static, readme, serial, interpreted, uvloop, parallel, computations]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.14-bookworm # .ci/run installs Debian's packages
      # The tests create network and mount namespaces, and leave orphans for init to reap.
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests take older releases from the history
          persist-credentials: false
      - name: Let root use the runner's checkout
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          git config --system --add safe.directory "$GITHUB_WORKSPACE/.git"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run all ${{ matrix.part }}

  wheels:
    name: wheels (${{ matrix.architecture }}, ${{ matrix.python }})
    strategy:
      fail-fast: false
      matrix:
        architecture: [x86_64, aarch64]
        python: ["3.12", "3.13", "3.14", "3.15"]
        include:
          - architecture: x86_64
            runner: ubuntu-24.04
          - architecture: aarch64
            runner: ubuntu-24.04-arm
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    container: python:${{ matrix.python }}-bookworm
    env:
      UV_PYTHON: ${{ matrix.python }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pip install uv
      - run: .ci/wheels dist
      - name: Send a message with the compiled core wheel
        run: |
          pip install dist/orderwire_core-*manylinux*.whl
          orderwire --version
          python examples/hello.py
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-${{ matrix.architecture }}-${{ matrix.python }}
          path: dist/*.whl
          if-no-files-found: error
