// SPDX-License-Identifier: MIT
// Finds defective devices and wrong collectives by verifying real training steps. The method and
// its limits are in docs/guide/bad_devices.md.

#pragma once

#include <cstddef>
#include <cstdint>
#include <exception>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <utility>
#include <vector>

namespace byzccl::torch {

struct VerifierOptions {
  /// The first step and each multiple of this number are verified.
  std::int64_t every = 100;
  /// The limit for the tensors that verification allocates at one time, from 4 KiB to 1 GiB. A
  /// larger operator is verified in pieces. Each lack of memory halves the limit for ten checks.
  std::int64_t max_bytes = std::int64_t{512} << 20;
  /// A folder for the operands of the first failed operators, or empty. With a folder, a CUDA
  /// device that has had an error is awaited after each verified operator until three are saved.
  std::string save_operands = {};
  /// The steps that are verified after an error or for a suspect may take this long, plus 5 % of
  /// the time since the verifier was made.
  double extra_seconds = 600;
  /// Gets each error for which a check is skipped, on the operator's thread. It must not throw.
  std::function<void(const std::exception&)> on_error = {};
  /// Up to this many ranks wait for the merge of their results. A larger job merges them in a
  /// thread, and gets them a few steps later. It must be the same on all ranks.
  int most_waiting_ranks = 64;
  /// Whether the job has checks without having asked for them. They then end on all ranks as soon
  /// as one breaks or is missed, and each verdict needs proof. It must be the same on all ranks.
  bool is_default = false;
};

/// What one rank has verified. The maps count calls by the name of the operator.
struct VerifiedOperators {
  using Calls = std::map<std::string, std::int64_t>;

