// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/host_words.hpp"

#include <cstddef>
#include <mutex>
#include <vector>

#include "csrc/device/cuda/owners.hpp"

namespace byzccl::cuda {
namespace {

struct HostWords {
  std::mutex mutex;
  std::vector<unsigned*> free;

  void add_page() {
    constexpr std::size_t kWords = 1024;
    const BesideCaptures beside;
    void* memory = nullptr;
    check(cudaHostAlloc(&memory, kWords * sizeof(unsigned), cudaHostAllocDefault), "cudaHostAlloc");
    for (std::size_t i = 0; i < kWords; ++i) free.push_back(static_cast<unsigned*>(memory) + i);
  }
};

HostWords& host_words() {
  static auto& the_words = *new HostWords;  // never destroyed: owners may outlive main
  return the_words;
}

}  // namespace

unsigned* take_host_word() {
  HostWords& words = host_words();
  const std::lock_guard lock(words.mutex);
  if (words.free.empty()) words.add_page();
  unsigned* const word = words.free.back();
  words.free.pop_back();
  *word = 0;
  return word;
}

void give_back_host_word(unsigned* word) {
  const std::lock_guard lock(host_words().mutex);
  host_words().free.push_back(word);
}

}  // namespace byzccl::cuda
