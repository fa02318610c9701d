// SPDX-License-Identifier: MIT
// The calls of NCCL that move data among processes. Each rank sends its data straight to every rank
// that needs it.

#include <algorithm>
#include <byzccl/dtype.hpp>
#include <cstdint>
#include <cstring>
#include <type_traits>
#include <utility>
#include <vector>

#include "torch_on_cpu/communicator.hpp"

namespace torch_on_cpu {
namespace {

constexpr int kAllRanks = -1;
constexpr std::size_t kChunkElements = std::size_t{1} << 18;
enum Operation { kSum, kProduct, kMax, kMin, kAverage };  // as in ncclRedOp_t

/// Calls f(byzccl::Type<T>{}) with the element type that NCCL numbers `type`.
template <class F>
auto with_type(int type, const F& f) {
  switch (type) {
    case 0:
      return f(byzccl::Type<std::int8_t>{});
    case 1:
      return f(byzccl::Type<std::uint8_t>{});
    case 2:
      return f(byzccl::Type<std::int32_t>{});
    case 3:
      return f(byzccl::Type<std::uint32_t>{});
    case 4:
      return f(byzccl::Type<std::int64_t>{});
    case 5:
      return f(byzccl::Type<std::uint64_t>{});
    case ncclFloat16:
      return f(byzccl::Type<byzccl::Float16>{});
    case ncclFloat32:
      return f(byzccl::Type<float>{});
    case ncclFloat64:
      return f(byzccl::Type<double>{});
    case ncclBfloat16:
      return f(byzccl::Type<byzccl::BFloat16>{});
    default:  // the two 8-bit floating-point types, which can only be moved
      return f(byzccl::Type<std::uint8_t>{});
  }
}

std::size_t bytes_of(std::size_t count, int type) {
  return count * with_type(type, []<class T>(byzccl::Type<T>) { return sizeof(T); });
}

std::byte* row_of(const void* rows, int row, std::size_t bytes) {
  return static_cast<std::byte*>(const_cast<void*>(rows)) + row * bytes;
}

/// As in NCCL, each partial result is rounded to the element type.
template <class T>
T combine(T a, T b, int op, int divisor) {
  if constexpr (std::is_arithmetic_v<T>) {
    if (op == kMax || op == kMin) return op == kMax ? std::max(a, b) : std::min(a, b);
    return static_cast<T>((op == kProduct ? a * b : a + b) / static_cast<T>(divisor));
  } else {
    return byzccl::narrow<T>(combine(byzccl::widen(a), byzccl::widen(b), op, divisor));
  }
}

struct Reduction {
  const void* from;
  void* to;
  std::size_t count;
  int op;
  int root;       ///< the rank that gets the result, or kAllRanks
  bool scatters;  ///< `from` has a row for each rank

  template <class T>
  void run(Mesh& mesh, const void* scalar) const {
    const int n = mesh.size();
    const std::size_t bytes = count * sizeof(T);
    const bool receives = root == kAllRanks || root == mesh.rank();
    std::vector<std::byte> products;
    if constexpr (!std::is_integral_v<T>) {
      if (scalar != nullptr) {
        products.assign(row_of(from, 0, bytes), row_of(from, scatters ? n : 1, bytes));
        cuda_on_cpu::premultiply<T>(products, scalar);
      }
    }
    const void* const sent = products.empty() ? from : products.data();
    std::size_t first = 0;
    do {  // A rank holds one chunk of each peer at a time, and not whole vectors.
      const std::size_t chunk = std::min(count - first, kChunkElements);
      const std::size_t offset = first * sizeof(T);
      const std::size_t part = chunk * sizeof(T);
      std::vector<T> rows(receives ? n * chunk : 0);
      std::vector<Message> messages;
      for (int peer = 0; peer < n; ++peer) {
        if (root == kAllRanks || root == peer)
          messages.push_back({true, peer, row_of(sent, scatters ? peer : 0, bytes) + offset, part});
        if (receives) messages.push_back({false, peer, row_of(rows.data(), peer, part), part});
      }
      mesh.move(messages);
      first += chunk;
      if (rows.empty()) continue;
      for (int peer = 1; peer < n; ++peer) {
        const int divisor = op == kAverage && peer == n - 1 ? n : 1;
        for (std::size_t i = 0; i < chunk; ++i)
          rows[i] = combine(rows[i], rows[peer * chunk + i], op, divisor);
      }
      std::memcpy(static_cast<std::byte*>(to) + offset, rows.data(), part);
    } while (first < count);
  }

