// SPDX-License-Identifier: MIT
// The operators of ncclRedOpCreatePreMulSum(), for both NCCL emulators.

#pragma once

#include <nccl.h>

#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstring>
#include <map>
#include <span>
#include <utility>

namespace cuda_on_cpu {

/// As in NCCL, an operator belongs to one communicator and one type.
class PreMulSums {
 public:
  ncclResult_t create(ncclRedOp_t* op, const void* scalar, ncclDataType_t type) {
    *op = static_cast<ncclRedOp_t>(next_++);
    operators_[*op] = {scalar, type};
    return ncclSuccess;
  }
  ncclResult_t destroy(ncclRedOp_t op) {
    return operators_.erase(op) == 1 ? ncclSuccess : ncclInvalidArgument;
  }
  /// Returns null unless `op` is one of these operators, and has that type.
  const void* scalar_of(int op, int type) const {
    const auto found = operators_.find(op);
    const bool fits = found != operators_.end() && found->second.second == type;
    return fits ? found->second.first : nullptr;
  }

 private:
  std::map<int, std::pair<const void*, int>> operators_;
  int next_ = ncclNumOps;
};

/// Call it when the collective runs. The scalar and the products have the type T.
template <class T>
void premultiply(std::span<std::byte> x, const void* scalar) {
  T factor;
  std::memcpy(&factor, scalar, sizeof(T));
  for (std::size_t at = 0; at < x.size(); at += sizeof(T)) {
    T value;
    std::memcpy(&value, &x[at], sizeof(T));
    value = byzccl::narrow<T>(byzccl::widen(factor) * byzccl::widen(value));
    std::memcpy(&x[at], &value, sizeof(T));
  }
}

}  // namespace cuda_on_cpu
