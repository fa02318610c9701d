// SPDX-License-Identifier: MIT
// A FetchDetails for Python, where a traceback may keep it beyond the merge.

#pragma once

#include <pybind11/pybind11.h>

#include <byzccl/error.hpp>
#include <memory>
#include <optional>
#include <string_view>

#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch {

struct BoundFetch {
  pybind11::object call(int rank) const {
    const auto alive = fetch.lock();
    BYZCCL_CHECK(alive, "the merge has ended");
    std::optional<std::string_view> details;
    {
      const pybind11::gil_scoped_release release;
      details = (*alive)(rank);
    }
    return details ? pybind11::object(pybind11::bytes(*details)) : pybind11::none();
  }

  std::weak_ptr<FetchDetails> fetch;
};

}  // namespace byzccl::torch
