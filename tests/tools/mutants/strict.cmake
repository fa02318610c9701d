# SPDX-License-Identifier: MIT
# For the kernels with mutants: reads past an array, or of memory that nobody wrote, show. gcc
# otherwise takes it that no loop goes past its array, and drops the mutants that do.
cmake_language(
  DEFER CALL target_compile_options gpu_on_cpu PRIVATE
  -fno-aggressive-loop-optimizations -ftrivial-auto-var-init=pattern
  -fsanitize=bounds -fsanitize-undefined-trap-on-error)
# An index that may be one too far is warned of, and warnings are errors.
cmake_language(DEFER CALL target_compile_options gpu_on_cpu PRIVATE -w)
