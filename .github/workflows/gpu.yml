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
      - run: make gpu-report ARGS=all
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: gpu-results
          path: out/gpu
