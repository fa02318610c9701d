// SPDX-License-Identifier: MIT
// Python bindings for Report, explain() and the history filter.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>

#include <byzccl/aggregate.hpp>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "torch_ext/csrc/tensor/local_call.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

/// The report of an explain() call, which is read on demand.
struct UnreadReport {
  std::function<Report()> read;
};

using Stack = std::variant<at::Tensor, std::vector<at::Tensor>>;

UnreadReport explain(const Stack& stack, const Rule& rule, std::int64_t own, std::int64_t step,
                     const std::optional<at::Tensor>& previous, std::vector<double> weights,
                     std::optional<std::vector<std::int64_t>> participating, double weight_cap) {
  const CallerArguments arguments{
      own, step, previous, std::move(weights), std::move(participating), weight_cap};
  const auto call =
      std::visit([&](const auto& each) { return LocalCall(each, rule, arguments); }, stack);
  if (call.like.is_cuda()) return {cuda_part(call.device()).explain(call, rule)};
  check_device(call.like, "stack", at::kCPU);
  follow_torch_threads();
  const auto& [owner, x, d, dtype] = call.rows;
  return {[report = byzccl::explain(x, d, dtype, rule, nullptr, call.caller)] { return report; }};
}

Report explain_entries(const std::vector<at::Tensor>& rows, std::int64_t n, const Rule& rule,
                       std::int64_t own, std::int64_t step, const std::vector<at::Tensor>& previous,
                       std::vector<double> weights,
                       std::optional<std::vector<std::int64_t>> participating, double weight_cap) {
  Report report;
  aggregate_entries(rows, n, previous, rule,
                    {own, step, {}, std::move(weights), std::move(participating), weight_cap},
                    nullptr, &report);
  return report;
}

std::pair<at::Tensor, Report> aggregate_filtered(HistoryFilter& history, const at::Tensor& stack,
                                                 const Rule& rule, std::int64_t step) {
  check_device(stack, "stack", at::kCPU);
  const LocalCall call(stack, rule, {.step = step});
  follow_torch_threads();
  const auto& [owner, x, d, dtype] = call.rows;
  const at::Tensor out = at::empty(stack.sizes().slice(1), stack.options());
  return {out, aggregate_with_history(x, d, dtype, rule, history, out.data_ptr(), call.caller)};
}

std::pair<at::Tensor, Report> aggregate_bucket(std::shared_ptr<StepBudget> budget,
                                               const at::Tensor& stack, const Rule& rule) {
  check_device(stack, "stack", at::kCPU);
  const LocalCall call(stack, rule, {});
  follow_torch_threads();
  const auto& [owner, x, d, dtype] = call.rows;
  const at::Tensor out = at::empty(stack.sizes().slice(1), stack.options());
  return {out,
          aggregate_with_budget(x, d, dtype, rule, std::move(budget), out.data_ptr(), call.caller)};
}

}  // namespace

