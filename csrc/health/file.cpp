// SPDX-License-Identifier: MIT
#include "csrc/health/file.hpp"

#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cerrno>
#include <system_error>
#include <utility>

namespace byzccl::health {
namespace {

/// It does not repeat a call that a signal has interrupted. Only a pipe blocks in that way, perhaps
/// for ever, and Python must get to run its handlers.
template <class Call>
auto system_call(const Call& call, const std::filesystem::path& path = {}) {
  const auto result = call();
  if (result >= 0) return result;
  const std::error_code code(errno, std::generic_category());
  throw std::filesystem::filesystem_error("", path, code);
}

int open_flags(File::Mode mode) {
  if (mode == File::Mode::kRead) return O_RDONLY | O_CLOEXEC;
  return (mode == File::Mode::kAppend ? O_WRONLY : O_RDWR) | O_APPEND | O_CREAT | O_CLOEXEC;
}

}  // namespace

File::File(const std::filesystem::path& path, Mode mode)
    : descriptor_(system_call([&] { return ::open(path.c_str(), open_flags(mode), 0666); }, path)) {
}

File::~File() {
  if (descriptor_ >= 0) ::close(descriptor_);
}

File::File(File&& other) noexcept : descriptor_(std::exchange(other.descriptor_, -1)) {}

File& File::operator=(File&& other) noexcept {
  std::swap(descriptor_, other.descriptor_);
  return *this;
}

std::int64_t File::size() const {
  struct stat status {};
  system_call([&] { return ::fstat(descriptor_, &status); });
  return status.st_size;
}

std::string File::read_from(std::int64_t offset, std::int64_t most) const {
  std::string bytes(std::clamp<std::int64_t>(size() - offset, 0, most), '\0');
  std::int64_t done = 0;
  while (done < std::ssize(bytes)) {
    const auto count = system_call(
        [&] { return ::pread(descriptor_, &bytes[done], bytes.size() - done, offset + done); });
    if (count == 0) break;
    done += count;
  }
  bytes.resize(done);
  return bytes;
}

std::size_t File::write_some(std::string_view bytes) {
  return system_call([&] { return ::write(descriptor_, bytes.data(), bytes.size()); });
}

void File::truncate(std::int64_t size) {
  system_call([&] { return ::ftruncate(descriptor_, size); });
}

void File::sync() const {
  system_call([&] { return ::fsync(descriptor_) == 0 || errno == EINVAL ? 0 : -1; });
}

bool File::try_lock() const {
  return ::flock(descriptor_, LOCK_EX | LOCK_NB) == 0 || errno != EWOULDBLOCK;
}

double modified_at(const std::filesystem::path& path) {
  struct stat status {};
  system_call([&] { return ::stat(path.c_str(), &status); }, path);
  return static_cast<double>(status.st_mtim.tv_sec) +
         1e-9 * static_cast<double>(status.st_mtim.tv_nsec);
}

std::string error_text(const std::filesystem::filesystem_error& error) {
  const std::string place = error.path1().empty() ? "" : ": '" + error.path1().string() + "'";
  return concat("[Errno ", error.code().value(), "] ", error.code().message(), place);
}

}  // namespace byzccl::health
