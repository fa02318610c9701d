// SPDX-License-Identifier: MIT
// The entry point of the Python module byzccl._C. It binds the communicator and the rendezvous,
// and calls the bind_ functions of the other files.

#include <pybind11/functional.h>
#include <torch/csrc/utils/pybind.h>

#include <torch/headeronly/version.h>
#include <algorithm>
#include <array>
#include <atomic>
#include <byzccl/byzccl.hpp>
#include <byzccl/in_call_order.hpp>
#include <cstddef>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "csrc/recovery/survival.hpp"
#include "torch_ext/csrc/bindings/bindings.hpp"
#include "torch_ext/csrc/bindings/register_rule.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/rendezvous/descriptors.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"
#include "torch_ext/csrc/tensor/blocking_reduction.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/refusal.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"

namespace byzccl::torch {
namespace {

/// An option that is not given keeps the default of the core.
CommunicatorOptions communicator_options_of(const std::string& algorithm,
                                            std::optional<std::int64_t> timeout_ms,
                                            const std::string& integrity,
                                            std::optional<double> audit_rate,
                                            std::optional<std::uint64_t> sketch_seed,
                                            int ranks_per_voter, std::int64_t chunk_bytes,
                                            const std::string& fused, int parts, bool planned) {
  BYZCCL_CHECK(chunk_bytes >= 0, "chunk_bytes must not be negative, got ", chunk_bytes);
  CommunicatorOptions options;
  options.algorithm = parse_algorithm(algorithm);
  if (timeout_ms) options.timeout = std::chrono::milliseconds(*timeout_ms);
  options.integrity = parse_integrity(integrity);
  if (audit_rate) options.audit_rate = *audit_rate;
  options.sketch_seed = sketch_seed;
  options.ranks_per_voter = ranks_per_voter;
  options.chunk_bytes = static_cast<std::size_t>(chunk_bytes);
  options.fused = parse_fused(fused);
  options.parts = parts;
  options.planned = planned;
  options.on_warning = log_warning;
  return options;
}

std::unique_ptr<Communicator> communicator_of(const MeetingTuple& met,
                                              const c10::intrusive_ptr<c10d::Store>& store,
                                              const CommunicatorOptions& options, const Wire& wire,
                                              const at::Device& device) {
  BYZCCL_CHECK(
      device.is_cpu() || (wire.delay_ms == 0 && wire.deceit == "none" && !wire.before_message),
      "delay_ms, deceit and before_message are for tensors on the CPU, the device is ",
      device.str());
  const auto with_faults = [&](std::shared_ptr<Transport> transport) {
    return over(wire, std::move(transport));
  };
  const auto& [backend, store_host, machines, ranks_per_voter] = met;
  return make_communicator(MeetingResult{backend, store_host, machines, ranks_per_voter}, store,
                           options, device, with_faults);
}

/// Returns the number of file descriptors that a communicator of `size` ranks needs, the number
/// that this process may still open, and its limit; nullopt if there is no known limit.
std::optional<std::array<std::size_t, 3>> descriptors(int size) {
  const auto room = descriptor_room();
  if (!room) return std::nullopt;
  const std::size_t devices = gloo_interfaces().size();
  return std::array{descriptors_needed(size, std::max<std::size_t>(1, devices)), room->free,
                    room->limit};
}

/// Also returns the store that the ranks use from then on.
std::pair<MeetingTuple, c10::intrusive_ptr<c10d::Store>> meet_for_python(
    const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, std::int64_t timeout_ms,
    const at::Device& device, const std::string& what, int store_host, const std::string& machine,
    int ranks_per_voter, int global_rank, int row_length, const MockGloo& mock_gloo,
    const std::vector<int>& job_ranks) {
  BYZCCL_CHECK(timeout_ms >= 1, "timeout must be at least 1 ms, got ", timeout_ms);
  const py::gil_scoped_release release;
  auto met = meet({store, rank, size, std::chrono::milliseconds(timeout_ms),
                   c10::DeviceTypeName(device.type(), true), see_signals, what, store_host, machine,
                   ranks_per_voter, global_rank, /*f=*/1, row_length, mock_gloo, job_ranks});
  return {{std::move(met.backend), met.store_host, std::move(met.machines), met.ranks_per_voter},
          store_of_attempt(store, met.attempt)};
}

/// Returns the compiler version and the compile-time and run-time versions of the libraries. "cuda"
/// is 0 if the build has no CUDA, or if loading it failed for the reason in "cuda_unloadable".
py::dict build_info() {
  py::dict info;
#ifdef __clang__
  info["compiler"] = __VERSION__;
#else
  info["compiler"] = "g++ " __VERSION__;
#endif
  info["torch"] = TORCH_VERSION;
  info["kind"] = kind();
  const CudaBuild cuda = cuda_build();
  info["cuda"] = cuda.compiled_runtime;
  info["cuda_runtime"] = cuda.runtime;
  info["cuda_driver"] = cuda.driver;
  info["cuda_architectures"] = cuda.architectures;
  info["nccl"] = cuda.compiled_nccl;
  info["nccl_runtime"] = cuda.nccl;
  info["cuda_unloadable"] = cuda.unloadable;
  return info;
}

/// Returns once Pending::wait would no longer wait for other ranks. If a signal handler raises, the
/// reduction continues.
void await(const Pending& pending) {
  wait_in_slices(Deadline::max(), [&](Deadline) { return pending.wait_for(kSlice); });
}

/// One reduce_whole() for Python. A signal handler raises only between Python instructions: either
/// before run(), when nothing has been sent, or after it, when the result is complete. `is_done`
/// tells which.
struct BlockingReduction {
  const std::shared_ptr<Communicator> communicator;
  const Rule rule;
  const std::vector<at::Tensor> tensors;
  const Ballot ballot;
  std::atomic<bool> is_done = false;

