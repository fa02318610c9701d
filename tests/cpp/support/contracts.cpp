// SPDX-License-Identifier: MIT
#include "support/contracts.hpp"

#include <algorithm>
#include <array>
#include <atomic>
#include <mutex>
#include <optional>
#include <random>
#include <stdexcept>

#include "csrc/path/resolve.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "support/every_rule.hpp"
#include "support/reduced.hpp"

namespace byzccl::test::contracts {
namespace {

constexpr DType kFloat = DType::kFloat32;
constexpr int kVectors = 3;  // in the groups that fail

bool is_accepted(const Testbed& testbed, const CommunicatorOptions& options) {
  try {
    const Path path = resolve(options, {.ranks = 4, .on_device = testbed.is_device});
    return options.fused == Fused::kNever || (testbed.is_device && path.may_fuse);
  } catch (const InvalidArgument&) {
    return false;
  }
}

enum class Collective { kAllReduce, kReduce, kScatter, kScatterInPlace, kBuckets };
constexpr std::array kCollectives{"all_reduce", "reduce", "reduce_scatter",
                                  "reduce_scatter in place", "three buckets"};

struct Case {
  Rule rule;
  Collective collective;
  DType dtype;
  std::int64_t d;             ///< the columns of each rank
  std::vector<Bytes> x = {};  ///< by rank
  Expected expected = {};     ///< over whole vectors
};

bool scatters(const Case& c) {
  return c.collective == Collective::kScatter || c.collective == Collective::kScatterInPlace;
}

/// Whether vectors are added in their own dtype, in an order that the transport chooses.
bool sums_vectors(const CommunicatorOptions& path) {
  return path.algorithm == Algorithm::kSketched || path.ranks_per_voter > 1;
}

/// Whether the distances are sums of the same terms in the same order as in aggregate().
bool keeps_order(const CommunicatorOptions& path, const Case& c) {
  return !sums_vectors(path) && path.parts == 1 && c.collective != Collective::kBuckets;
}

/// Whether the path supports the case, and decides once for the whole vectors.
bool applies(const CommunicatorOptions& path, const Case& c, int n) {
  const Plan planned = plan(c.rule, n);
  const bool is_sketched = path.algorithm == Algorithm::kSketched;
  if (path.parts > 1 && planned.needs_previous) return false;
  if (!message_of<InvalidArgument>([&] { check_algorithm(c.rule, n, path.algorithm); }).empty()) {
    return false;
  }
  if (c.collective == Collective::kBuckets) {
    return !planned.separable ||
           !(is_sketched || (path.planned && path.algorithm == Algorithm::kSharded));
  }
  return c.collective == Collective::kAllReduce || ranks_of(path, n) == n;
}

/// Multiples of 1/16 below 2, whose squared distances and means of two are exact in any order.
Bytes coarse_vector(int rank, std::int64_t d, DType dtype) {
  std::mt19937 random(static_cast<unsigned>(rank) + 1);
  std::vector<double> values(static_cast<std::size_t>(d));
  for (double& value : values) value = static_cast<double>(random() % 32) / 16;
  return encode(values, dtype);
}

/// The n vectors that the rule is given: the means of voters, or the concatenations of parts.
std::vector<Bytes> whole_vectors(const CommunicatorOptions& path, const Case& c) {
  std::vector<Bytes> whole;
  for (auto first = c.x.begin(); first != c.x.end(); first += ranks_of(path, 1)) {
    const std::vector<Bytes> own(first, first + ranks_of(path, 1));
    Bytes& x = whole.emplace_back();
    for (const Bytes& part : own) x.insert(x.end(), part.begin(), part.end());
    if (path.ranks_per_voter > 1) x = expected_of(own, c.d, c.dtype, Rule()).out;
  }
  return whole;
}

/// Case k is step k. A planned path makes each call twice, so that the second one has a plan.
std::vector<Case> cases_of(const Testbed& testbed, const CommunicatorOptions& path, int n,
                           int stride, int first) {
  const std::array<std::int64_t, 7> lengths{
      1000, 0, testbed.longest, 1, std::int64_t{1024} * n + 3, n - 1, 7};
  const std::vector<Rule> rules = every_rule(n);
  std::vector<Case> cases;
  for (int i = first % stride; i < 35 * std::ssize(rules);) {
    Case c{rules[i / 35], static_cast<Collective>(i % 5), static_cast<DType>(i % 4),
           std::min(lengths[i % 7], testbed.longest)};
    const bool is_used = applies(path, c, n);
    i += is_used ? stride : 1;
    if (!is_used) continue;
    if (path.algorithm == Algorithm::kSketched) c.d %= 2000;  // Short vectors are sketched exactly.
    if (scatters(c)) c.d += (n - c.d % n) % n;
    for (int rank = 0; rank < ranks_of(path, n); ++rank) {
      c.x.push_back(keeps_order(path, c) ? random_vector(rank, c.d, c.dtype)
                                         : coarse_vector(rank, c.d, c.dtype));
    }
    const std::vector<Bytes> whole = whole_vectors(path, c);
    for (int call = 0; call < (path.planned ? 2 : 1); ++call) {
      if (call == 0 || c.rule.before.bucketing) {
        const Caller caller{.step = std::ssize(cases)};
        c.expected = testbed.aggregate(whole, c.d * path.parts, c.dtype, c.rule, caller);
        c.expected.report.d = c.d;
      }
      cases.push_back(c);
    }
  }
  return cases;
}

/// A rank's columns of the result, as offsets in bytes.
struct Output {
  std::ptrdiff_t begin = 0;
  std::ptrdiff_t end = 0;
};

Output output_of(const Case& c, int rank, int n) {
  const std::ptrdiff_t bytes = std::ssize(c.x[rank]);
  if (scatters(c)) return {bytes / n * rank, bytes / n * (rank + 1)};
  return {0, c.collective == Collective::kReduce && rank != n / 2 ? 0 : bytes};
}

/// @param out  has the size of x, and is written only by a reduce_scatter outside x
Pending call(Communicator& communicator, const Case& c, Bytes& x, Bytes& out) {
  const int n = communicator.size();
  if (c.collective == Collective::kAllReduce) {
    return communicator.all_reduce(x.data(), c.d, c.dtype, c.rule);
  }
  if (c.collective == Collective::kReduce) {
    return communicator.reduce(x.data(), c.d, c.dtype, c.rule, n / 2);
  }
  if (scatters(c)) {
    std::byte* const own = out.data() + output_of(c, communicator.rank(), n).begin;
    return communicator.reduce_scatter(x.data(), own, c.d, c.dtype, c.rule);
  }
  Exchange exchange = communicator.begin(c.rule);
  const auto size = static_cast<std::int64_t>(size_of(c.dtype));
  for (int bucket = 0; bucket < 3; ++bucket) {
    const std::int64_t begin = c.d * bucket / 3;
    exchange.add(x.data() + begin * size, c.d * (bucket + 1) / 3 - begin, c.dtype);
  }
  return exchange.finish();
}

/// Runs the case on one rank and checks the outcome there.
Expected run_case(Communicator& communicator, const CommunicatorOptions& path, const Case& c,
                  const std::string& name) {
  const int rank = communicator.rank();
  const Bytes& given = c.x[rank];
  Bytes x = given;
  Bytes apart = given;
  Bytes& out = c.collective == Collective::kScatter ? apart : x;
  const Report report = call(communicator, c, x, out).report();

  const auto [begin, end] = output_of(c, rank, communicator.size());
  const Bytes got(out.begin() + begin, out.begin() + end);
  std::copy(given.begin() + begin, given.begin() + end, out.begin() + begin);
  expect(x == given && apart == given, name + ": bytes outside the output have changed");

  const auto part = c.expected.out.begin() + rank % path.parts * std::ssize(given);
  const Bytes wanted(part + begin, part + end);
  const Report& local = c.expected.report;
  // The distances of scaled or averaged rows are inexact even for coarse vectors.
  const bool has_exact_sums = !c.rule.before.scaling && !c.rule.before.bucketing;
  if (keeps_order(path, c) || (has_exact_sums && !sums_vectors(path))) {
    expect(got == wanted, name + ": the result has other bits");
    expect_same_report(report, local, name);
  } else {
    const double bound = std::max(2 * (local.n + 1) * rounding_of(c.dtype), 1e-6);
    const double error = largest_difference(got, wanted, c.dtype);
    expect(error <= bound, concat(name, ": the result differs by ", error));
    expect(report.n == local.n && report.d == local.d && report.flagged == local.flagged,
           name + ": n, d or flagged");
  }
  return {got, report};
}

/// Returns the error of a call once its vector is free. @throws std::runtime_error if it has none
/// @param is_launched  whether a device may have the call before any rank knows of the error.
///     Otherwise wait() must raise it, because nothing else keeps the caller from using the vector
template <class Kind>
Kind error_of(const std::function<Pending()>& make_call, const std::string& name,
              bool is_launched = false) {
  std::optional<Pending> pending;
  try {
    pending = make_call();
    pending->wait();
    if (is_launched) pending->report();
  } catch (const Kind& error) {
    while (pending && pending->in_use()) pause_for(std::chrono::milliseconds(2));
    return error;
  } catch (const Error& error) {
    throw std::runtime_error(concat(name, ": another kind of error: ", error.what()));
  }
  throw std::runtime_error(name + ": the call has succeeded");
}

/// A call of the groups that fail.
struct Call {
  std::int64_t d = 100;
  DType dtype = kFloat;
  const char* rule = "mda(f=1)";