  std::int64_t steps = 0;
  Calls verified;
  Calls unknown;       ///< They compute something, but are not known to be pure.
  Calls skipped;       ///< An error or a lack of memory has prevented the check.
  Calls failed;        ///< A result was wrong.
  Calls unrepeatable;  ///< A deterministic kernel differed from itself, but only within rounding.
  std::int64_t in_part = 0;      ///< the verified calls whose results were not all compared
  std::int64_t in_backward = 0;  ///< the verified calls of backward passes
  /// The sizes of the operands, as far as their results were compared, and of all others.
  double verified_bytes = 0, other_bytes = 0;
  /// For each operator in `failed` or `unrepeatable`, its operands and the size of an error.
  std::map<std::string, std::string> evidence;
  std::string skip_reason;     ///< of the last call in `skipped`
  Calls unseen = {};           ///< the work that has bypassed the dispatcher, by its kind
  double unsampled_bytes = 0;  ///< the part of `other_bytes` from the calls `in_part`
};

/// A verdict on one rank. It is the same on all ranks.
struct OperatorVerdict {
  int rank = 0;
  std::string outcome;  ///< "transient", "device", "software" or "inconclusive"
  std::string reason;   ///< the operator with its dtype and shapes, and the size of the error
  std::string name;     ///< the operator alone, such as "aten::mm"
};

/// The collectives of all checks so far. A call counts once for each rank that has made it.
struct VerifiedCollectives {
  VerifiedOperators::Calls verified;    ///< by name, such as "all_reduce"
  VerifiedOperators::Calls unverified;  ///< by name and reason, with a colon between them
  /// This counts the unverified reductions of which at most the results were compared: those other
  /// than sums, and sums that are smaller than their limit for rounding.
  std::int64_t in_part = 0;
  /// This counts the unverified sums whose values are not finite, or may have overflowed.
  std::int64_t not_finite = 0;
};

/// A collective whose results do not follow from its inputs. It does not show who is at fault.
struct WrongCollective {
  std::int64_t step = 0;
  std::string name;   ///< such as "all_gather", or "byzccl.all_reduce" for byzccl's own
  std::string group;  ///< such as "ranks 0-3"
  std::string dtype;
  std::int64_t elements = 0;
  /// The first 64 ranks whose result differs; empty if only the group can be named.
  std::vector<int> job_ranks;
  std::string reason;              ///< all of that, and the size of the error
  bool recurs = false;             ///< whether an earlier check has found a wrong collective too
  std::optional<int> sender = {};  ///< for the name "send"; `job_ranks` then has the receiver
};

/// Gets the texts that the ranks have attached to a step, and returns what all ranks should learn.
using MergeAttachments =
    std::function<std::string(std::int64_t step, const std::map<int, std::string>& by_rank)>;

/// Returns a rank's details, which stay valid during the merge. If they have not arrived, it asks
/// the rank for them and returns nothing. The merge's result is then dropped, and it runs again.
using FetchDetails = std::function<std::optional<std::string_view>(int rank)>;
/// Like MergeAttachments, for attachments that have details.
using MergeDetails = std::function<std::string(
    std::int64_t step, const std::map<int, std::string>& by_rank, const FetchDetails& fetch)>;

/// Gets a step's records of the sends and receives whose peers this verifier does not observe. The
/// Python package compares those of several verifiers. Their format is private.
using ShareMessages = std::function<void(std::int64_t step, const std::string& records)>;

/// Returns whether the verdict "device" would stop the job, which then needs more evidence for it.
/// The answer must be the same on all ranks.
using StopsForDevice = std::function<bool()>;

/// What Verifier::collect() has learnt.
struct VerifierResults {
  std::vector<OperatorVerdict> verdicts;  ///< those that have changed
  /// The latest step that all ranks have verified, if that is new.
  std::optional<std::int64_t> step;
  /// Whether every rank without the verdict "device" verified operators then, and found no error.
  bool passed = false;
  std::string problem;                            ///< why results are missing, or empty
  std::vector<WrongCollective> collectives = {};  ///< the first wrong one of each new check
  /// The results of MergeAttachments, with their steps.
  std::vector<std::pair<std::int64_t, std::string>> attachments = {};
  /// The first 16-bit sum of each new check whose error exceeds only the statistical limit for
  /// rounding. That is no proof, so it must not stop a job. The check has not passed.
  std::vector<WrongCollective> improbable_sums = {};
  /// With ShareMessages: this rank's details of what was shared, by step.
  std::map<std::int64_t, std::string> own_messages = {};
  /// Whether the checks have just ended for good. `problem` says why, and nothing else is set.
  bool has_ended = false;
  /// Whether the check has not passed only because a rank has verified nothing, as under Join.
  bool is_incomplete = false;
};

/// What one rank has of the steps for which it has called Verifier::collect(). The greatest value
/// of all ranks holds for the job.
enum class Outstanding : std::uint8_t {
  kNothing,  ///< All ranks have taken in its results.
  kMissed,   ///< Some results cannot be taken in now.
  kResults,  ///< Verifier::collect_posted() can take in more.
};

/// One rank's verifier. It observes the thread that calls begin_step(), and its backward passes.
///
///     Verifier verifier({.every = 100});
///     verifier.connect(store, rank, size);
///     for (std::int64_t step = 0; step < steps; ++step) {
///       verifier.begin_step(step);
///       train();
///       for (const OperatorVerdict& verdict : verifier.collect(step).verdicts) report(verdict);
///     }
///
/// Only the constructor and connect() throw. The class is thread-safe, and holds no lock while it
/// calls a function of the caller.
class Verifier {
 public:
  /// @throws InvalidArgument
  explicit Verifier(VerifierOptions options = {});
  ~Verifier();

  /// Shares the results through `store`, whose keys nothing else may use. Without this call the
  /// verifier is rank 0 of 1. `job_ranks` [size] are the numbers by which a WrongCollective names
  /// the ranks, if those differ.
  /// @throws InvalidArgument
  void connect(c10::intrusive_ptr<c10d::Store> store, int rank, int size,
               std::vector<int> job_ranks = {});

