// SPDX-License-Identifier: MIT
// The library's exceptions (see also recovery_errors.hpp and transport.hpp).
// docs/reference/errors.md says which of them leave a communicator usable. A Byzantine value (NaN,
// Inf, 1e30) is data and never throws.

#pragma once

#include <cstdint>
#include <locale>
#include <sstream>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

namespace byzccl {

/// Base of everything that the library throws.
class Error : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

/// A usage error, detected before any data is sent. The message states the violated bound and the
/// actual values.
class InvalidArgument : public Error {
 public:
  using Error::Error;
};

/// Ranks made calls with different rules, dtypes, counts or steps. Thrown on every rank; the
/// message lists each value with the ranks that sent it. No payload was used.
class MismatchError : public Error {
 public:
  using Error::Error;
};

/// Ranks died, stopped responding or violated the protocol. All ranks that can still communicate
/// blame the same suspects, unless the error is contested().
class TransportError : public Error {
 public:
  explicit TransportError(const std::string& message, std::vector<int> suspects = {},
                          bool contested = false)
      : Error(message), suspects_(std::move(suspects)), contested_(contested) {}
  /// The ranks blamed for the failure, ascending; empty if none can be identified.
  const std::vector<int>& suspects() const noexcept { return suspects_; }
  /// Whether the decision of the other ranks contradicts what this rank observed. The message then
  /// shows both, and suspects() has the ranks that this rank blames, which never include itself.
  bool contested() const noexcept { return contested_; }

 private:
  std::vector<int> suspects_;
  bool contested_;
};

/// A Node (node.hpp) did not receive enough vectors of a step in time, or no longer can. The node
/// stays usable. The error lists the sources whose vectors did not arrive.
class QuorumError : public Error {
 public:
  struct Ranks {
    std::vector<int> missing = {};  ///< nothing has arrived yet for this step or a later one
    std::vector<int> passed = {};   ///< can no longer arrive: a later step arrived or was collected
    std::vector<int> gone = {};     ///< closed the connection, or was disconnected
  };

  QuorumError(const std::string& message, Ranks ranks, std::int64_t next_step, bool timed_out)
      : Error(message), ranks_(std::move(ranks)), next_step_(next_step), timed_out_(timed_out) {}
  /// Each list is in ascending order.
  const std::vector<int>& missing() const noexcept { return ranks_.missing; }
  const std::vector<int>& passed() const noexcept { return ranks_.passed; }
  const std::vector<int>& gone() const noexcept { return ranks_.gone; }
  /// The step at which to resume after falling behind: the highest step that a quorum of sources
  /// has reached, and at least the next one. Malicious ranks cannot inflate it unless they form a
  /// quorum.
  std::int64_t next_step() const noexcept { return next_step_; }
  /// Whether the deadline passed. If false, the error was thrown early because the step can no
  /// longer complete.
  bool timed_out() const noexcept { return timed_out_; }

 private:
  Ranks ranks_;
  std::int64_t next_step_;
  bool timed_out_;
};

/// A CUDA runtime call failed. The message contains the call and the runtime's error string.
class CudaError : public Error {
 public:
  using Error::Error;
};

/// An NCCL call failed. The message contains the call and NCCL's error string.
class NcclError : public Error {
 public:
  using Error::Error;
};

/// Prints the arguments one after another into a string. It ignores the program's locale, because
/// many of these texts are paths or keys, or are parsed again.
template <class... Parts>
std::string concat(const Parts&... parts) {
  std::ostringstream out;
  out.imbue(std::locale::classic());
  (out << ... << parts);
  return out.str();
}

[[noreturn]] void throw_invalid_argument(const std::string& message);

}  // namespace byzccl

/// Throws InvalidArgument with the given parts as its message unless `condition` holds.
#define BYZCCL_CHECK(condition, ...) \
  if (!(condition)) ::byzccl::throw_invalid_argument(::byzccl::concat(__VA_ARGS__))
