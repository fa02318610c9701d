// SPDX-License-Identifier: MIT
#include <byzccl/fingerprint.hpp>

#include "csrc/device/cpu/loops.hpp"

void byzccl::verification::add_fingerprint(const Piece& piece, Fingerprint& out) {
  if (piece.count == 0) return;
  piece.with_type([&]<class T>(Type<T>) {
    cpu::parallel(piece.cells(), piece.count, [&](std::int64_t item) {
      const int cell = piece.first_cell() + static_cast<int>(item);
      out.cells[cell] = out.cells[cell] + add_elements<T>(piece, cell, 0, 1);
    });
  });
}
