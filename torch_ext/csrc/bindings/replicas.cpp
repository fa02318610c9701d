// SPDX-License-Identifier: MIT
// Python bindings for comparing and repairing replicas, and for forming groups (Membership and
// Newcomers).

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <pybind11/functional.h>

#include <memory>
#include <tuple>

#include "torch_ext/csrc/elastic/drift.hpp"
#include "torch_ext/csrc/elastic/membership.hpp"
#include "torch_ext/csrc/elastic/newcomers.hpp"
#include "torch_ext/csrc/replicas/master_weights.hpp"
#include "torch_ext/csrc/replicas/measurements.hpp"
#include "torch_ext/csrc/replicas/running_statistics.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

/// A callback that Python can call. A py::cpp_function would leak, because pybind11 3.0.1, which
/// ships with torch 2.11, never frees its function record object.
struct BoundConsumer {
  ReductionSequence::Consumer consume;
};

/// Delegates reductions to a byzccl._collectives.reduction_sequence.ReductionSequence. It is
/// constructed and destroyed with the GIL held, and used without it.
class PythonExchanges final : public ReductionSequence {
 public:
  explicit PythonExchanges(const py::object& exchanges)
      : PythonExchanges(exchanges, exchanges.attr("communicator").attr("_open")()) {}

 private:
  PythonExchanges(py::object exchanges, py::object core)
      : ReductionSequence(core.cast<Communicator&>()),
        exchanges_(std::move(exchanges)),
        core_(std::move(core)) {}

  at::Tensor reduce(const at::Tensor& tensor, const std::string& rule,
                    const Consumer& consume) override {
    const py::gil_scoped_acquire gil;
    return exchanges_.attr("reduce")(tensor, rule, BoundConsumer{consume}).cast<at::Tensor>();
  }

  void forget_last_but_one() override {
    const py::gil_scoped_acquire gil;
    exchanges_.attr("forget_last_but_one")();
  }

  const py::object exchanges_;
  const py::object core_;  // kept alive in case another thread closes the communicator
};

/// Runs `call` on the sequence without the GIL, and returns its result.
template <class Call>
auto over_exchanges(const py::object& given, const Call& call) {
  PythonExchanges exchanges(given);
  const py::gil_scoped_release release;
  return call(exchanges);
}

/// Converts a byzccl._monitor.replicas.replica_parts.Part.
ReplicaPart read_part(py::handle part) {
  return {part.attr("name").cast<std::string>(), part.attr("tensor").cast<at::Tensor>(),
          part.attr("take").cast<std::function<void(const at::Tensor&)>>(),
          part.attr("is_buffer").cast<bool>()};
}

std::vector<ReplicaPart> read_parts(const py::iterable& given) {
  std::vector<ReplicaPart> parts;
  for (const py::handle part : given) parts.push_back(read_part(part));
  return parts;
}

void bind_drift(py::module_& m) {
  py::class_<BoundConsumer>(m, "_Landing")
      .def(
          "__call__",
          [](const BoundConsumer& to, const at::Tensor& result) { return to.consume(result); },
          NoGil());
  m.def(
      "gather",
      [](const py::object& exchanges, const at::Tensor& own) {
        const auto table =
            over_exchanges(exchanges, [&](ReductionSequence& e) { return e.gather(own); });
        return std::tuple(table.rows, table.ranks);
      },
      py::arg("exchanges"), py::arg("own"));
  m.def(
      "majority",
      [](const py::object& exchanges, const at::Tensor& own) {
        const auto most =
            over_exchanges(exchanges, [&](ReductionSequence& e) { return e.majority(own); });
        return std::tuple(most.rows, most.held);
      },
      py::arg("exchanges"), py::arg("own"));
  m.attr("healed_piece") = kHealedPiece;
  m.def(
      "check_replicas",
      [](const py::object& exchanges, const py::iterable& given, bool heal, std::int64_t piece) {
        const std::vector<ReplicaPart> parts = read_parts(given);
        return to_python(over_exchanges(exchanges, [&](ReductionSequence& e) {
          return check_replicas(e, parts, heal, piece);
        }));
      },
      py::arg("exchanges"), py::arg("parts"), py::arg("heal"), py::arg("piece"));
  m.def(
      "catch_up",
      [](const py::object& exchanges, std::int64_t step, const std::vector<bool>& has_state,
         const py::function& match) {
        const auto match_with_gil = [&](const std::vector<bool>& wanted) {
          const py::gil_scoped_acquire gil;
          return read_parts(match(wanted));
        };
        return over_exchanges(exchanges, [&](ReductionSequence& e) {
          return catch_up(e, step, has_state, match_with_gil);
        });
      },
      py::arg("exchanges"), py::arg("step"), py::arg("has_state"), py::arg("match"));
}

