// SPDX-License-Identifier: MIT
// The instruction sets that the kernels are built for. Each file includes this once, before
// Highway.

#pragma once

// This leaves AVX-512 (and its Zen 4 variant if Highway has one), AVX2, SSE4, NEON and the
// baseline. Scalable vectors are excluded because the kernels keep vectors in arrays.
#define HWY_DISABLED_TARGETS \
  (HWY_SSSE3 | HWY_AVX3_DL | HWY_SVE | HWY_SVE2 | HWY_SVE_256 | HWY_SVE2_128 | HWY_RVV)
