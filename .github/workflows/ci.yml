# SPDX-License-Identifier: MIT
# The stages of .ci/run as parallel jobs, and a short set of tests beside the oldest torch.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    container: gcc:16
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: lint, targets: lint }
          - name: tidy
            targets: tidy-new
            nvcc: true
          - { name: tests, targets: ctest pytest slow-pytest released }
          - { name: torch-cuda, targets: test-torch-cuda }
          - name: whole-build
            targets: whole-build-test install-test
            nvcc: true
          - { name: asan, targets: asan }
          - { name: tsan, targets: tsan }
          - { name: oldest-torch, targets: test-torch-quick }
          - { name: fuzz, targets: fuzz-quick }
          - { name: docs, targets: docs }
    steps:
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # `make tidy-new` compares with earlier commits
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/byzccl/ccache
            ~/.cache/byzccl/tidy
          key: ccache-${{ matrix.name }}-${{ github.sha }}
          restore-keys: ccache-${{ matrix.name }}-
      - if: matrix.nvcc
        run: .ci/run nvcc
      - run: .ci/run ${{ matrix.targets }}

  wheel:
    runs-on: ubuntu-24.04
    container: gcc:16
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run wheel
      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: out/wheel/*.whl
          if-no-files-found: error
