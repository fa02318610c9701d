// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/elastic/optimizer_state.hpp"

#include <ATen/ops/from_blob.h>
#include <c10/util/Type.h>
#include <torch/optim/adagrad.h>
#include <torch/optim/adam.h>
#include <torch/optim/adamw.h>
#include <torch/optim/rmsprop.h>
#include <torch/optim/sgd.h>

#include <cstdint>
#include <typeinfo>
#include <utility>

namespace byzccl::torch {
namespace {

namespace optim = ::torch::optim;

/// Returns false if the type of `state` is unknown.
bool list_state(optim::OptimizerParamState& state, NamedTensors& tensors) {
  const auto add = [&](const char* key, const at::Tensor& tensor) {
    if (tensor.defined()) tensors.emplace_back(key, tensor);
  };
  const auto add_step = [&](std::int64_t& step) {
    add("step", at::from_blob(&step, {}, at::kLong));
  };
  const auto add_moments = [&](auto& adam) {
    add_step(adam.step());
    add("exp_avg", adam.exp_avg());
    add("exp_avg_sq", adam.exp_avg_sq());
    add("max_exp_avg_sq", adam.max_exp_avg_sq());
  };
  if (auto* const adam = dynamic_cast<optim::AdamParamState*>(&state)) {
    add_moments(*adam);
  } else if (auto* const adamw = dynamic_cast<optim::AdamWParamState*>(&state)) {
    add_moments(*adamw);
  } else if (auto* const adagrad = dynamic_cast<optim::AdagradParamState*>(&state)) {
    add_step(adagrad->step());
    add("sum", adagrad->sum());
  } else if (auto* const rmsprop = dynamic_cast<optim::RMSpropParamState*>(&state)) {
    add_step(rmsprop->step());
    add("square_avg", rmsprop->square_avg());
    add("momentum_buffer", rmsprop->momentum_buffer());
    add("grad_avg", rmsprop->grad_avg());
  } else if (auto* const sgd = dynamic_cast<optim::SGDParamState*>(&state)) {
    add("momentum_buffer", sgd->momentum_buffer());
  } else {
    return false;
  }
  return true;
}

}  // namespace

std::vector<OptimizedParameter> parameters_of(optim::Optimizer& optimizer) {
  std::vector<OptimizedParameter> all;
  for (std::size_t group = 0; group < optimizer.param_groups().size(); ++group) {
    const std::vector<at::Tensor>& parameters = optimizer.param_groups()[group].params();
    for (std::size_t place = 0; place < parameters.size(); ++place) {
      OptimizedParameter each{parameters[place], group, place};
      const auto state = optimizer.state().find(each.parameter.unsafeGetTensorImpl());
      if (state != optimizer.state().end() && state->second)
        each.is_known = list_state(*state->second, each.state);
      all.push_back(std::move(each));
    }
  }
  return all;
}

bool is_known(const optim::Optimizer& optimizer) {
  const std::type_info& type = typeid(optimizer);
  return type == typeid(optim::SGD) || type == typeid(optim::Adam) ||
         type == typeid(optim::AdamW) || type == typeid(optim::Adagrad) ||
         type == typeid(optim::RMSprop);
}

std::string type_name(const optim::Optimizer& optimizer) {
  return c10::demangle(typeid(optimizer).name());
}

}  // namespace byzccl::torch
