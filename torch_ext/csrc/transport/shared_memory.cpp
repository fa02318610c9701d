// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/transport/shared_memory.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <byzccl/error.hpp>
#include <cstring>
#include <filesystem>
#include <random>
#include <string>
#include <system_error>
#include <utility>

#include "csrc/base/environment.hpp"

namespace byzccl::torch {
namespace {

/// A message takes whole blocks. A shorter one costs less in the closing piece.
constexpr std::size_t kBlockBytes = std::size_t{64} << 10;
/// A segment holds two messages of the default `chunk_bytes`.
constexpr std::size_t kBlocks = 128;
/// This is F_SEAL_FUTURE_WRITE, which older C libraries lack.
constexpr int kSealFutureWrite = 0x0010;
/// Nobody can shrink a sealed segment, or write to it except through the mapping of its creator.
constexpr int kSeals = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL | kSealFutureWrite;

bool is_shared_memory_enabled() {
  const std::string text = environment_variable("BYZCCL_SHM");
  BYZCCL_CHECK(text.empty() || text == "0" || text == "1",
               "the environment variable BYZCCL_SHM must be 0 or 1, got \"", text.substr(0, 40),
               "\"");
  return text != "0";
}

/// The name includes the network namespace, because ranks in different ones are different hosts to
/// each other, with a network that may be shaped or filtered.
std::string segment_name(int rank, std::uint64_t token) {
  struct stat network {};
  stat("/proc/thread-self/ns/net", &network);
  return concat("byzccl-", network.st_ino, "-", rank, "-", token);
}

/// Closes a file descriptor at the end of its scope.
struct OpenFile {
  explicit OpenFile(int opened) : descriptor(opened) {}
  ~OpenFile() {
    if (descriptor >= 0) close(descriptor);
  }
  OpenFile(const OpenFile&) = delete;
  OpenFile& operator=(const OpenFile&) = delete;

  int descriptor;
};

}  // namespace

/// The layout of a segment.
struct SharedMemory::Segment {
  /// What the segment's owner tells one peer about that peer's segment.
  struct Receipts {
    std::atomic<std::uint64_t> is_attached;
    /// For each block, this is the number of the last message that was read from there.
    std::array<std::atomic<std::uint64_t>, kBlocks> read;
  };
  static_assert(std::atomic<std::uint64_t>::is_always_lock_free);

  /// An entry for each rank of the range follows the blocks.
  Receipts& receipts_for(int rank, RankRange ranks) {
    return reinterpret_cast<Receipts*>(this + 1)[rank - ranks.first];
  }

