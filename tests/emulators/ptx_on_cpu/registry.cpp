// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/registry.hpp"

#include <algorithm>
#include <cstdlib>
#include <deque>
#include <map>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>

#include "ptx_on_cpu/fat_binary.hpp"
#include "ptx_on_cpu/parse.hpp"
#include "ptx_on_cpu/weaken.hpp"

namespace ptx_on_cpu {
namespace {

struct Registry {
  std::mutex mutex;
  std::deque<std::string> texts;
  std::map<std::string, std::string_view> texts_by_kernel;
  std::map<const void*, std::string> names;
  std::map<std::string, Kernel> kernels;
};

Registry& registry() {
  static Registry all;
  return all;
}

void weaken_as_asked(Kernel& kernel) {
  const char* const asked = std::getenv("PTX_WEAKEN");
  if (asked == nullptr) return;
  const std::string_view text = asked;
  const std::size_t end = std::min(text.find(' '), text.size());
  if (kernel.name.find(text.substr(0, end)) == std::string::npos) return;
  weaken(kernel, std::string(text.substr(end)));
}

}  // namespace

void add_kernels(const void* fat_binary) {
  const std::lock_guard lock(registry().mutex);
  const std::string& text = registry().texts.emplace_back(ptx_of(fat_binary));
  registry().texts_by_kernel.merge(find_kernels(text));
}

void name_kernel(const void* function, const char* kernel) {
  const std::lock_guard lock(registry().mutex);
  registry().names[function] = kernel;
}

const Kernel& kernel_of(const void* function) {
  const std::lock_guard lock(registry().mutex);
  const std::string& name = registry().names.at(function);
  const auto known = registry().kernels.find(name);
  if (known != registry().kernels.end()) return known->second;
  Kernel kernel = parse_kernel(name, registry().texts_by_kernel.at(name));
  weaken_as_asked(kernel);
  return registry().kernels.emplace(name, std::move(kernel)).first->second;
}

}  // namespace ptx_on_cpu
