// SPDX-License-Identifier: MIT
// How a rank introduces itself in a meeting: "cuda node-17 GPU-ab12", or with several ranks in a
// voter "cuda/8 node-17 GPU-ab12".

#include "arrival.hpp"

#include <algorithm>
#include <cstddef>

namespace byzccl::torch {
namespace {

constexpr std::size_t kLongestMachine = 200;

bool is_device_name(const std::string& text) {
  return !text.empty() && text.size() < 32 &&
         std::all_of(text.begin(), text.end(), [](char c) { return c >= 'a' && c <= 'z'; });
}

}  // namespace

std::string to_text(const Arrival& arrival) {
  return arrival.device + (arrival.voter.empty() ? "" : "/") + arrival.voter + ' ' +
         arrival.machine;
}

std::optional<Arrival> read_arrival(const std::string& text) {
  const std::size_t space = std::min(text.find(' '), text.size());
  const std::size_t slash = std::min(text.find('/'), space);
  Arrival arrival{text.substr(0, slash), text.substr(std::min(space + 1, text.size()))};
  if (slash < space) arrival.voter = text.substr(slash + 1, space - slash - 1);
  if (!is_device_name(arrival.device)) return std::nullopt;
  for (std::string* const words : {&arrival.machine, &arrival.voter}) {
    words->resize(std::min(words->size(), kLongestMachine));
    std::replace_if(words->begin(), words->end(), [](char c) { return c < ' ' || c > '~'; }, '?');
  }
  return arrival;
}

}  // namespace byzccl::torch
