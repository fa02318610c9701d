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

template <class State>
State* state_as(optim::OptimizerParamState& state) {
  return typeid(state) == typeid(State) ? static_cast<State*>(&state) : nullptr;
}

template <class State>
KnownState moments_of(State& adam) {
  return {&adam.step(),
          {{{"exp_avg", &adam.exp_avg()},
            {"exp_avg_sq", &adam.exp_avg_sq()},
            {"max_exp_avg_sq", &adam.max_exp_avg_sq()}}}};
}

}  // namespace

KnownState state_of(optim::Optimizer& optimizer, const at::Tensor& parameter) {
  const auto found = optimizer.state().find(parameter.unsafeGetTensorImpl());
  if (found == optimizer.state().end() || !found->second) return {};
  optim::OptimizerParamState& state = *found->second;
  if (auto* const adamw = state_as<optim::AdamWParamState>(state)) return moments_of(*adamw);
  if (auto* const adam = state_as<optim::AdamParamState>(state)) return moments_of(*adam);
  if (auto* const sgd = state_as<optim::SGDParamState>(state))
    return {nullptr, {{{"momentum_buffer", &sgd->momentum_buffer()}}}};
  if (auto* const adagrad = state_as<optim::AdagradParamState>(state))
    return {&adagrad->step(), {{{"sum", &adagrad->sum()}}}};
  if (auto* const rmsprop = state_as<optim::RMSpropParamState>(state)) {
    return {&rmsprop->step(),
            {{{"square_avg", &rmsprop->square_avg()},
              {"momentum_buffer", &rmsprop->momentum_buffer()},
              {"grad_avg", &rmsprop->grad_avg()}}}};
  }
  return {};
}

std::vector<OptimizedParameter> parameters_of(optim::Optimizer& optimizer) {
  std::vector<OptimizedParameter> all;
  for (std::size_t group = 0; group < optimizer.param_groups().size(); ++group) {
    const std::vector<at::Tensor>& parameters = optimizer.param_groups()[group].params();
    for (std::size_t place = 0; place < parameters.size(); ++place) {
      OptimizedParameter each{parameters[place], group, place};
      const KnownState state = state_of(optimizer, each.parameter);
      if (state.step != nullptr)
        each.state.emplace_back("step", at::from_blob(state.step, {}, at::kLong));
      for (const auto& [key, tensor] : state.tensors) {
        if (tensor != nullptr && tensor->defined()) each.state.emplace_back(key, *tensor);
      }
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
