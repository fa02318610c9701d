// SPDX-License-Identifier: MIT
// The verifier of operators and collectives.

#include "torch_ext/csrc/bindings/bindings.hpp"
#include "torch_ext/csrc/bindings/fetch.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/replicas/own_errors.hpp"
#include "torch_ext/csrc/verify/message_records.hpp"
#include "torch_ext/csrc/verify/observer.hpp"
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
    const py::object test = py::module_::import("byzccl._base.interrupts").attr("is_interrupt");
    if (!test(value).cast<bool>()) return;
  } catch (const py::error_already_set& later) {  // A handler has raised during the test.
    value = later.value();
  }
  Py_AddPendingCall(&raise_pending, value.release().ptr());
}

VerifierResults collect_results(Verifier& verifier, std::int64_t step, const std::vector<int>& lost,
                                const py::object& merge) {
  const MergeDetails with_gil = [&](std::int64_t checked, const auto& by_rank,
                                    const FetchDetails& fetch) {
    const py::gil_scoped_acquire gil;
    py::dict texts;
    for (const auto& [rank, text] : by_rank) texts[py::int_(rank)] = decoded(text);
    const auto alive = std::make_shared<FetchDetails>(fetch);
    return py::cast<std::string>(merge(checked, texts, BoundFetch{alive}));
  };
  const MergeDetails merges = merge.is_none() ? nullptr : with_gil;
  const py::gil_scoped_release release;
  return verifier.collect_with_details(step, lost, merges);
}

py::tuple judged_messages(const std::string& records, const py::function& read) {
  verify::CollectiveOutcome outcome;
  std::map<int, std::string> details;
  const auto fetch = [&](int rank) -> std::string_view {
    return details[rank] = read(rank).cast<std::string>();
  };
  const verify::JudgedLinks links = verify::judge_shared_messages(records, fetch, outcome);
  return py::make_tuple(outcome.counts.verified, outcome.counts.unverified,
                        outcome.counts.in_part + outcome.counts.not_finite, links.are_covered,
                        outcome.is_undecided, outcome.wrong, outcome.improbable, links.missing);
}

/// Covers the steps that this thread is verifying.
std::set<std::string> groups_that_summed(const std::vector<at::Tensor>& tensors) {
  std::set<std::string> names;
  for (const auto& step : verify::current_steps()) names.merge(step->summed.groups_of(tensors));
  return names;
}

/// Another thread may hold the verifier's lock while it waits for a store that needs the GIL.
template <class Result>
Result without_gil(const Verifier& verifier, Result (Verifier::*get)() const) {
  const py::gil_scoped_release release;
  return (verifier.*get)();
}

/// Texts from other ranks need not be valid UTF-8.
template <class Owner>
auto decoding(std::string Owner::*text) {
  return [text](const Owner& owner) { return decoded(owner.*text); };
}

py::dict decoded_calls(const VerifiedOperators::Calls& calls) {
  py::dict counts;
  for (const auto& [name, count] : calls) counts[decoded(name)] = count;
  return counts;
}

py::list listed_verdicts(const VerifierResults& results) {
  py::list verdicts;
  for (const auto& [rank, outcome, reason, name] : results.verdicts) {
    verdicts.append(py::make_tuple(rank, outcome, decoded(reason), decoded(name)));
  }
  return verdicts;
}

py::list listed_attachments(const VerifierResults& results) {
  py::list texts;
  for (const auto& [step, text] : results.attachments)
    texts.append(py::make_tuple(step, decoded(text)));
  return texts;
}

void bind_results(py::module_& m) {
  py::class_<BoundFetch>(m, "_Fetch").def("__call__", &BoundFetch::call, py::arg("rank"));
  py::class_<WrongCollective>(m, "WrongCollective")
      .def_readonly("step", &WrongCollective::step)
      .def_property_readonly("name", decoding(&WrongCollective::name))
      .def_property_readonly("group", decoding(&WrongCollective::group))
      .def_property_readonly("dtype", decoding(&WrongCollective::dtype))
      .def_readonly("elements", &WrongCollective::elements)
      .def_readonly("job_ranks", &WrongCollective::job_ranks)
      .def_property_readonly("reason", decoding(&WrongCollective::reason))
      .def_readonly("sender", &WrongCollective::sender)
      .def_readonly("recurs", &WrongCollective::recurs);
  py::class_<VerifierResults>(m, "VerifierResults")
      .def_property_readonly("verdicts", &listed_verdicts)
      .def_readonly("step", &VerifierResults::step)
      .def_readonly("passed", &VerifierResults::passed)
      .def_readonly("has_ended", &VerifierResults::has_ended)
      .def_property_readonly("problem", decoding(&VerifierResults::problem))
      .def_readonly("collectives", &VerifierResults::collectives)
      .def_readonly("improbable_sums", &VerifierResults::improbable_sums)
      .def_property_readonly("attachments", &listed_attachments);
}

