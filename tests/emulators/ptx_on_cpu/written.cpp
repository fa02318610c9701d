// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/written.hpp"

#include <algorithm>

namespace ptx_on_cpu {

namespace {

/// Calls visit(word, mask, done) for each word that covers some of the bytes. `done` is the number
/// of bytes in earlier words.
template <class Visit>
void visit_words(std::size_t first, std::size_t bytes, Visit&& visit) {
  constexpr std::size_t kWord = 64;
  for (std::size_t done = 0; done < bytes;) {
    const std::size_t at = (first + done) % kWord;
    const std::size_t here = std::min(kWord - at, bytes - done);
    visit((first + done) / kWord, ~std::uint64_t{0} >> (kWord - here) << at, done);
    done += here;
  }
}

}  // namespace

bool Written::has(std::size_t first, std::size_t bytes) const {
  bool all = true;
  visit_words(first, bytes, [&](std::size_t word, Bits mask, std::size_t) {
    all = all && (words_[word].load(std::memory_order_relaxed) & mask) == mask;
  });
  return all;
}

void Written::add(std::size_t first, std::size_t bytes) {
  visit_words(first, bytes, [&](std::size_t word, Bits mask, std::size_t) {
    // Most bytes are written more than once, and a load is faster than an atomic update.
    if ((words_[word].load(std::memory_order_relaxed) & mask) != mask) words_[word] |= mask;
  });
}

void Written::copy(std::size_t first, const Written& other, std::size_t from, std::size_t bytes) {
  visit_words(first, bytes, [&](std::size_t word, Bits mask, std::size_t done) {
    const std::size_t source = from + done;
    const std::size_t shift = source % kWord;
    Bits bits = other.words_[source / kWord] >> shift;
    if (shift > 0 && source / kWord + 1 < other.words_.size()) {
      bits |= other.words_[source / kWord + 1] << (kWord - shift);
    }
    bits = bits << (first + done) % kWord & mask;
    words_[word] |= bits;
    words_[word] &= bits | ~mask;
  });
}

}  // namespace ptx_on_cpu
