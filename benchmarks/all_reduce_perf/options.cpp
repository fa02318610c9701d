// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/options.hpp"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <byzccl/attack.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <cstdlib>
#include <map>

namespace byzccl::bench {

std::vector<std::int64_t> Options::sizes() const {
  std::vector<std::int64_t> all;
  for (std::int64_t bytes = min_bytes; bytes <= max_bytes;) {
    all.push_back(bytes);
    bytes = factor > 1 ? std::max<std::int64_t>(bytes, 1) * factor : bytes + step_bytes;
  }
  return all;
}

Options parse_options(int argc, char** argv) {
  Options options;
  CLI::App app(
      "Measures byzccl's robust all-reduce or reduce-scatter on GPUs beside NCCL's plain sum of "
      "the "
      "same run, again and again over the same buffer, as nccl-tests does.");
  const CLI::AsSizeValue bytes(false);
  app.add_option("-b,--minbytes", options.min_bytes, "smallest size, such as 8M")->transform(bytes);
  app.add_option("-e,--maxbytes", options.max_bytes, "largest size")->transform(bytes);
  app.add_option("-i,--stepbytes", options.step_bytes, "from one size to the next")
      ->transform(bytes)
      ->check(CLI::PositiveNumber);
  app.add_option("-f,--stepfactor", options.factor, "the same as a factor")
      ->check(CLI::Range(2, 1 << 20));
  app.add_option("-n,--iters", options.iterations, "timed calls")->check(CLI::PositiveNumber);
  app.add_option("-w,--warmup_iters", options.warmup, "calls before")
      ->check(CLI::NonNegativeNumber);
  app.add_option("-c,--check", options.check, "1: compare the result with the CPU's");
  app.add_flag("--planned", options.planned, "agree on each size once, and then only launch");
  app.add_option(
         "-G,--cudagraph", options.graph_launches,
         "capture the timed calls in a CUDA graph and replay it so often; implies --planned")
      ->check(CLI::NonNegativeNumber);
  app.add_option("-R,--local_register", options.registered,
                 "1: vectors lie where peers reach them, so that a fused kernel copies nothing");
  app.add_option("-t,--nthreads", options.threads, "ranks: this number ..")
      ->check(CLI::Range(1, 256));
  app.add_option("-g,--ngpus", options.gpus, ".. times this one")->check(CLI::Range(1, 256));
  const std::map<std::string, DType> types{{"float", DType::kFloat32},
                                           {"half", DType::kFloat16},
                                           {"bfloat16", DType::kBFloat16},
                                           {"double", DType::kFloat64}};
  app.add_option("-d,--datatype", options.dtype, "float, half, bfloat16 or double")
      ->transform(CLI::CheckedTransformer(types))
      ->option_text("TYPE");
  app.add_option("--rule", options.rule, "default: that of --against, or mda(f=BYZANTINE)");
  std::string algorithm = "sharded";
  app.add_option("--algorithm", algorithm,
                 "ring, sharded, sketched, or fused, which is --algorithm sharded --fused require")
      ->check(CLI::IsMember({"ring", "sharded", "sketched", "fused"}))
      ->option_text("NAME");
  const std::map<std::string, Fused> ways{
      {"never", Fused::kNever}, {"auto", Fused::kAuto}, {"require", Fused::kRequire}};
  app.add_option("--fused", options.fused, "one kernel on each GPU: never, auto or require")
      ->transform(CLI::CheckedTransformer(ways))
      ->option_text("NAME");
  const std::map<std::string, Integrity> levels{{"none", Integrity::kNone},
                                                {"checked", Integrity::kChecked},
                                                {"audited", Integrity::kAudited}};
  app.add_option("--integrity", options.integrity, "none, checked or audited")
      ->transform(CLI::CheckedTransformer(levels))
      ->option_text("NAME");
  app.add_option("--tune", options.tune,
                 "measure messages, one-shot and kernel, and write into this file from which size "
                 "each is the fastest for these ranks; BYZCCL_FUSED=FILE then uses it");
  std::string against;
  app.add_option("--against", against, "faults or attackers: that recipe, with one call per step")
      ->check(CLI::IsMember({"faults", "attackers"}))
      ->excludes("--algorithm", "--fused", "--integrity", "--tune")
      ->option_text("NAME");
  app.add_flag("--reduce-scatter", options.scatters,
               "measure reduce-scatters, out of place; the sizes are those of the input")
      ->excludes("--tune");
  app.add_option("--byzantine", options.byzantine, "how many of the last ranks attack")
      ->check(CLI::NonNegativeNumber);
  app.add_option("--attack", options.attack, "what these send; docs/reference/attacks.md");
  app.add_flag("--as-threads", options.as_threads, "ranks are threads, each with a GPU of its own");
  app.add_option("--timeout", options.timeout_seconds, "seconds for one call")
      ->check(CLI::PositiveNumber);
  app.add_option("--json", options.json, "file for the figures");
  app.add_option("--commit", options.commit, "written into it");
  try {
    app.parse(argc, argv);
    if (algorithm != "fused") options.algorithm = parse_algorithm(algorithm);
    if (algorithm == "fused") options.fused = Fused::kRequire;
    if (options.graph_launches > 0) {
      options.planned = true;
      options.warmup = std::max(options.warmup, 1);  // Only a call with a plan can be captured.
    }
    if (!options.tune.empty()) {
      if (app.count("--minbytes") == 0) options.min_bytes = std::int64_t{4} << 10;
      // Go past 200 MB, where the fused kernel's copies are expected to cost more than fusing
      // saves.
      if (app.count("--maxbytes") == 0) options.max_bytes = std::int64_t{512} << 20;
      if (app.count("--stepfactor") + app.count("--stepbytes") == 0) options.factor = 2;
    }
  } catch (const CLI::ParseError& error) {
    std::exit(app.exit(error));
  }
  BYZCCL_CHECK(options.ranks() <= 256, "at most 256 ranks, got ", options.ranks());
  BYZCCL_CHECK(options.byzantine < options.ranks(), "byzantine must be below the ", options.ranks(),
               " ranks, got ", options.byzantine);
  BYZCCL_CHECK(options.tune.empty() || options.algorithm != Algorithm::kSketched,
               "--tune compares fused kernels, which the algorithm sketched does not have");
  if (!against.empty()) {
    options.against = parse_threat(against);
    const Setting setting = options.setting();
    options.algorithm = setting.options.algorithm;
    options.fused = setting.options.fused;
    options.integrity = setting.options.integrity;
    options.planned = options.planned || setting.options.planned;
    if (options.rule.empty()) options.rule = to_text(setting.rule);
  }
  if (options.rule.empty()) options.rule = concat("mda(f=", options.byzantine, ")");
  plan(Rule::parse(options.rule), options.ranks());
  check_algorithm(Rule::parse(options.rule), options.ranks(), options.algorithm);
  Attack::parse(options.attack);
  return options;
}

}  // namespace byzccl::bench
