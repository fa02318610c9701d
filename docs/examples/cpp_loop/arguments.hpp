// SPDX-License-Identifier: MIT
// The command line of cpp_loop, and what that of cpp_gpt shares with it.

#pragma once

#include <c10/core/DeviceType.h>

#include <algorithm>
#include <charconv>
#include <cstdint>
#include <filesystem>
#include <initializer_list>
#include <optional>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

namespace example {

inline constexpr std::string_view kUsage = R"(
usage: cpp_loop [faults|attackers|krum|brute|bulyan] [cpu|cuda] [FOLDER] [OPTION...]
  FOLDER         keeps the run log and the checkpoints, from which the next run resumes
  --fault=NAME   attacker (the default), device, flip, ruin, all or none
  --steps=N      trains until the next multiple of N steps (300)
  --data=FOLDER  has the four idx files of Fashion-MNIST)";

struct Arguments {
  std::string defence = "faults";
  std::optional<c10::DeviceType> device;
  std::filesystem::path folder;
  std::string fault = "attacker";
  std::int64_t steps = 300;
  std::filesystem::path data;
};

[[noreturn]] inline void refuse(const std::string& word) {
  throw std::invalid_argument("invalid argument: " + word);
}

inline std::string one_of(const std::string& word, std::initializer_list<std::string_view> words) {
  if (std::ranges::find(words, word) == words.end()) refuse(word);
  return word;
}

inline std::int64_t number_from(std::int64_t least, const std::string& word) {
  std::int64_t number = -1;
  const char* const end = word.data() + word.size();
  if (std::from_chars(word.data(), end, number).ptr != end || number < least) refuse(word);
  return number;
}

inline Arguments parse_arguments(int argc, char** argv) try {
  Arguments arguments;
  std::vector<std::string> positional;
  for (const std::string& word : std::vector<std::string>(argv + 1, argv + argc)) {
    const std::string value = word.substr(word.find('=') + 1);
    if (word.starts_with("--fault=")) {
      arguments.fault = one_of(value, {"attacker", "device", "flip", "ruin", "all", "none"});
    } else if (word.starts_with("--steps=")) {
      arguments.steps = number_from(1, value);
    } else if (word.starts_with("--data=")) {
      arguments.data = value;
    } else if (word.starts_with('-') || positional.size() == 3) {
      refuse(word);
    } else {
      positional.push_back(word);
    }
  }
  if (!positional.empty())
    arguments.defence = one_of(positional[0], {"faults", "attackers", "krum", "brute", "bulyan"});
  if (positional.size() > 1)
    arguments.device = one_of(positional[1], {"cpu", "cuda"}) == "cpu" ? c10::kCPU : c10::kCUDA;
  if (positional.size() > 2) arguments.folder = positional[2];
  return arguments;
} catch (const std::invalid_argument& error) {
  throw std::invalid_argument(error.what() + std::string(kUsage));
}

}  // namespace example
