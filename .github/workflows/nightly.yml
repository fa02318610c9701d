# SPDX-License-Identifier: MIT
# Checks that take too long to run for every change.
name: Nightly

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    container:
      image: gcc:16
      options: --privileged  # for the namespaces in which the test's Slurm runs
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        # All of PARTS in the Makefile but test-aarch64, ptx and gpu-oldest, which are below.
        part:
          - slow-test
          - test-torch-cuda
          - whole-build-test
          - install-test
          - ctest-whole
          - nightly-pytest
          - test-torch
          - torch-suite
          - test-integrations
          - source-install-test
          - slurm-test
          - asan-whole
          - tsan-whole
          - schedules
          - simulate
          - simulate-losses
          - battery
          - soak
          - stalls
          - fuzz
          - tidy
          - gpu-report
        include:
          - { part: whole-build-test, nvcc: true }
          - { part: install-test, nvcc: true }
          - { part: schedules, nvcc: true }
          - { part: tidy, nvcc: true }
    steps:
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # `make tidy` compares with earlier commits
      - if: matrix.nvcc
        run: .ci/run nvcc
      - run: .ci/run nightly PARTS=${{ matrix.part }}

  aarch64:
    runs-on: ubuntu-24.04
    container: debian:testing  # for a cross compiler of GCC 16
    timeout-minutes: 350
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make python3-venv
      - uses: actions/checkout@v4
      - run: .ci/run test-aarch64

  gpu-build:
    runs-on: ubuntu-24.04
    container: gcc:16
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run nvcc gpu-build ptx

  gpu-oldest:
    runs-on: ubuntu-24.04
    container: gcc:16
    timeout-minutes: 120
    env:
      BYZCCL_HIGHWAY: 'OFF'
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run gpu-oldest