  std::array<std::byte, kBlocks * kBlockBytes> blocks;
};

void SharedMemory::Unmap::operator()(Segment* segment) const noexcept {
  if (getpid() == process) munmap(segment, bytes);
}

SharedMemory::SharedMemory(int rank, RankRange ranks) : rank_(rank), ranks_(ranks) {
  if (is_shared_memory_enabled() && ranks.count > 1) create();
}

SharedMemory::~SharedMemory() {
  if (own_) close(id_.descriptor);
}

std::size_t SharedMemory::segment_bytes() const {
  return sizeof(Segment) + static_cast<std::size_t>(ranks_.count) * sizeof(Segment::Receipts);
}

SharedMemory::Mapping SharedMemory::map(int descriptor, int protection) const {
  void* const memory = mmap(nullptr, segment_bytes(), protection, MAP_SHARED, descriptor, 0);
  if (memory == MAP_FAILED) return nullptr;
  // A data loader's workers would otherwise keep the segments of a closed communicator alive.
  madvise(memory, segment_bytes(), MADV_DONTFORK);
  return {static_cast<Segment*>(memory), Unmap{segment_bytes(), getpid()}};
}

/// Unlike a file in /dev/shm, a memfd has no size limit in a container, and it ends with its users.
void SharedMemory::create() {
  rlimit file_size{};  // Exceeding this limit would end the process with SIGXFSZ.
  if (getrlimit(RLIMIT_FSIZE, &file_size) != 0 || file_size.rlim_cur < segment_bytes()) return;
  std::random_device random;
  const std::uint64_t token = std::uint64_t{random()} << 32 | random();
  OpenFile file(memfd_create(segment_name(rank_, token).c_str(), MFD_CLOEXEC | MFD_ALLOW_SEALING));
  // If the pages were allocated only on first use, a lack of memory would raise SIGBUS.
  if (fallocate(file.descriptor, 0, 0, static_cast<off_t>(segment_bytes())) != 0) return;
  Mapping mapping = map(file.descriptor, PROT_READ | PROT_WRITE);
  if (!mapping || fcntl(file.descriptor, F_ADD_SEALS, kSeals) != 0) return;
  own_ = std::move(mapping);
  id_ = {.process = getpid(), .descriptor = std::exchange(file.descriptor, -1), .token = token};
}

/// The numbers of a peer on another host may denote any file here, so the file is opened only after
/// its name has matched.
SharedMemory::Mapping SharedMemory::attach(int peer, const wire::SegmentId& id) const {
  const std::string theirs = concat("/proc/", id.process, "/fd/", id.descriptor);
  const OpenFile unopened(open(theirs.c_str(), O_PATH | O_CLOEXEC));
  const std::string path = concat("/proc/self/fd/", unopened.descriptor);
  std::error_code error;
  const std::string name = std::filesystem::read_symlink(path, error);
  if (name != concat("/memfd:", segment_name(peer, id.token), " (deleted)")) return nullptr;
  const OpenFile file(open(path.c_str(), O_RDONLY | O_CLOEXEC));
  // Reading beyond the end of a mapped file would end this process.
  const int seals = fcntl(file.descriptor, F_GET_SEALS);
  if (seals < 0 || (seals & kSeals) != kSeals) return nullptr;
  if (lseek(file.descriptor, 0, SEEK_END) != static_cast<off_t>(segment_bytes())) return nullptr;
  return map(file.descriptor, PROT_READ);
}

/// Returns the first of so many free blocks, or kBlocks if there are none. It prefers the lowest
/// blocks, which are likely to be in the cache.
std::size_t SharedMemory::find_room(std::size_t blocks) {
  std::erase_if(unread_, [&](const auto& entry) {
    const auto& [block, message] = entry;
    return peers_.at(message.peer)->receipts_for(rank_, ranks_).read[block] == message.number;
  });
  std::size_t first = 0;
  for (const auto& [block, message] : unread_) {
    if (first + blocks <= block) break;
    first = block + message.blocks;
  }
  return first + blocks <= kBlocks ? first : kBlocks;
}

wire::Sharing SharedMemory::write(int peer, std::span<const std::byte> message) {
  if (!ranks_.contains(peer)) return {};
  if (message.size() < kBlockBytes) return {.segment = id_};
  const std::lock_guard lock(mutex_);
  const auto found = peers_.find(peer);
  const bool can_read = found != peers_.end() && found->second &&
                        found->second->receipts_for(rank_, ranks_).is_attached != 0;
  const std::size_t blocks = (message.size() + kBlockBytes - 1) / kBlockBytes;
  const std::size_t first = can_read ? find_room(blocks) : kBlocks;
  if (first == kBlocks) return {.segment = id_};
  unread_.emplace(first, Unread{peer, ++written_, blocks});
  std::memcpy(&own_->blocks[first * kBlockBytes], message.data(), message.size());
  return {.segment = id_, .block = first, .number = written_};
}

bool SharedMemory::read(int peer, const wire::Sharing& sharing, std::span<std::byte> message) {
  if (!own_ || !ranks_.contains(peer) || sharing.segment.process == 0) return !sharing.is_shared();
  const std::lock_guard lock(mutex_);
  const auto [entry, is_new] = peers_.try_emplace(peer);
  Mapping& theirs = entry->second;
  if (is_new) theirs = attach(peer, sharing.segment);
  if (!theirs) return !sharing.is_shared();
  Segment::Receipts& receipts = own_->receipts_for(peer, ranks_);
  if (is_new) receipts.is_attached = 1;
  if (!sharing.is_shared()) return true;
  if (sharing.block >= kBlocks || message.size() > (kBlocks - sharing.block) * kBlockBytes) {
    return false;
  }
  std::memcpy(message.data(), &theirs->blocks[sharing.block * kBlockBytes], message.size());
  receipts.read[sharing.block] = sharing.number;
  return true;
}

}  // namespace byzccl::torch