void bind_measurements(py::module_& m) {
  m.def("sketches", &replicas::sketches, py::arg("tensors"), NoGil());
  m.def("find_master_weights", &replicas::find_master_weights, py::arg("stepped"),
        py::arg("parameters"), py::arg("are_alike"));
  m.def("find_alike", &replicas::find_alike, py::arg("stepped"), py::arg("parameters"), NoGil());
}

void bind_running_statistics(py::module_& m) {
  using replicas::RunningStatistics;
  m.def("is_running_statistic", &replicas::is_running_statistic, py::arg("name"));
  py::class_<RunningStatistics>(m, "RunningStatistics")
      .def(py::init<TimedStore*, int>(), py::arg("store"), py::arg("voter"), py::keep_alive<1, 2>())
      .def("remember", &RunningStatistics::remember, py::arg("buffers"), py::arg("step"))
      .def("resume_growth", &RunningStatistics::resume_growth)
      .def("undo_damage", &RunningStatistics::undo_damage, py::arg("buffers"),
           py::arg("may_have_loaded"))
      .def("is_comparing", &RunningStatistics::is_comparing)
      .def("compare_ranks", &RunningStatistics::compare_ranks, py::arg("buffers"), NoGil())
      .def("take_news", &RunningStatistics::take_news)
      .def("has_run_again", &RunningStatistics::has_run_again, py::arg("buffers"));
}

/// A Python error that may mean a lost rank. If the ranks give up, the caller gets the original.
struct PythonLoss : TransportError {
  PythonLoss(const py::error_already_set& error, std::vector<int> suspects)
      : TransportError(py::str(error.value()).cast<std::string>(), std::move(suspects)),
        original(error) {}
  py::error_already_set original;
};

/// Calls enter(store, rank, size, job, votes). Gloo reports a lost rank as a plain RuntimeError.
std::int64_t enter_group(const py::function& enter, const Membership::Group& group) {
  const py::gil_scoped_acquire gil;
  try {
    return enter(group.store, group.rank, group.size, group.job, group.votes).cast<std::int64_t>();
  } catch (const py::error_already_set& error) {
    const py::module_ errors = py::module_::import("byzccl.errors");
    if (!error.matches(PyExc_RuntimeError) || error.matches(errors.attr("DriftError"))) throw;
    if (!error.matches(errors.attr("TransportError"))) throw PythonLoss(error, {});
    throw PythonLoss(error, error.value().attr("suspects").cast<std::vector<int>>());
  }
}

void bind_membership(py::module_& m) {
  py::class_<Membership, Holder<Membership>>(m, "Membership")
      .def(py::init([](const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, int least,
                       std::int64_t timeout_ms) {
             return Holder<Membership>(
                 new Membership(store, rank, size, least, std::chrono::milliseconds(timeout_ms)));
           }),
           py::arg("store"), py::arg("rank"), py::arg("size"), py::arg("least"),
           py::arg("timeout_ms"))
      .def_property_readonly("ranks", &Membership::ranks)
      .def("use_voters", &Membership::use_voters, py::arg("ranks_per_voter"))
      .def("add_voters", &Membership::add_voters, py::arg("ranks_per_voter"))
      .def("whole_voters", &Membership::whole_voters, py::arg("processes"))
      .def(
          "join",
          [](Membership& membership, const std::vector<int>& left, const std::vector<int>& waiting,
             std::int64_t step, const std::function<void()>& leave, const py::function& enter) {
            const Membership::Process process{
                leave, [&](const Membership::Group& group) { return enter_group(enter, group); },
                log_warning, see_signals};
            try {
              const py::gil_scoped_release release;
              return membership.join(left, waiting, step, process);
            } catch (const PythonLoss& loss) {
              throw loss.original;
            }
          },
          py::arg("left"), py::arg("waiting"), py::arg("step"), py::arg("leave"), py::arg("enter"));
  py::class_<Newcomers, Holder<Newcomers>>(m, "Newcomers")
      .def(py::init([](const Job& job, std::int64_t limit_ms) {
             return Holder<Newcomers>(new Newcomers(job, std::chrono::milliseconds(limit_ms)));
           }),
           py::arg("job"), py::arg("limit_ms"))
      .def("look", &Newcomers::look, py::arg("left"), NoGil());
}

}  // namespace

void bind_replicas(py::module_& m) {
  bind_drift(m);
  bind_measurements(m);
  bind_running_statistics(m);
  bind_membership(m);
}

}  // namespace byzccl::torch