  Pending operator()(Communicator& communicator, Bytes& x) const {
    x = constant_vector(2, d, dtype);
    return communicator.all_reduce(x.data(), d, dtype, Rule::parse(rule));
  }
  /// The result of equal vectors is that vector, too.
  bool is_intact(const Bytes& x) const { return x == constant_vector(2, d, dtype); }
};

/// A rank of the second vector, so that it is neither the first nor the last.
int culprit_of(const CommunicatorOptions& path) { return ranks_of(path, 2) - 1; }

}  // namespace

std::vector<CommunicatorOptions> paths(const Testbed& testbed) {
  std::string in_shards;  // Without this table, short vectors take the one-shot kernel.
  for (int n = 1; n <= 8; ++n) in_shards += concat(n, " sharded 0 kernel\n");
  std::vector<CommunicatorOptions> accepted;
  for (int i = 0; i < 3 * 3 * 16; ++i) {
    CommunicatorOptions path{.algorithm = static_cast<Algorithm>(i % 3),
                             .fused = (i / 9 & 1) != 0 ? Fused::kRequire : Fused::kNever,
                             .integrity = static_cast<Integrity>(i / 3 % 3),
                             .audit_rate = 1,
                             .parts = (i / 9 & 2) != 0 ? 2 : 1,
                             .chunk_bytes = 4096,
                             .ranks_per_voter = (i / 9 & 4) != 0 ? 2 : 1,
                             .sketch_seed = 5,
                             .planned = (i / 9 & 8) != 0};
    if (!is_accepted(testbed, path)) continue;
    accepted.push_back(path);
    if (path.fused == Fused::kNever || path.algorithm != Algorithm::kSharded) continue;
    path.fused_table = in_shards;
    accepted.push_back(path);
  }
  return accepted;
}

std::string name_of(const CommunicatorOptions& path) {
  return concat(to_text(path.algorithm), path.planned ? ", planned" : "",
                path.fused == Fused::kNever ? "" : ", fused",
                path.fused_table.empty() ? "" : " in shards", ", integrity ",
                to_text(path.integrity), path.parts > 1 ? ", in parts" : "",
                path.ranks_per_voter > 1 ? ", by voter" : "");
}

int ranks_of(const CommunicatorOptions& path, int n) {
  return n * path.parts * path.ranks_per_voter;
}

bool is_basic(const CommunicatorOptions& path) {
  return !sums_vectors(path) && path.parts == 1 && !path.planned &&
         path.integrity == Integrity::kNone;
}

bool is_nan(const Bytes& x) { return x == Bytes(x.size(), std::byte{0xff}); }

void check_results(const Testbed& testbed, CommunicatorOptions path, int n, int stride, int first) {
  const std::vector<Case> cases = cases_of(testbed, path, n, stride, first);
  expect(!cases.empty(), name_of(path) + ": no case applies");
  const auto describe = [&](const Case& c) {
    return concat(name_of(path), ": ", kCollectives[static_cast<std::size_t>(c.collective)], " ",
                  to_text(c.rule), ", n = ", n, ", d = ", c.d, ", ", to_text(c.dtype));
  };
  const bool fuses = path.fused != Fused::kNever;
  if (fuses) path.fused = Fused::kAuto;  // The cases without a kernel then send messages.
  std::vector<std::vector<Expected>> outcomes(ranks_of(path, n));
  testbed.run(ranks_of(path, n), path, [&](Communicator& communicator) {
    for (std::int64_t step = 0; step < std::ssize(cases); ++step) {
      const Case& c = cases[step];
      const std::string name = describe(c);
      const Report& report =
          outcomes[communicator.rank()].emplace_back(run_case(communicator, path, c, name)).report;
      expect(report.step == step && report.algorithm == to_text(path.algorithm),
             name + ": step or algorithm");
      expect(report.fused == (fuses && c.collective != Collective::kReduce &&
                              testbed.has_kernel(c.rule, n, c.dtype)),
             name + ": fused");
      expect(report.planned || !testbed.is_device || !path.planned || step % 2 == 0,
             name + ": the repeated call has no plan");
    }
  });
  for (int rank = 0; rank < std::ssize(outcomes); ++rank) {
    for (std::size_t step = 0; step < cases.size(); ++step) {
      const Case& c = cases[step];
      const std::string name = concat(describe(c), ", rank ", rank);
      const Expected& own = outcomes[rank][step];
      const Expected& other = outcomes[rank % path.parts][step];
      expect_same_report(own.report, other.report, name);
      const bool is_shared = !scatters(c) && c.collective != Collective::kReduce;
      expect(!is_shared || own.out == other.out, name + ": the ranks have different bits");
    }
  }
}

void check_mismatch(const Testbed& testbed, const CommunicatorOptions& path) {
  const std::string name = name_of(path);
  const int culprit = culprit_of(path);
  const bool compares_on_device = testbed.is_device && path.planned;
  const Call usual;
  const Call longer{.d = 8000};  // A fused kernel has several blocks for it.
  for (const bool has_plan : {false, true}) {
    if (has_plan && !compares_on_device) break;
    testbed.run(ranks_of(path, kVectors), path, [&](Communicator& communicator) {
      Bytes x;
      // Returns whether the vector is intact.
      const auto differ = [&](const Call& other, bool is_launched = false) {
        const Call& own = communicator.rank() == culprit ? other : usual;
        const std::string said =
            error_of<MismatchError>([&] { return own(communicator, x); }, name, is_launched).what();
        expect(said.find(concat("from rank ", culprit)) != std::string::npos,
               concat(name, ": ", said));
        return own.is_intact(x);
      };
      for (const Call& other : {longer, Call{.dtype = DType::kBFloat16}, Call{.rule = "mean"}}) {
        expect(differ(other), name + ": a first call has changed its vector");
      }
      usual(communicator, x).report();
      expect(usual.is_intact(x), name + ": the next call");
      if (has_plan) longer(communicator, x).report();
      const bool is_intact = differ(longer, compares_on_device);
      if (compares_on_device) {
        expect(is_nan(x), name + ": the output is not NaN");
        error_of<MismatchError>([&] { return usual(communicator, x); }, name + ", a later call");
        expect(is_nan(x), name + ": the output of a later call is not NaN");
      } else {
        expect(is_intact, name + ": a repeated call has changed its vector");
        usual(communicator, x).report();
      }
    });
  }
}

void check_missing_rank(const Testbed& testbed, CommunicatorOptions path,
                        std::chrono::milliseconds timeout,
                        const std::function<void()>& is_waiting) {
  const std::string name = name_of(path);
  const int culprit = culprit_of(path);
  const bool is_launched = testbed.is_device && path.planned;
  std::atomic<int> warnings = 0;
  path.timeout = timeout;
  path.on_warning = [&](const Warning& warning) {
    const bool names_it = warning.seen.starts_with(concat("rank ", culprit, " is")) &&
                          warning.job_ranks == std::vector{culprit};
    warnings += warning.code == "late-rank" && names_it ? 1 : 0;
  };
  std::mutex mutex;
  Condition changed;
  int waiting = ranks_of(path, kVectors) - 1;
  testbed.run(ranks_of(path, kVectors), path, [&](Communicator& communicator) {
    Bytes x;
    const auto reduce = [&] { return Call()(communicator, x); };
    std::shared_ptr<void> leaves(nullptr, [&](void*) {  // Also after a failed check.
      const std::lock_guard lock(mutex);
      --waiting;
      changed.notify_all();
    });
    reduce().report();
    if (communicator.rank() == culprit) {
      is_waiting();
      std::unique_lock lock(mutex);
      changed.wait(lock, [&] { return waiting <= 0; });
    }
    const auto error = error_of<TransportError>(reduce, name, is_launched);
    const std::string said = error.what();
    expect(error.suspects() == std::vector{culprit} && !error.contested(),
           concat(name, ": ", said));
    if (is_launched) expect(is_nan(x), name + ": the output is not NaN");
    expect(error_of<TransportError>(reduce, name).what() == said, name + ": a later call");
    if (is_launched) expect(is_nan(x), name + ": the output of a later call is not NaN");
  });
  // The ranks of other voters exchange their headers only after those inside each voter.
  expect(warnings >= (path.ranks_per_voter > 1 ? 1 : 2),
         name + ": the ranks that waited have not warned");
}

void check_abort_on_host(const CommunicatorOptions& path) {
  const std::string name = name_of(path);
  const int culprit = culprit_of(path);
  // The first rule decides after the last bucket. The second has a result for each one.
  for (const char* rule : {"mda(f=1)", "mean"}) {
    test::run(ranks_of(path, kVectors), path, [&](Communicator& communicator) {
      const bool aborts = communicator.rank() == culprit;
      Bytes first = constant_vector(2, 5000, kFloat);
      Bytes second = first;
      Exchange exchange = communicator.begin(Rule::parse(rule));
      exchange.add(first.data(), 5000, kFloat);
      if (aborts) {
        pause_for(std::chrono::milliseconds(100));  // The first bucket travels meanwhile.
        communicator.abort("it was preempted");
      }
      exchange.add(second.data(), 5000, kFloat);
      Pending pending = exchange.finish();
      const std::string said = message_of<TransportError>([&] { pending.wait(); });
      const std::string blamed = aborts ? "" : concat("rank ", culprit, " ");
      expect(said.starts_with(blamed + "gave up: it was preempted"), concat(name, ": ", said));
      expect(!pending.in_use(), name + ": the vectors are still in use");
      Bytes x;
      const auto later = error_of<TransportError>([&] { return Call()(communicator, x); }, name);
      expect(later.what() == said, name + ": a later call");
    });
  }
}

}  // namespace byzccl::test::contracts
