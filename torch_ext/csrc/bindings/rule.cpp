// SPDX-License-Identifier: MIT
// Python bindings for Rule, the tables of rules and pre-aggregations, and the threats.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <byzccl/limits.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/subgroups.hpp>
#include <byzccl/threat.hpp>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/rule/job_setting.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"

namespace byzccl::torch {
namespace {

/// One rule or pre-aggregation with its arguments: (name, {parameter: number}).
template <class Info, class Owner>
py::tuple term_of(const Info& row, const Owner& owner) {
  py::dict given;
  for (const ParameterInfo<Owner>& parameter : row.parameters) {
    if (!parameter.is_given(owner)) continue;
    const py::str name(parameter.name);
    if (parameter.integer) {
      given[name] = *(owner.*parameter.integer);
    } else {
      given[name] = *(owner.*parameter.real);
    }
  }
  return py::make_tuple(row.name, given);
}

/// Returns all terms of a rule: its pre-aggregations, then the rule itself.
py::list terms_of(const Rule& rule) {
  py::list terms;
  for (const PreAggregationInfo& row : pre_aggregation_table()) {
    const auto& given = rule.before.*row.place;
    if (given && given->kind == row.kind) terms.append(term_of(row, *given));
  }
  terms.append(term_of(row_of(rule.kind), rule));
  return terms;
}

/// Each row as (name, bound, advice, summary, details, parameters), a parameter being (name,
/// meaning, bound, default, whether it may be a fraction).
template <class Info>
py::list table_of(std::span<const Info> rows) {
  py::list table;
  for (const Info& row : rows) {
    py::list parameters;
    for (const auto& p : row.parameters) {
      parameters.append(py::make_tuple(p.name, p.meaning, p.bound, p.fallback, p.real != nullptr));
    }
    table.append(
        py::make_tuple(row.name, row.bound.text, row.advice, row.summary, row.details, parameters));
  }
  return table;
}

/// Returns whether `rule` needs the distances between n vectors, and whether it has a
/// coordinate-wise step.
/// @throws InvalidArgument if n violates the rule's bound
std::pair<bool, bool> plan_of(const Rule& rule, int n) {
  const Plan plan = byzccl::plan(rule, n);
  return {plan.needs_distances, plan.combiner == Combiner::kColumns || plan.needs_centre};
}

template <class Parse>
auto parsed(const std::optional<std::string>& text, Parse parse) {
  return text ? std::optional(parse(*text)) : std::nullopt;
}

/// Takes and returns Python's keywords, of which None is an omitted one.
py::dict setting_of(int ranks, bool has_gpus, int ranks_per_node, int ranks_per_voter,
                    const py::kwargs& given) {
  const auto get = [&]<class Value>(const char* name, const Value&) {
    return given.contains(name) ? given[name].cast<std::optional<Value>>() : std::nullopt;
  };
  const auto [setting, against] =
      resolve_job({.rule = get("rule", Rule()),
                   .against = parsed(get("against", std::string()), parse_threat),
                   .algorithm = parsed(get("algorithm", std::string()), parse_algorithm),
                   .integrity = parsed(get("integrity", std::string()), parse_integrity),
                   .fused = parsed(get("fused", std::string()), parse_fused),
                   .planned = get("planned", bool()),
                   .sketch_seed = get("sketch_seed", std::uint64_t()),
                   .history = get("history", bool()),
                   .history_seed = get("history_seed", std::uint64_t()),
                   .momentum = get("momentum", double()).value_or(0),
                   .survive = get("survive", bool()).value_or(false)},
                  {ranks, has_gpus, ranks_per_node, ranks_per_voter});
  py::dict keywords;
  keywords["rule"] = to_text(setting.rule);
  keywords["against"] = against ? std::optional(to_text(*against)) : std::nullopt;
  keywords["algorithm"] = to_text(setting.options.algorithm);
  keywords["integrity"] = to_text(setting.options.integrity);
  keywords["fused"] = to_text(setting.options.fused);
  keywords["planned"] = setting.options.planned;
  keywords["ranks_per_voter"] = setting.options.ranks_per_voter;
  keywords["history"] = setting.history;
  keywords["momentum"] = setting.momentum;
  keywords["lowers_f"] = setting.lowers_f;
  keywords["widens"] = setting.widens;
  keywords["checks_result"] = setting.checks_result;
  keywords["sketch_seed"] = setting.options.sketch_seed;
  return keywords;
}

/// The refusals that depend on the model, which a wrapper checks before it has a communicator.
/// @param features  whether each feature is used, by its keyword in the table
void check_training(const Rule* rule, int voters, bool has_voters, bool enforces, bool has_previous,
                    bool survives, const py::kwargs& features) {
  Use use{.rule = rule, .enforces = enforces, .has_previous = has_previous, .survives = survives};
  for (const auto& [keyword, is_used] : features) {
    if (is_used.cast<bool>()) use.declared.push_back(keyword.cast<std::string>());
  }
  check({.ranks_per_voter = has_voters ? 2 : 1, .voters = voters}, use);
}

/// The reason why the features with these keywords cannot be combined, or "" if they can.
std::string describe_refusal(std::vector<std::string> features) {
  return find_refusal({}, {.declared = std::move(features)});
}

}  // namespace

void bind_rule(py::module_& m) {
  py::class_<Rule>(m, "Rule")
      .def(py::init(&Rule::parse), py::arg("text"))
      .def_property_readonly("text", [](const Rule& rule) { return to_text(rule); })
      .def_property_readonly("terms", &terms_of)
      .def_property_readonly("max_cpu_vectors", &max_cpu_vectors)
      .def(
          "takes_weights", [](const Rule& rule, int n) { return takes_weights(cpu_plan(rule, n)); },
          py::arg("n"))
      .def("check_ranks", &check_ranks, py::arg("ranks"), py::arg("options"))
      .def("plan", &plan_of, py::arg("n"))
      .def(
          "needs_previous",
          [](const Rule& rule, int n) { return byzccl::plan(rule, n).needs_previous; },
          py::arg("n"));
  m.def("resolve_job", &setting_of, py::arg("ranks"), py::arg("has_gpus") = false,
        py::arg("ranks_per_node") = 1, py::arg("ranks_per_voter") = 0);
  m.def(
      "rule_against",
      [](const std::string& threat, int voters) {
        return to_text(rule_against(parse_threat(threat), voters));
      },
      py::arg("threat"), py::arg("voters"));
  m.def(
      "count_subgroups",
      [](const CommunicatorOptions& options, int ranks) {
        return subgroups_of(options, ranks).subgroups;
      },
      py::arg("options"), py::arg("ranks"));
  m.def("check_history", &check_history, py::arg("options"));
  m.def("check_training", &check_training, py::arg("rule") = nullptr, py::arg("voters") = 0,
        py::arg("has_voters") = false, py::arg("enforces") = true, py::arg("has_previous") = false,
        py::arg("survives") = false);
  m.def("describe_refusal", &describe_refusal, py::arg("features"));
  m.def("describe_host_work", &describe_host_work, py::arg("option"));
  m.def("excluded_combinations", &excluded_combinations);
  m.def("rule_table", [] { return table_of(rule_table()); });
  m.def("pre_aggregation_table", [] { return table_of(pre_aggregation_table()); });
}

}  // namespace byzccl::torch
