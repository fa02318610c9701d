// SPDX-License-Identifier: MIT
#include "csrc/faults/store_text.hpp"

namespace byzccl::collective {

std::string cut(std::string text, std::size_t most) {
  if (text.size() <= most) return text;
  // Such a byte continues a character.
  while (most > 0 && (text[most] & 0xC0) == 0x80) --most;
  text.resize(most);
  return text;
}

}  // namespace byzccl::collective
