# SPDX-License-Identifier: MIT
# The checks that need GPUs. They run only on request, so that a pull request cannot run code on the
# self-hosted runner. The runner needs the label "gpu", a driver, and nvcc of torch's CUDA version.
name: GPU

on:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: gpu

jobs:
  gpu:
    runs-on: [self-hosted, linux, gpu]
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      # Without a GPU the suite would pass on the emulator.
      - run: nvidia-smi
      - id: build
        run: make package BYZCCL_CUDA=ON
      - run: >-
          mkdir -p out/gpu &&
          .venv/bin/torchrun --standalone --nproc-per-node gpu
          -m byzccl doctor --selftest --out out/gpu/selftest.json
      - if: ${{ !cancelled() && steps.build.outcome == 'success' }}
        run: make gpu-suite ARGS="--torch --budget 3600"
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: gpu-results
          path: out/gpu