  void run() {
    if (is_done) return;
    reduce_whole(*communicator, rule, tensors, ballot);
    is_done = true;
  }
};

void bind_communicator(py::module_& m) {
  py::class_<Pending, Holder<Pending>>(m, "Pending")
      .def(
          "wait",
          [](Pending& pending, bool records_stream) {
            await(pending);
            const py::gil_scoped_release release;
            records_stream ? pending.wait() : pending.wait_without_recording();
          },
          py::arg("records_stream") = true)
      .def(
          "wait_for",
          [](const Pending& pending, std::int64_t ms) {
            return pending.wait_for(std::chrono::milliseconds(ms));
          },
          py::arg("ms"), NoGil())
      .def("done", &Pending::done, NoGil())
      .def("report", [](Pending& pending) {
        await(pending);
        const py::gil_scoped_release release;
        return pending.report();
      });

  py::class_<Exchange, Holder<Exchange>>(m, "Exchange")
      .def("add", &Exchange::add, py::arg("tensor"), py::arg("previous") = std::nullopt, NoGil())
      .def(
          "add_in_call_order",
          [](Exchange& exchange, const at::Tensor& tensor) {
            const InCallOrder order;
            exchange.add(tensor);
          },
          py::arg("tensor"), NoGil())
      .def("refuse", &Exchange::refuse, py::arg("mistake"), NoGil())
      .def("finish", &Exchange::finish, NoGil());

  bind_wire(m);

  py::class_<StepBudget, std::shared_ptr<StepBudget>>(m, "StepBudget")
      .def(py::init<bool>(), py::arg("has_momentum") = false)
      .def("begin_step", &StepBudget::begin_step)
      .def(
          "history",
          [](const StepBudget& budget) {
            StepBudget::History history = budget.history();
            const auto& [peaks, leads, steps, pull, tails] = history.outliers;
            return std::tuple(std::move(history.typical_reach), std::move(history.exceeded),
                              history.squared_norm, peaks, leads, steps, pull, tails,
                              history.version);
          },
          NoGil())
      .def(
          "load",
          [](StepBudget& budget, std::vector<double> typical_reach, std::vector<int> exceeded,
             double squared_norm, std::vector<int> peaks, std::vector<int> leads, int steps,
             double pull, std::vector<int> tails, int version) {
            budget.load({std::move(typical_reach),
                         std::move(exceeded),
                         squared_norm,
                         {std::move(peaks), std::move(leads), steps, pull, std::move(tails)},
                         version});
          },
          py::arg("typical_reach"), py::arg("exceeded"), py::arg("squared_norm"),
          py::arg("peaks") = std::vector<int>(), py::arg("leads") = std::vector<int>(),
          py::arg("steps") = 0, py::arg("pull") = 0.0, py::arg("tails") = std::vector<int>(),
          py::arg("version") = StepBudget::History().version, NoGil())
      .def("lend", &StepBudget::lend, py::arg("typical_reach"));

  py::class_<Ballot>(m, "Ballot")
      .def(py::init([](bool participates, std::optional<double> weight, double weight_cap,
                       bool enforce, bool exact, bool finds_zeros, std::vector<int> ignored,
                       bool lowers_f, std::shared_ptr<StepBudget> budget, bool widens,
                       std::shared_ptr<HistoryFilter> history) {
             Ballot ballot{{participates, weight}, weight_cap, std::move(ignored)};
             ballot.enforce = enforce;
             ballot.exact = exact;
             ballot.finds_zeros = finds_zeros;
             ballot.lowers_f = lowers_f;
             ballot.budget = std::move(budget);
             ballot.widens = widens;
             ballot.history = std::move(history);
             return ballot;
           }),
           py::arg("participates") = true, py::arg("weight") = std::nullopt,
           py::arg("weight_cap") = kWeightCap, py::arg("enforce") = true, py::arg("exact") = false,
           py::arg("finds_zeros") = false, py::arg("ignored") = std::vector<int>(),
           py::arg("lowers_f") = false, py::arg("budget") = py::none(), py::arg("widens") = false,
           py::arg("history") = py::none())
      .def(
          "set_layout",
          [](Ballot& ballot, const std::vector<std::pair<std::int64_t, at::ScalarType>>& shapes) {
            ballot.layout.clear();
            for (const auto& [d, type] : shapes) ballot.layout.push_back({d, dtype_of(type)});
          },
          py::arg("shapes"))
      .def_readwrite("checks_result", &Ballot::checks_result)
      .def_readwrite("discards_non_finite", &Ballot::discards_non_finite)
      .def_readwrite("may_abstain", &Ballot::may_abstain)
      .def_readwrite("ceiling", &Ballot::ceiling)
      .def_readwrite("discards_input", &Ballot::discards_input);
  m.attr("ceiling_range") = py::make_tuple(kLowestCeiling, kHighestCeiling);

  py::class_<Job>(m, "Job").def_readonly("ranks", &Job::ranks);
  py::class_<JobGroup, std::shared_ptr<JobGroup>>(m, "JobGroup")
      .def(py::init<Job>(), py::arg("job"))
      .def_readonly("job", &JobGroup::job);
  // The group's Python object owns the link.
  m.def("set_job", &set_job, py::arg("group"), py::arg("link"), py::keep_alive<1, 2>());
  m.def("job_of", &job_of, py::arg("group"));

  // The holder is a shared_ptr because a Reducer's hook refers to the communicator weakly.
  py::class_<Communicator, std::shared_ptr<Communicator>>(m, "Communicator")
      .def(py::init([](const MeetingTuple& met, const c10::intrusive_ptr<c10d::Store>& store,
                       const CommunicatorOptions& options, const Wire& wire,
                       const at::Device& device) {
             const py::gil_scoped_release release;
             return std::shared_ptr<Communicator>(
                 communicator_of(met, store, options, wire, device).release(),
                 WithoutGil<Communicator>());
           }),
           py::arg("met"), py::arg("store"), py::arg("options"), py::arg("wire") = Wire(),
           py::arg("device") = at::Device(at::kCPU))
      .def_property_readonly("rank", &Communicator::rank)
      .def_property_readonly("size", &Communicator::size)
      // These release the GIL, which another thread may need meanwhile to free tensors.
      .def_property_readonly("bytes_sent", py::cpp_function(&Communicator::bytes_sent, NoGil()))
      .def_property_readonly("bytes_received",
                             py::cpp_function(&Communicator::bytes_received, NoGil()))
      .def(
          "all_reduce",
          [](Communicator& c, at::Tensor tensor, const Rule& rule,
             std::optional<at::Tensor> previous, const Ballot& ballot) {
            return refuse_on_error(c, [&] {
              return c.all_reduce_once(std::move(tensor), rule, std::move(previous), ballot);
            });
          },
          py::arg("tensor"), py::arg("rule"), py::arg("previous") = std::nullopt,
          py::arg("ballot") = Ballot(), NoGil())
      .def(
          "reduce",
          [](Communicator& c, at::Tensor tensor, const Rule& rule, int root) {
            return refuse_on_error(c, [&] { return c.reduce(std::move(tensor), rule, root); });
          },
          py::arg("tensor"), py::arg("rule"), py::arg("root"), NoGil())
      .def(
          "reduce_scatter",
          [](Communicator& c, at::Tensor out, at::Tensor in, const Rule& rule,
             const Ballot& ballot) {
            return refuse_on_error(
                c, [&] { return c.reduce_scatter(std::move(out), std::move(in), rule, ballot); });
          },
          py::arg("output"), py::arg("input"), py::arg("rule"), py::arg("ballot") = Ballot(),
          NoGil())
      .def(
          "begin",
          [](Communicator& c, const Rule& rule, const Ballot& ballot) {
            return refuse_on_error(c, [&] { return c.begin(rule, ballot); });
          },
          py::arg("rule"), py::arg("ballot") = Ballot(), NoGil())
      .def("check_capture",
           [](const Communicator& c) {
             const std::string refusal = find_capture_refusal(c.options(), c.size());
             BYZCCL_CHECK(refusal.empty(), refusal);
           })
      .def("poll", &Communicator::poll, NoGil())
      .def("empty_like", &Communicator::empty_like, py::arg("tensor"), NoGil())
      .def("refuse", &Communicator::refuse, py::arg("mistake"), NoGil())
      .def("abort", &Communicator::abort, py::arg("reason"), NoGil())
      .def(
          "survive",
          [](const std::shared_ptr<Communicator>& c, const c10::intrusive_ptr<c10d::Store>& store,
             std::optional<Job> of_job) { survive(c, store, std::move(of_job)); },
          py::arg("store"), py::arg("job") = std::nullopt, NoGil())
      .def_property_readonly(
          "waiting",
          py::cpp_function([](const Communicator& c) { return c.survival()->waiting(); }, NoGil()))
      .def_property_readonly("left", py::cpp_function(&Communicator::left, NoGil()));

  py::class_<BlockingReduction, Holder<BlockingReduction>>(m, "BlockingReduction")
      .def(py::init<std::shared_ptr<Communicator>, Rule, std::vector<at::Tensor>, Ballot>(),
           py::arg("communicator"), py::arg("rule"), py::arg("tensors"),
           py::arg("ballot") = Ballot())
      .def("run", &BlockingReduction::run, NoGil())
      .def("is_done", [](const BlockingReduction& reduction) { return reduction.is_done.load(); });
}

void bind_module(py::module_& m) {
  py::register_exception_translator(&translate);
  py::class_<CommunicatorOptions>(m, "CommunicatorOptions")
      .def(py::init(&communicator_options_of), py::arg("algorithm"), py::arg("timeout_ms"),
           py::arg("integrity"), py::arg("audit_rate"), py::arg("sketch_seed"),
           py::arg("ranks_per_voter"), py::arg("chunk_bytes"), py::arg("fused"), py::arg("parts"),
           py::arg("planned"))
      .def_readwrite("job_ranks", &CommunicatorOptions::job_ranks)
      .def_readwrite("expects_reduce_scatter", &CommunicatorOptions::expects_reduce_scatter)
      .def_readwrite("max_channels", &CommunicatorOptions::max_channels)
      .def_readwrite("tests_results", &CommunicatorOptions::tests_results)
      .def_readwrite("prefers_plans", &CommunicatorOptions::prefers_plans)
      .def_readonly("planned", &CommunicatorOptions::planned);
  m.attr("ranks_of_node") = kRanksOfNode;
  m.attr("most_vectors") = kMaxVectors;
  bind_rule(m);
  bind_register_rule(m);
  bind_report(m);
  bind_serialized(m);
  bind_communicator(m);
  m.def("next_store", &next_store, py::arg("group"), py::arg("store"), py::arg("prefix"), NoGil());
  m.def("meet", &meet_for_python, py::arg("store"), py::arg("rank"), py::arg("size"),
        py::arg("timeout_ms"), py::arg("device"), py::arg("what") = "communicator",
        py::arg("store_host") = -1, py::arg("machine") = "", py::arg("ranks_per_voter") = 1,
        py::arg("global_rank") = -1, py::arg("row_length") = 1, py::arg("mock_gloo") = nullptr,
        py::arg("job_ranks") = std::vector<int>());
  m.def("decline_meeting", &decline_meeting, py::arg("store"), py::arg("rank"), py::arg("size"),
        py::arg("reason"), NoGil());
  bind_store(m);
  bind_replicas(m);
  bind_connections(m);
  bind_direct_call(m);
  bind_verifier(m);
  bind_node(m);
  bind_health_functions(m);
  bind_health_monitor(m);
  bind_health_suspects(m);
  bind_health_inspections(m);
  bind_health_replicas(m);
  bind_health_checks(m);
  bind_health_loop(m);
  bind_health_driver(m);
  bind_health_views(m);
  bind_reducer(m);
  bind_backend(m);
  m.def("descriptors", &descriptors, py::arg("size"));
  m.def("digests", &torch::digests, py::arg("tensors"), NoGil());
  m.def("build_info", &build_info);
  m.def("automatic_fused", &describe_automatic_fused);
  bind_attack(m);
  m.attr("version") = BYZCCL_VERSION;
}

}  // namespace
}  // namespace byzccl::torch

PYBIND11_MODULE(_C, m) { byzccl::torch::bind_module(m); }
