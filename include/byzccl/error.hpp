// SPDX-License-Identifier: MIT
// Every exception of the library. docs/reference/errors.md says which of them leave a communicator
// usable. A Byzantine value (NaN, Inf, 1e30) is data and never throws.

#pragma once

#include <cstdint>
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

/// The caller made a mistake. Found before any data moves; the message has the bound and the
/// numbers.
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

/// Ranks died, fell silent or broke the protocol. All ranks that can still communicate name the
/// same suspects, unless the error is contested().
class TransportError : public Error {
 public:
  explicit TransportError(const std::string& message, std::vector<int> suspects = {},
                          bool contested = false)
      : Error(message), suspects_(std::move(suspects)), contested_(contested) {}
  /// Ranks held responsible, ascending; empty if nobody can be named.
  const std::vector<int>& suspects() const noexcept { return suspects_; }
  /// Whether the verdict of the other ranks contradicts what this rank saw. The message then shows
  /// both, and suspects() has the ranks that this rank blames, which never include itself.
  bool contested() const noexcept { return contested_; }

 private:
  std::vector<int> suspects_;
  bool contested_;
};

/// A node (node.hpp) did not get enough vectors of a step in time, or no longer can. The node
/// itself goes on. Lists the sources whose vector has not come:
class QuorumError : public Error {
 public:
  struct Ranks {
    std::vector<int> missing = {};  ///< nothing of this step or a later one has come yet
    std::vector<int> passed = {};   ///< it cannot come any more: a later one came or was collected
    std::vector<int> gone = {};     ///< closed the connection, or was cut off
  };

  QuorumError(const std::string& message, Ranks ranks, std::int64_t next_step, bool timed_out)
      : Error(message), ranks_(std::move(ranks)), next_step_(next_step), timed_out_(timed_out) {}
  /// Each ascending.
  const std::vector<int>& missing() const noexcept { return ranks_.missing; }
  const std::vector<int>& passed() const noexcept { return ranks_.passed; }
  const std::vector<int>& gone() const noexcept { return ranks_.gone; }
  /// Where to go on after falling behind: the highest step that a quorum of sources has reached,
  /// and at least the next one. Fewer liars than a quorum cannot lead a node astray.
  std::int64_t next_step() const noexcept { return next_step_; }
  /// Whether the deadline has passed. Otherwise the step can no longer complete, which is thrown at
  /// once.
  bool timed_out() const noexcept { return timed_out_; }

 private:
  Ranks ranks_;
  std::int64_t next_step_;
  bool timed_out_;
};

/// The CUDA runtime refused a call. The message has the call and the runtime's own text.
class CudaError : public Error {
 public:
  using Error::Error;
};

/// NCCL refused a call. The message has the call and NCCL's own text.
class NcclError : public Error {
 public:
  using Error::Error;
};

/// Prints the arguments one after another into a string.
template <class... Parts>
std::string concat(const Parts&... parts) {
  std::ostringstream out;
  (out << ... << parts);
  return out.str();
}

[[noreturn]] void throw_invalid_argument(const std::string& message);

}  // namespace byzccl

/// Throws InvalidArgument with the given parts as its message unless `condition` holds.
#define BYZCCL_CHECK(condition, ...) \
  if (!(condition)) ::byzccl::throw_invalid_argument(::byzccl::concat(__VA_ARGS__))