  ncclResult_t launch(const char* call, int type, ncclComm_t comm, cudaStream_t stream) const {
    const void* const scalar = comm->pre_mul_sums.scalar_of(op, type);
    if (type > ncclBfloat16 || (op > kAverage && scalar == nullptr))
      return refuse("the emulator lacks this reduction");
    return comm->launch(call, stream, [*this, type, scalar](Mesh& mesh) {
      with_type(type, [&]<class T>(byzccl::Type<T>) { run<T>(mesh, scalar); });
    });
  }
};

ncclResult_t launch(const char* call, std::vector<Message> messages, ncclComm_t comm,
                    cudaStream_t stream) {
  return comm->launch(call, stream, [all = std::move(messages)](Mesh& mesh) { mesh.move(all); });
}

/// Every rank gets a row from each. With `scatters`, `from` has another row for each rank.
ncclResult_t gather(const char* call, bool scatters, const void* from, void* to, std::size_t bytes,
                    ncclComm_t comm, cudaStream_t stream) {
  std::vector<Message> messages;
  for (int peer = 0; peer < comm->mesh->size(); ++peer) {
    messages.push_back({true, peer, row_of(from, scatters ? peer : 0, bytes), bytes});
    messages.push_back({false, peer, row_of(to, peer, bytes), bytes});
  }
  return launch(call, std::move(messages), comm, stream);
}

/// The sends and receives of this thread since ncclGroupStart(). Collectives do not wait for the
/// end of their group.
struct Group {
  int depth = 0;
  ncclComm_t comm = nullptr;
  cudaStream_t stream = nullptr;
  std::vector<Message> messages;
};
thread_local Group group;

ncclResult_t add_to_group(const Message& message, ncclComm_t comm, cudaStream_t stream) {
  if (group.comm != nullptr && (group.comm != comm || group.stream != stream))
    return refuse("the emulator lacks groups of two communicators or streams");
  ncclGroupStart();
  comm->peers.insert(message.peer);
  group.comm = comm;
  group.stream = stream;
  group.messages.push_back(message);
  return ncclGroupEnd();
}

}  // namespace

// Only torch makes these calls, so the emulator's nccl.h lacks them.

extern "C" ncclResult_t ncclReduce(const void* from, void* to, std::size_t count, int type, int op,
                                   int root, ncclComm_t comm, cudaStream_t stream) {
  return Reduction{from, to, count, op, root, false}.launch("ncclReduce", type, comm, stream);
}

extern "C" ncclResult_t ncclAlltoAll(const void* from, void* to, std::size_t count, int type,
                                     ncclComm_t comm, cudaStream_t stream) {
  return gather("ncclAlltoAll", true, from, to, bytes_of(count, type), comm, stream);
}

extern "C" ncclResult_t ncclBroadcast(const void* from, void* to, std::size_t count, int type,
                                      int root, ncclComm_t comm, cudaStream_t stream) {
  const std::size_t bytes = bytes_of(count, type);
  std::vector<Message> messages{{false, root, to, bytes}};
  for (int peer = 0; root == comm->mesh->rank() && peer < comm->mesh->size(); ++peer)
    messages.push_back({true, peer, row_of(from, 0, bytes), bytes});
  return launch("ncclBroadcast", std::move(messages), comm, stream);
}

extern "C" ncclResult_t ncclBcast(void* data, std::size_t count, int type, int root,
                                  ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

}  // namespace torch_on_cpu

using torch_on_cpu::bytes_of;
using torch_on_cpu::group;
using torch_on_cpu::kAllRanks;
using torch_on_cpu::Reduction;

ncclResult_t ncclGroupStart() {
  ++group.depth;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (--group.depth > 0 || group.comm == nullptr) return ncclSuccess;
  auto [depth, comm, stream, messages] = std::exchange(group, {});
  return torch_on_cpu::launch("ncclSend and ncclRecv", std::move(messages), comm, stream);
}

ncclResult_t ncclSend(const void* data, std::size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return torch_on_cpu::add_to_group({true, peer, const_cast<void*>(data), bytes_of(count, type)},
                                    comm, stream);
}

ncclResult_t ncclRecv(void* data, std::size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return torch_on_cpu::add_to_group({false, peer, data, bytes_of(count, type)}, comm, stream);
}

ncclResult_t ncclAllGather(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  return torch_on_cpu::gather("ncclAllGather", false, from, to, bytes_of(count, type), comm,
                              stream);
}

ncclResult_t ncclAllReduce(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return Reduction{from, to, count, op, kAllRanks, false}.launch("ncclAllReduce", type, comm,
                                                                 stream);
}

ncclResult_t ncclReduceScatter(const void* from, void* to, std::size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return Reduction{from, to, count, op, kAllRanks, true}.launch("ncclReduceScatter", type, comm,
                                                                stream);
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t comm) {
  int version = 0;
  ncclGetVersion(&version);
  if (version >= 23100) return ncclInvalidUsage;  // The real one may silently ignore the scalar.
  if (residence != ncclScalarDevice) {  // NCCL reads a scalar on the host during this call.
    void* const copy = &comm->host_scalars.emplace_back();
    torch_on_cpu::with_type(
        type, [&]<class T>(byzccl::Type<T>) { std::memcpy(copy, scalar, sizeof(T)); });
    scalar = copy;
  }
  return comm->pre_mul_sums.create(op, scalar, type);
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t op, ncclComm_t comm) {
  return comm->pre_mul_sums.destroy(op);
}
