// SPDX-License-Identifier: MIT
#include "benchmarks/common/machine.hpp"

#include <byzccl/cpu.hpp>
#include <byzccl/version.hpp>
#include <fstream>
#include <thread>

#include "csrc/device/cpu/pairwise_distances.hpp"

namespace byzccl::bench {
namespace {

std::string processor() {
  std::ifstream file("/proc/cpuinfo");
  for (std::string line; std::getline(file, line);) {
    if (line.starts_with("model name")) return line.substr(line.find(':') + 2);
  }
  return "unknown";
}

}  // namespace

Facts machine_facts() {
  return {{"processor", processor()},       {"cores", std::thread::hardware_concurrency()},
          {"threads", threads()},           {"instructions", std::string(cpu::target_name())},
          {"compiler", "g++ " __VERSION__}, {"byzccl", BYZCCL_VERSION}};
}

}  // namespace byzccl::bench