void bind_report(py::module_& m) {
  py::class_<BucketReport>(m, "BucketReport")
      .def_readonly("d", &BucketReport::d)
      .def_readonly("typical_reach", &BucketReport::typical_reach)
      .def_readonly("reach", &BucketReport::reach)
      .def_readonly("norms", &BucketReport::norms)
      .def_readonly("flagged", &BucketReport::flagged);

  py::class_<CheckedResult>(m, "CheckedResult")
      .def_property_readonly("finding",
                             [](const CheckedResult& check) { return to_text(check.finding); })
      .def_property_readonly("wrong", &CheckedResult::is_wrong)
      .def_property_readonly("reason", &CheckedResult::reason)
      .def_readonly("discarded", &CheckedResult::discarded)
      .def_readonly("error", &CheckedResult::error)
      .def_readonly("limit", &CheckedResult::limit)
      .def_readonly("terms", &CheckedResult::terms)
      .def_readonly("differing_ranks", &CheckedResult::differing_ranks);

  py::class_<Report>(m, "Report")
      .def_readonly("check", &Report::check)
      .def_readonly("buckets", &Report::buckets)
      .def_readonly("step_reach", &Report::step_reach)
      .def_readonly("typical_step_reach", &Report::typical_step_reach)
      .def_readonly("widening", &Report::widening)
      .def_readonly("rule", &Report::rule)
      .def_readonly("algorithm", &Report::algorithm)
      .def_readonly("fused", &Report::fused)
      .def_readonly("n", &Report::n)
      .def_readonly("participating", &Report::participating)
      .def_readonly("d", &Report::d)
      .def_readonly("step", &Report::step)
      .def_readonly("failed", &Report::failed)
      .def_readonly("failure", &Report::failure)
      .def_readonly("typical_reach", &Report::typical_reach)
      .def_readonly("weights", &Report::weights)
      .def_readonly("previous_weight", &Report::previous_weight)
      .def_readonly("scores", &Report::scores)
      .def_readonly("reach", &Report::reach)
      .def_readonly("distances", &Report::distances)
      // As a list, the distances of thousands of vectors would take seconds to convert.
      .def_property_readonly(
          "distance_tensor",
          [](const Report& report) { return at::tensor(report.distances, at::kDouble); })
      .def_readonly("broken", &Report::broken)
      .def_readonly("flagged", &Report::flagged)
      .def_readonly("filtered", &Report::filtered)
      .def_readonly("ceiling_reach", &Report::ceiling_reach)
      .def_readonly("above_ceiling", &Report::above_ceiling)
      .def_readonly("filter_limit", &Report::filter_limit)
      .def_readonly("filter_stood_aside", &Report::filter_stood_aside)
      .def_readonly("nan_columns", &Report::nan_columns)
      .def_property_readonly("healed",
                             [](const Report& report) {
                               py::list all;
                               for (const Healed& healed : report.healed) {
                                 all.append(py::make_tuple(healed.owner, healed.ranks));
                               }
                               return all;
                             })
      .def_readonly("bytes_sent", &Report::bytes_sent)
      .def_readonly("planned", &Report::planned)
      .def_readonly("enforced", &Report::enforced)
      .def_readonly("ranks_per_voter", &Report::ranks_per_voter)
      .def_readonly("norms", &Report::norms)
      .def_readonly("zeros", &Report::zeros)
      .def_readonly("waits", &Report::waits)
      .def_property_readonly("phases",
                             [](const Report& report) {
                               py::dict phases;
                               for (const byzccl::Phase& phase : report.phases) {
                                 phases[py::str(phase.name)] = phase.seconds;
                               }
                               return phases;
                             })
      .def_property_readonly("spans", [](const Report& report) {
        py::list spans;
        for (const byzccl::Span& span : report.spans) {
          spans.append(py::make_tuple(span.phase, span.add, span.begin, span.end));
        }
        return spans;
      });

  py::class_<HistoryFilter, std::shared_ptr<HistoryFilter>>(m, "HistoryFilter")
      .def(py::init<std::optional<std::uint64_t>>(), py::arg("seed"))
      .def("aggregate", &aggregate_filtered, py::arg("stack"), py::arg("rule"), py::arg("step"),
           NoGil())
      .def("state", &HistoryFilter::state)
      .def("load", &HistoryFilter::load, py::arg("state"));

  m.def("aggregate_with_budget", &aggregate_bucket, py::arg("budget"), py::arg("stack"),
        py::arg("rule"), NoGil());

  py::class_<UnreadReport, Holder<UnreadReport>>(m, "Explained")
      .def("read", [](const UnreadReport& explained) { return explained.read(); }, NoGil());
  m.def("explain", &explain, py::arg("stack"), py::arg("rule"), py::arg("own") = -1,
        py::arg("step") = 0, py::arg("previous") = std::nullopt,
        py::arg("weights") = std::vector<double>(), py::arg("participating") = std::nullopt,
        py::arg("weight_cap") = kWeightCap, NoGil());
  m.def("explain_entries", &explain_entries, py::arg("rows"), py::arg("n"), py::arg("rule"),
        py::arg("own"), py::arg("step"), py::arg("previous"), py::arg("weights"),
        py::arg("participating"), py::arg("weight_cap"), NoGil());
}

}  // namespace byzccl::torch
