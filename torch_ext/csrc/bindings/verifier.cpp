// SPDX-License-Identifier: MIT
// The verifier of operators.

#include "torch_ext/csrc/bindings/bindings.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/verify/operators.hpp"

namespace byzccl::torch {
namespace {

int raise_pending(void* pending) {
  const auto error = py::reinterpret_steal<py::object>(static_cast<PyObject*>(pending));
  py::set_error(py::type::of(error), error);
  return -1;
}

/// A signal handler may raise while an operator that is written in Python runs again. No exception
/// leaves torch's callbacks, so the interpreter raises it afterwards, as it would for a signal.
void forward_interrupt(const std::exception& error) {
  const auto* const raised = dynamic_cast<const py::error_already_set*>(&error);
  if (raised == nullptr) return;
  const py::gil_scoped_acquire gil;
  py::object value = raised->value();
  try {
    if (raised->trace()) value.attr("__traceback__") = raised->trace();
    const py::object test = py::module_::import("byzccl._health.interrupts").attr("is_interrupt");
    if (!test(value).cast<bool>()) return;
  } catch (const py::error_already_set& later) {  // A handler has raised during the test.
    value = later.value();
  }
  Py_AddPendingCall(&raise_pending, value.release().ptr());
}

py::tuple collect_results(Verifier& verifier, std::int64_t step, const std::vector<int>& lost) {
  VerifierResults results;
  {
    const py::gil_scoped_release release;
    results = verifier.collect(step, lost);
  }
  py::list verdicts;
  for (const auto& [rank, outcome, reason, name] : results.verdicts) {
    verdicts.append(py::make_tuple(rank, outcome, decoded(reason), decoded(name)));
  }
  return py::make_tuple(verdicts, results.step, results.passed, decoded(results.problem));
}

py::dict verified_operators(const Verifier& verifier) {
  using py::literals::operator""_a;
  const VerifiedOperators all = verifier.operators();
  return py::dict("steps"_a = all.steps, "verified"_a = all.verified, "unknown"_a = all.unknown,
                  "skipped"_a = all.skipped, "failed"_a = all.failed,
                  "unrepeatable"_a = all.unrepeatable, "in_part"_a = all.in_part,
                  "in_backward"_a = all.in_backward, "verified_bytes"_a = all.verified_bytes,
                  "other_bytes"_a = all.other_bytes, "evidence"_a = all.evidence,
                  "skip_reason"_a = decoded(all.skip_reason));
}

}  // namespace

void bind_verifier(py::module_& m) {
  py::class_<Verifier, Holder<Verifier>>(m, "Verifier")
      .def(py::init([](std::int64_t every, std::int64_t max_bytes, const std::string& folder,
                       double extra_seconds) {
             return Holder<Verifier>(
                 new Verifier({every, max_bytes, folder, extra_seconds, &forward_interrupt}));
           }),
           py::arg("every"), py::arg("max_bytes"), py::arg("save_operands"),
           py::arg("extra_seconds") = VerifierOptions().extra_seconds)
      .def("connect", &Verifier::connect, py::arg("store"), py::arg("rank"), py::arg("size"),
           NoGil())
      .def("begin_step", &Verifier::begin_step, py::arg("step"), NoGil())
      .def("verify_rest", &Verifier::verify_rest, NoGil())
      .def("end_step", &Verifier::end_step, py::arg("wait"), NoGil())
      .def("pause", &Verifier::pause, py::arg("paused"), NoGil())
      .def("collect", &collect_results, py::arg("step"), py::arg("lost"))
      .def("follow_suspect", &Verifier::follow_suspect, NoGil())
      .def("release", &Verifier::release, py::arg("rank"), NoGil())
      .def("restart", &Verifier::restart, NoGil())
      .def("operators", &verified_operators);
  m.attr("MAX_VERIFIED_BYTES") = VerifierOptions().max_bytes;
  m.def(
      "is_verifiable",
      [](const std::string& name, const std::string& overload) {
        const auto op = c10::Dispatcher::singleton().findSchema({name, overload});
        return op && verify::traits_of(*op, c10::DispatchKey::CUDA);
      },
      py::arg("name"), py::arg("overload"));
  m.def("declare_pure", &declare_pure, py::arg("name"));
}

}  // namespace byzccl::torch
