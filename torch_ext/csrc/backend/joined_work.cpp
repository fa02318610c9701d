// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/backend/forwarding_backend.hpp"

#include <ATen/core/jit_type.h>

#include <algorithm>
#include <chrono>
#include <utility>

namespace byzccl::torch {
namespace {

using std::chrono::milliseconds;
using std::chrono::steady_clock;

class JoinedWork final : public c10d::Work {
 public:
  explicit JoinedWork(std::vector<WorkPtr> works) : works_(std::move(works)) {}

  bool isCompleted() override {
    return std::all_of(works_.begin(), works_.end(),
                       [](const WorkPtr& work) { return work->isCompleted(); });
  }
  bool isSuccess() const override {
    return std::all_of(works_.begin(), works_.end(),
                       [](const WorkPtr& work) { return work->isSuccess(); });
  }
  std::exception_ptr exception() const override {
    for (const WorkPtr& work : works_) {
      if (const std::exception_ptr error = work->exception()) return error;
    }
    return nullptr;
  }
  std::vector<at::Tensor> result() override {
    std::vector<at::Tensor> all;
    for (const WorkPtr& work : works_) {
      for (at::Tensor& tensor : work->result()) all.push_back(std::move(tensor));
    }
    return all;
  }

  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    const auto tensors = c10::ListType::create(c10::TensorType::get());
    c10::List<c10::intrusive_ptr<c10::ivalue::Future>> all(c10::FutureType::create(tensors));
    for (const WorkPtr& work : works_) all.push_back(work->getFuture());
    const auto no_tensors = [](c10::ivalue::Future& done) {
      done.value();  // throws the error of any of them
      return c10::IValue(std::vector<at::Tensor>());
    };
    return c10::collectAll(all)->then(no_tensors, tensors);
  }

  void synchronize() override {
    for (const WorkPtr& work : works_) work->synchronize();
  }
  bool wait(milliseconds timeout) override {
    const auto end = steady_clock::now() + timeout;
    bool all = true;
    for (const WorkPtr& work : works_) {
      const auto left = std::chrono::ceil<milliseconds>(end - steady_clock::now());
      const bool limited = timeout != kNoTimeout;
      all = work->wait(limited ? std::max(left, milliseconds(1)) : kNoTimeout) && all;
    }
    return all;
  }
  void abort() override {
    for (const WorkPtr& work : works_) work->abort();
  }

 private:
  const std::vector<WorkPtr> works_;
};

}  // namespace

WorkPtr join(std::vector<WorkPtr> works) {
  std::erase(works, nullptr);
  if (works.empty()) return nullptr;
  if (works.size() == 1) return works.front();
  return c10::make_intrusive<JoinedWork>(std::move(works));
}

}  // namespace byzccl::torch
