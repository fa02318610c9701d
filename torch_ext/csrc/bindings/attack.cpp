// SPDX-License-Identifier: MIT
// Python bindings for adversaries, and for faults that a program injects into its own messages
// and kernels.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <ATen/ops/empty.h>

#include <byzccl/attack.hpp>
#include <byzccl/attack_transport.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <chrono>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_defects.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

/// Wraps a Python function for threads that do not hold the GIL. Returns null for None.
template <class Result, class... Arguments>
std::function<Result(Arguments...)> caller_of(py::object function) {
  if (function.is_none()) return nullptr;
  return [shared = share(std::move(function))](Arguments... arguments) -> Result {
    const py::gil_scoped_acquire gil;
    try {
      const py::object result = (*shared)(arguments...);
      if constexpr (std::is_same_v<Result, bool>) return py::bool_(result);
    } catch (const py::error_already_set& error) {  // must be destroyed with the GIL held
      throw std::runtime_error(error.what());
    }
  };
}

void set_defect(Wire& wire, py::object strikes, py::object alter, bool alters_results,
                std::optional<std::uint8_t> captured_byte) {
  const auto call = caller_of<void, py::handle, std::string>(std::move(alter));
  const auto alter_bytes = [call](std::span<std::byte> bytes, DType dtype) {
    const py::gil_scoped_acquire gil;
    call(py::memoryview::from_memory(bytes.data(), std::ssize(bytes), false),
         std::string(to_text(dtype)));
  };
  wire.defect = LinkDefect{caller_of<bool, std::int64_t>(std::move(strikes)), alter_bytes,
                           alters_results, captured_byte};
}

}  // namespace

std::shared_ptr<Transport> over(const Wire& wire, std::shared_ptr<Transport> transport) {
  BYZCCL_CHECK(wire.delay_ms >= 0, "delay_ms must not be negative, got ", wire.delay_ms);
  if (wire.delay_ms > 0) {
    transport = delayed_transport(std::move(transport), std::chrono::milliseconds(wire.delay_ms));
  }
  if (wire.before_message) {
    transport = reporting_transport(std::move(transport), wire.before_message);
  }
  const Attack attack = Attack::parse(wire.deceit);
  if (attack.kind != AttackKind::kNone) {
    transport = deceiving_transport(std::move(transport), attack, wire.deceit_if);
  }
  return wire.defect ? defective_transport(std::move(transport), *wire.defect) : transport;
}

void bind_wire(py::module_& m) {
  py::class_<Wire>(m, "Wire")
      .def(py::init([](std::int64_t delay_ms, const std::string& deceit, py::object function,
                       py::object deceit_if) {
             return Wire{delay_ms, deceit, caller_of<void, std::int64_t>(std::move(function)),
                         caller_of<bool>(std::move(deceit_if))};
           }),
           py::arg("delay_ms") = 0, py::arg("deceit") = "none",
           py::arg("before_message") = py::none(), py::arg("deceit_if") = py::none())
      .def("set_defect", &set_defect, py::arg("strikes"), py::arg("alter"),
           py::arg("alters_results"), py::arg("captured_byte"));
}

namespace {

/// Lists each attack as (name, description, on_messages, asks_rule, [(parameter, default)]).
py::list list_attacks() {
  py::list table;
  for (const AttackInfo& info : byzccl::attack_table()) {
    py::list parameters;
    for (const AttackParameter& parameter : info.parameters) {
      parameters.append(py::make_tuple(parameter.name, parameter.fallback));
    }
    table.append(
        py::make_tuple(info.name, info.description, info.on_messages, info.asks_rule, parameters));
  }
  return table;
}

at::Tensor craft(Adversary& adversary, const at::Tensor& honest, const AttackContext& context) {
  check_device(honest, "honest", at::kCPU);
  const StackRows rows(honest);
  follow_torch_threads();
  at::Tensor out = at::empty(honest.sizes().slice(1), honest.options());
  adversary.craft(rows.x, rows.d, rows.dtype, context, out.mutable_data_ptr());
  return out;
}

}  // namespace

void bind_attack(py::module_& m) {
  py::class_<DefectiveKernels>(m, "DefectiveKernels")
      .def(py::init([](std::vector<std::string> operators, std::string kind, at::Device device,
                       std::uint64_t seed, std::optional<std::int64_t> max_strikes) {
             return std::make_unique<DefectiveKernels>(
                 DefectOptions{.operators = std::move(operators),
                               .kind = std::move(kind),
                               .device = device.type(),
                               .seed = seed,
                               .max_strikes = max_strikes,
                               .is_deferred = true});
           }),
           py::arg("operators"), py::arg("kind"), py::arg("device"), py::arg("seed"),
           py::arg("max_strikes"))
      .def_static("default_operators", [] { return DefectOptions().operators; })
      .def("install", &DefectiveKernels::install)
      .def("uninstall", &DefectiveKernels::uninstall)
      .def_property("rate", &DefectiveKernels::rate, &DefectiveKernels::set_rate)
      .def_property("strikes", &DefectiveKernels::strikes, &DefectiveKernels::set_strikes);
  py::class_<Adversary>(m, "Adversary")
      .def(py::init([](const std::string& attack) { return Adversary(Attack::parse(attack)); }),
           py::arg("attack"))
      .def(
          "craft",
          [](Adversary& adversary, const at::Tensor& honest, int n, int f, int rank,
             std::int64_t step, const std::optional<std::string>& rule, int receiver,
             const std::vector<double>& weights) {
            AttackContext context{.n = n,
                                  .f = f,
                                  .step = step,
                                  .rank = rank,
                                  .receiver = receiver,
                                  .weights = weights};
            if (rule) context.rule = Rule::parse(*rule);
            return craft(adversary, honest, context);
          },
          py::arg("honest"), py::arg("n"), py::arg("f"), py::arg("rank"), py::arg("step"),
          py::arg("rule"), py::arg("receiver"), py::arg("weights"));
  m.def("attack_table", &list_attacks);
  m.def(
      "canonical_attack", [](const std::string& attack) { return to_text(Attack::parse(attack)); },
      py::arg("attack"));
}

}  // namespace byzccl::torch