  /// Ends the previous step, publishes the results that the device has finished, and verifies this
  /// step if it is due. Returns whether it is. It does not wait for a device, and must not be
  /// called while a CUDA graph is captured.
  bool begin_step(std::int64_t step);
  /// Returns what begin_step() would return.
  bool is_due(std::int64_t step) const;
  /// Verifies the rest of a step that was not due. With gradient accumulation, the optimizer would
  /// otherwise never be verified. The other ranks see its errors with the next check.
  void verify_rest();
  /// Adds a text to this rank's results of the current step, which must be a verified one.
  void attach(std::string text);
  /// The same, with details that the merging rank reads only if it needs them.
  void attach_with_details(std::string text, std::string details);
  /// Stops verifying until the next step. With `wait`, it waits for the device's results, and for
  /// this rank's merging thread. Without it, sends and receives are still recorded if the next step
  /// is due.
  void end_step(bool wait = false);
  /// While it is paused the verifier ignores all operators, such as those that a compiler times.
  void pause(bool paused);
  /// Stops verifying on this rank, because the caller's part of a check has broken. Go on calling
  /// collect(), which ends the checks on all ranks in the same step.
  void give_up(const std::string& reason);
  /// Returns whether collect() has reported the end of the checks.
  bool has_ended() const;

  /// Reads the results of all ranks but the `lost` ones. Call it for every step on every rank, best
  /// after all have begun that step, and all get the same answer. One rank merges the results (see
  /// `most_waiting_ranks`). Within this call, it calls `merge` for each step with attachments. The
  /// check fails if that throws. The same holds for `share`, which it calls first.
  VerifierResults collect(std::int64_t step, const std::vector<int>& lost = {},
                          const MergeAttachments& merge = {}, const ShareMessages& share = {});
  /// The same, for attach_with_details().
  VerifierResults collect_with_details(std::int64_t step, const std::vector<int>& lost,
                                       const MergeDetails& merge, const ShareMessages& share = {},
                                       const StopsForDevice& stops = {});
  /// Ends the checks of the steps for which collect() was called, waits for the device, and posts
  /// their results. The check of a later step goes on.
  Outstanding post_collected();
  /// Reads those results without a further step. Call it on every rank once all have returned from
  /// post_collected(), and repeat both while any rank gets kResults.
  VerifierResults collect_posted(const std::vector<int>& lost = {}, const MergeDetails& merge = {},
                                 const ShareMessages& share = {}, const StopsForDevice& stops = {});
  /// Like post_collected(), but it changes nothing, and waits for nothing.
  Outstanding outstanding() const;
  /// Returns the latest step with an error of this rank that the ranks have not taken in.
  std::optional<std::int64_t> unshared_error() const;
  /// Verifies the next steps too, because a rank is a suspect. Call it on every rank.
  void follow_suspect();
  /// Forgets the errors of `rank`. Call it on every rank.
  void release(int rank);
  /// Verifies the next step, whose number may be any, as after a checkpoint was loaded. Call it on
  /// every rank.
  void restart();

  /// Returns what this rank has verified in the steps whose results have arrived.
  VerifiedOperators operators() const;
  /// Returns the counts so far of the latest check whose results have not been taken in, if there
  /// is one. It does not ask a device.
  VerifiedOperators current() const;
  /// Returns what collect() has learnt about the collectives of all ranks.
  VerifiedCollectives collectives() const;

 private:
  struct State;
  const std::unique_ptr<State> state_;
};

/// The outputs of an operator that it leaves unwritten, or uses as scratch memory.
struct Exemptions {
  std::vector<std::size_t> results = {};    ///< by position
  std::vector<std::string> arguments = {};  ///< by name
};

/// Lets all verifiers run the operator `name`, such as "mylib::fused_mlp", again. It must depend
/// only on its arguments, change only those that its schema declares, and neither communicate nor
/// draw random numbers. Its results and written arguments are compared, and may vary by rounding.
void declare_pure(const std::string& name);
/// The same, but the outputs in `exempt` are not compared.
void declare_pure(const std::string& name, const Exemptions& exempt);

}  // namespace byzccl::torch
