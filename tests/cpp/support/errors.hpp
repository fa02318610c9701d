// SPDX-License-Identifier: MIT
// Catches the error of a call, for tests that examine it or run outside the main thread.

#pragma once

#include <exception>
#include <functional>
#include <optional>
#include <string>

namespace byzccl::test {

/// The error that fn throws, if it does. Other kinds of errors pass through.
template <class Kind>
std::optional<Kind> thrown_by(const std::function<void()>& fn) {
  try {
    fn();
  } catch (const Kind& error) {
    return error;
  }
  return std::nullopt;
}

/// The message of the Error that fn throws; "" if none.
template <class Kind>
std::string message_of(const std::function<void()>& fn) {
  try {
    fn();
  } catch (const Kind& error) {
    return error.what();
  } catch (const std::exception& error) {
    return std::string("another kind of error: ") + error.what();
  }
  return "";
}

}  // namespace byzccl::test
