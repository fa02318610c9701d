// SPDX-License-Identifier: MIT
// Holds all of Catch2 version 2, which is compiled once, and the default main() of test programs.

#define CATCH_CONFIG_RUNNER
#include "catch.hpp"

int byzccl::test::run_tests(int argc, char** argv) { return Catch::Session().run(argc, argv); }

[[gnu::weak]] int main(int argc, char** argv) { return byzccl::test::run_tests(argc, argv); }
