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
    container: ${{ matrix.container }}  # for the jobs that need nvcc
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        # All of PARTS in the Makefile but test-aarch64, ptx and gpu-oldest, which are below.
        part:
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
          - { part: schedules, container: 'nvidia/cuda:13.0.0-devel-ubuntu24.04' }
          - { part: tidy, container: 'nvidia/cuda:13.0.0-devel-ubuntu24.04' }
    steps:
      - name: Prepare the container
        if: matrix.container
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git make python3-venv
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # `make tidy` compares with earlier commits
      - name: Allow the user namespace in which the test's Slurm runs
        if: matrix.part == 'slurm-test'
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run nightly PARTS=${{ matrix.part }}

  aarch64:
    runs-on: ubuntu-24.04
    container: debian:12  # Ubuntu does not offer its packages for Arm to other machines
    timeout-minutes: 350
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make python3-venv
      - uses: actions/checkout@v4
      - run: .ci/run test-aarch64

  gpu-build:
    runs-on: ubuntu-24.04
    container: nvidia/cuda:13.0.0-devel-ubuntu24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install -y --no-install-recommends make python3-venv
      - run: .ci/run gpu-build ptx

  gpu-oldest:
    runs-on: ubuntu-24.04
    container: nvidia/cuda:12.8.1-devel-ubuntu22.04
    timeout-minutes: 120
    env:
      BYZCCL_HIGHWAY: 'OFF'
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install -y --no-install-recommends make python3-venv
      - run: .ci/run gpu-oldest