template <auto Get>
py::dict verified_operators(const Verifier& verifier) {
  using py::literals::operator""_a;
  const VerifiedOperators all = without_gil(verifier, Get);
  const VerifiedCollectives collectives = without_gil(verifier, &Verifier::collectives);
  return py::dict("steps"_a = all.steps, "verified"_a = all.verified, "unknown"_a = all.unknown,
                  "skipped"_a = all.skipped, "failed"_a = all.failed,
                  "unrepeatable"_a = all.unrepeatable, "in_part"_a = all.in_part,
                  "in_backward"_a = all.in_backward, "verified_bytes"_a = all.verified_bytes,
                  "other_bytes"_a = all.other_bytes, "evidence"_a = all.evidence,
                  "collectives"_a = decoded_calls(collectives.verified),
                  "unverified_collectives"_a = decoded_calls(collectives.unverified),
                  "skip_reason"_a = decoded(all.skip_reason), "unseen"_a = all.unseen,
                  "unsampled_bytes"_a = all.unsampled_bytes);
}

}  // namespace

void bind_verifier(py::module_& m) {
  bind_results(m);
  py::class_<Verifier, Holder<Verifier>>(m, "Verifier")
      .def(py::init([](std::int64_t every, std::int64_t max_bytes, const std::string& folder,
                       double extra_seconds, int most_waiting_ranks, bool is_default) {
             return Holder<Verifier>(
                 new Verifier({every, max_bytes, folder, extra_seconds, &forward_interrupt,
                               most_waiting_ranks, is_default}));
           }),
           py::arg("every"), py::arg("max_bytes"), py::arg("save_operands"),
           py::arg("extra_seconds") = VerifierOptions().extra_seconds,
           py::arg("most_waiting_ranks") = VerifierOptions().most_waiting_ranks,
           py::arg("is_default") = false)
      .def("connect", &Verifier::connect, py::arg("store"), py::arg("rank"), py::arg("size"),
           py::arg("job_ranks") = std::vector<int>(), NoGil())
      .def("begin_step", &Verifier::begin_step, py::arg("step"), NoGil())
      .def("is_due", &Verifier::is_due, py::arg("step"), NoGil())
      .def("verify_rest", &Verifier::verify_rest, NoGil())
      .def("attach", &Verifier::attach_with_details, py::arg("text"), py::arg("details"), NoGil())
      .def("end_step", &Verifier::end_step, py::arg("wait"), NoGil())
      .def("pause", &Verifier::pause, py::arg("paused"), NoGil())
      .def("give_up", &Verifier::give_up, py::arg("reason"), NoGil())
      .def("collect", &collect_results, py::arg("step"), py::arg("lost"),
           py::arg("merge") = py::none())
      .def(
          "post_collected", [](Verifier& x) { return static_cast<int>(x.post_collected()); },
          NoGil())
      .def(
          "outstanding", [](const Verifier& x) { return static_cast<int>(x.outstanding()); },
          NoGil())
      .def("follow_suspect", &Verifier::follow_suspect, NoGil())
      .def("release", &Verifier::release, py::arg("rank"), NoGil())
      .def("restart", &Verifier::restart, NoGil())
      .def("operators", &verified_operators<&Verifier::operators>)
      .def("current", &verified_operators<&Verifier::current>);
  m.attr("MAX_VERIFIED_BYTES") = VerifierOptions().max_bytes;
  m.attr("MOST_WAITING_RANKS") = VerifierOptions().most_waiting_ranks;
  m.attr("WITHIN_ROUNDING") = verify::kWithinRounding;
  m.def(
      "is_verifiable",
      [](const std::string& name, const std::string& overload) {
        const auto op = c10::Dispatcher::singleton().findSchema({name, overload});
        return op && verify::traits_of(*op, c10::DispatchKey::CUDA);
      },
      py::arg("name"), py::arg("overload"));
  m.def(
      "declare_pure",
      [](const std::string& name, const std::vector<std::size_t>& results,
         const std::vector<std::string>& arguments) { declare_pure(name, {results, arguments}); },
      py::arg("name"), py::arg("results") = std::vector<std::size_t>(),
      py::arg("arguments") = std::vector<std::string>());
  m.def("judge_shared_messages", &judged_messages, py::arg("records"), py::arg("read"));
  m.def("groups_that_summed", &groups_that_summed, py::arg("tensors"));
  m.def("tell_own_errors", &replicas::tell_own_errors, py::arg("monitor"), py::arg("verifier"));
  m.def("is_observed", &verify::is_observed);
  m.def("note_unseen", &verify::note_unseen, py::arg("kind"));
}

}  // namespace byzccl::torch
