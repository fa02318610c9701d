// SPDX-License-Identifier: MIT
#include "csrc/attack/table.hpp"

#include <byzccl/error.hpp>
#include <limits>
#include <type_traits>

namespace byzccl::attacks {
namespace {

constexpr double kAny = -std::numeric_limits<double>::infinity();

constexpr Parameter scale(double fallback) { return {"scale", &Attack::scale, fallback, kAny}; }
constexpr Parameter value(double fallback) { return {"value", &Attack::value, fallback, kAny}; }
constexpr Parameter kTarget{"target", &Attack::target};
constexpr Parameter kSeed{"seed", &Attack::seed};
constexpr Parameter kDirection{"perturbation", &Attack::perturbation,
                               static_cast<double>(Perturbation::kStd)};
constexpr Parameter kUphill{"perturbation", &Attack::perturbation,
                            static_cast<double>(Perturbation::kUnit)};
constexpr Parameter kZ{"z", &Attack::z, 0, kAny, "from n and f"};
constexpr Parameter kFangScale{"scale", &Attack::scale, 2, 1};
constexpr Parameter kRate{"rate", &Attack::rate, 0.01, kAny};
constexpr Parameter kAge{"age", &Attack::age, 1};
constexpr Parameter kSigma{"sigma", &Attack::sigma, 1};
constexpr Parameter kBit{"bit", &Attack::bit, 0, 0, "drawn"};
constexpr Parameter kCount{"count", &Attack::count, 1, 1};

}  // namespace

std::span<const Row> table() {
  using enum AttackKind;
  // It is never destroyed, because other threads may outlive main.
  static const auto& kTable = *new std::vector<Row>{
      {kNone, "none", "behaves: sends an honest vector"},
      {kSignFlip, "sign_flip", "minus the honest mean, scaled", {scale(1)}},
      {kInnerProduct, "ipm", "inner product manipulation: minus twice the mean", {scale(2)}},
      {kAlie, "alie", "a little is enough: the mean less z standard deviations", {kZ}},
      {kMinMax,
       "min_max",
       "leaves the mean as far as the farthest honest pair is apart",
       {kDirection}},
      {kMinSum,
       "min_sum",
       "the same bound on the sum of squared distances: stays nearer",
       {kDirection}},
      {.kind = kOptimalAlie,
       .name = "optimal_alie",
       .description = "alie with the z that takes the rule's output farthest from the mean",
       .asks_rule = true},
      {.kind = kOptimalInnerProduct,
       .name = "optimal_ipm",
       .description = "ipm with the scale that takes the rule's output farthest from the mean",
       .asks_rule = true},
      {kFangKrum, "fang_krum", "against the mean's signs, as far as Krum still takes it"},
      {kFangTrim,
       "fang_trim",
       "beyond the honest values, on the side that the mean is not on",
       {kFangScale, kSeed}},
      {kDissensus,
       "dissensus",
       "takes a node of gossip back from its honest neighbours",
       {scale(1)}},
      {kMimic, "mimic", "repeats one honest rank", {kTarget}},
      {kDrift, "drift", "honest at first, then a bias that grows with the step", {kRate}},
      {kStale, "stale", "the vector of some steps ago", {kAge}},
      {kGaussian, "gaussian", "normal noise", {kSigma}},
      {kUniform, "uniform", "uniform noise in [-scale, scale)", {scale(1), kSeed}},
      {kConstant, "constant", "one value in every coordinate", {value(0)}},
      {kSpike, "spike", "the mean, but one coordinate is huge", {value(1e30), kTarget}},
      {kBitFlip,
       "bit_flip",
       "honest but for one bit of one element, or of neighbours",
       {kBit, kCount, kSeed}},
      {kNan, "nan", "NaN in every coordinate"},
      {kInf, "inf", "infinity in every coordinate"},
      {.kind = kEquivocate,
       .name = "equivocate",
       .description = "sends its vector to some ranks and -scale times it to others",
       .parameters = {scale(1)},
       .on_messages = true},
      {.kind = kTamper,
       .name = "tamper",
       .description = "sends -scale times what it relays (ring) or combined (sharded)",
       .parameters = {scale(1)},
       .on_messages = true},
      {kErase,
       "erase",
       "a bias, and in every fifth step a huge opposite vector",
       {scale(0.75), kDirection}},
      {kBurst, "burst", "the mean, but far uphill in every fifth step", {scale(3.8), kUphill}},
      {kAdaptive,
       "adaptive",
       "a bias and noise just inside the history filter's limits",
       {scale(1.5), kDirection}},
  };
  return kTable;
}

const Row& row_of(AttackKind kind) {
  for (const Row& row : table()) {
    if (row.kind == kind) return row;
  }
  throw_invalid_argument("an attack of unknown kind");
}

Attack complete(const Attack& attack) {
  Attack full = attack;
  const Row& row = row_of(attack.kind);
  for (const Parameter& parameter : row.parameters) {
    std::visit(
        [&](auto member) {
          using T = typename std::remove_reference_t<decltype(full.*member)>::value_type;
          if (full.*member) {
            if constexpr (!std::is_enum_v<T>) {
              BYZCCL_CHECK(static_cast<double>(*(full.*member)) >= parameter.least, row.name,
                           " needs ", parameter.name, " >= ", parameter.least, ", got ",
                           parameter.name, " = ", *(full.*member));
            }
          } else if (parameter.otherwise.empty()) {
            full.*member = static_cast<T>(parameter.fallback);
          }
        },
        parameter.member);
  }
  return full;
}

}  // namespace byzccl::attacks
