// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/options.hpp"

#include <CLI/CLI.hpp>
#include <algorithm>
#include <byzccl/attack.hpp>
#include <byzccl/error.hpp>
#include <byzccl/limits.hpp>
#include <byzccl/rule.hpp>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <limits>
#include <map>

#include "benchmarks/all_reduce_perf/groups.hpp"

namespace byzccl::bench {
namespace {

/// The arguments that take effect only once all have been parsed.
struct Words {
  std::string datatype = "float";
  std::string op = "sum";
  std::string algorithm = "sharded";
  std::string against;
  std::string columns;
  int average = 0;
  int blocking = 0;
};

/// Converts a size such as 8M or 1.5G to bytes.
CLI::Validator as_bytes() {
  const auto convert = [](std::string& text) {
    const std::size_t point = text.find('.');
    const std::size_t unit = std::min(text.find_first_not_of("0123456789. "), text.size());
    std::string whole = point == std::string::npos ? text : "1" + text.substr(unit);
    std::string error = CLI::AsSizeValue(false)(whole);
    if (!error.empty()) return error;
    double factor = 1;
    double bytes = 0;
    const bool is_number =
        CLI::detail::lexical_cast(whole, bytes) &&
        (point == std::string::npos || CLI::detail::lexical_cast(text.substr(0, unit), factor));
    if (!is_number || bytes < 0 || bytes * factor > 0x1p50)
      return text + " is not a size from 0 to 1024T";
    text = std::to_string(static_cast<std::int64_t>(bytes * factor));
    return std::string();
  };
  return {convert, "SIZE"};
}

void add_flags_of_nccl_tests(CLI::App& app, Options& options, Words& words) {
  app.option_defaults()->group("As in nccl-tests");
  const auto count = CLI::Range(0, std::numeric_limits<int>::max()).description("");
  const auto positive = CLI::Range(1, std::numeric_limits<int>::max()).description("");
  app.add_option("-t,--nthreads", options.threads, "ranks of each process: this number ..")
      ->check(CLI::Range(1, 256));
  app.add_option("-g,--ngpus", options.gpus, ".. times this one")->check(CLI::Range(1, 256));
  app.add_option("-b,--minbytes", options.min_bytes, "smallest size; default: 32M")
      ->transform(as_bytes());
  app.add_option("-e,--maxbytes", options.max_bytes, "largest size; default: 32M")
      ->transform(as_bytes());
  app.add_option("-i,--stepbytes", options.step_bytes, "from one size to the next")
      ->transform(as_bytes());
  app.add_option("-f,--stepfactor", options.factor, "the same as a factor, if it is above 1")
      ->check(CLI::Range(0, 1 << 20));
  app.add_option("-d,--datatype", words.datatype, "float, half, bfloat16, double or all");
  app.add_option("-o,--op", words.op, "sum or avg: NCCL's operation, which the rule replaces");
  app.add_option("-n,--iters", options.iterations, "timed iterations")->check(positive);
  app.add_option("-m,--agg_iters", options.calls_per_iteration, "calls in each iteration")
      ->check(positive);
  app.add_option("-w,--warmup_iters", options.warmup, "calls before")->check(count);
  app.add_option("-N,--run_cycles", options.cycles, "passes over all sizes; 0: without end")
      ->check(count);
  app.add_option("-c,--check", options.checks, "calls whose results are compared with the CPU's")
      ->check(count);
  app.add_option("-a,--average", words.average,
                 "0: the first rank's time; 1: the mean; 2: the least; 3: the largest")
      ->check(CLI::Range(0, 3));
  app.add_option("-z,--blocking", words.blocking,
                 "1: a wait and a barrier after each call; 2: only the wait; 3: a wait and an "
                 "untimed barrier after each iteration")
      ->check(CLI::Range(0, 3));
  app.add_option(
         "-G,--cudagraph", options.graph_launches,
         "capture the timed calls in a CUDA graph and replay it so often; implies --planned")
      ->check(count);
  app.add_option("-R,--local_register", options.registration,
                 "1: vectors lie where peers reach them, so that a fused kernel copies nothing")
      ->check(count);
  app.add_option("-y,--stream_null", options.null_stream, "1: use the default stream");
  app.add_option("-u,--unalign", options.misalignment, "shift the vectors by so many elements")
      ->check(CLI::Range(0, 1 << 20));
  app.add_option("-p,--parallel_init", "0 or 1; the ranks always connect in parallel")
      ->check(CLI::IsMember({"0", "1"}));
  app.add_option("-C,--report_cputime", options.shows_cpu_time, "1: show the time to enqueue");
  app.add_option("-S,--report_timestamps", options.shows_timestamps, "1: end rows with the time");
  app.add_option("-T", options.test_seconds, "seconds for all calls of one measurement")
      ->check(count);
  app.add_option("-J,--output_file", options.nccl_json, "file for the JSON of nccl-tests");
}

/// These flags of nccl-tests are accepted only with their default values.
void add_refused_flags(CLI::App& app) {
  app.option_defaults()->group("");
  const auto refuse = [&](const std::string& names, const std::string& usual,
                          const std::string& reason) {
    app.add_option_function<std::string>(names, [=](const std::string& value) {
      BYZCCL_CHECK(value == usual, names, " ", value, " is not supported: ", reason);
    });
  };
  refuse("-r,--root", "0", "an all-reduce and a reduce-scatter have no root");
  refuse("-x,--cta_policy", "0", "byzccl creates its own communicators; see BYZCCL_MAX_CHANNELS");
  refuse("-D,--device_implementation", "0", "no rule uses NCCL's device API; see --fused");
  refuse("-V,--device_cta_count", "16", "no rule uses NCCL's device API; see --fused");
  refuse("-M,--memory", "0", "this program does not measure memory");
  refuse("-I,--per_iter_timing", "0", "this program times all iterations together; see -N");
  refuse("-K,--per_iter_skip", "0", "this program times all iterations together; see -w");
}

void add_flags_of_byzccl(CLI::App& app, Options& options, Words& words) {
  app.option_defaults()->group("Of byzccl");
  app.add_option("--rule", options.rule, "default: that of --against, or mda(f=BYZANTINE)");
  app.add_option("--algorithm", words.algorithm,
                 "ring, sharded, sketched, or fused, which is --algorithm sharded --fused require")
      ->check(CLI::IsMember({"ring", "sharded", "sketched", "fused"}))
      ->option_text("NAME");
  app.add_flag("--planned", options.planned, "agree on each size once, and then only launch");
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
  app.add_option("--against", words.against,
                 "faults or attackers: that recipe, with one call per step")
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
  app.add_flag("--no-mpi", options.avoids_mpi, "meet at MASTER_ADDR, even under mpirun");
  app.add_option("--port", options.port, "the port for that; default: from MASTER_PORT")
      ->check(CLI::Range(1, 65'535));
  app.add_option("--timeout", options.timeout_seconds,
                 "seconds for one call, and for the processes to meet")
      ->check(CLI::PositiveNumber);
  app.add_option("--columns", words.columns,
                 "byzccl: the rule beside NCCL's sum; nccl-tests: the rule out of place and in "
                 "place, which is the default if the program has the name of one of nccl-tests")
      ->check(CLI::IsMember({"byzccl", "nccl-tests"}))
      ->option_text("NAME");
  app.add_option("--json", options.json, "file for the figures");
  app.add_option("--commit", options.commit, "written into it");
}

std::vector<DType> dtypes_of(const std::string& name) {
  if (name == "half") return {DType::kFloat16};
  if (name == "float") return {DType::kFloat32};
  if (name == "double") return {DType::kFloat64};
  if (name == "bfloat16") return {DType::kBFloat16};
  BYZCCL_CHECK(name == "all", "-d,--datatype ", name,
               " is not supported: the rules take float, half, bfloat16 and double");
  return {DType::kFloat16, DType::kFloat32, DType::kFloat64, DType::kBFloat16};
}

template <class T>
std::optional<T> number_in(const char* variable) {
  const char* const text = std::getenv(variable);
  if (text == nullptr || *text == '\0') return std::nullopt;
  T number = 0;
  BYZCCL_CHECK(CLI::detail::lexical_cast(text, number) && number >= 0, variable,
               " must be a number that is not negative, got \"", text, "\"");
  return number;
}

void read_environment(Options& options) {
  options.launch = read_launch();
  options.groups = groups_of_processes(options.launch.size);
  options.first_device = number_in<int>("NCCL_TESTS_DEVICE");
  options.min_bandwidth = number_in<double>("NCCL_TESTS_MIN_BW");
  // A process that has initialized MPI must not fork, and it alone has the sockets to the others.
  if (options.launch.size > 1) options.as_threads = true;
  if (options.port != 0) return;
  options.port = options.launch.master_port;
  // The next port is the usual choice for a second job, and Linux prefers it for outgoing
  // connections if it has assigned MASTER_PORT itself.
  if (options.launch.launcher_has_store) options.port += options.port < 65'534 ? 2 : -2;
}

/// Scripts start the programs of nccl-tests by name, so a link with that name behaves like them.
void apply_program_name(const CLI::App& app, const Words& words, Options& options) {
  std::string name = std::filesystem::path(options.arguments.front()).filename();
  if (name.ends_with("_mpi")) name.resize(name.size() - 4);
  const bool is_of_nccl_tests = name == "all_reduce_perf" || name == "reduce_scatter_perf";
  if (name == "reduce_scatter_perf") options.scatters = true;
  options.nccl_columns = words.columns.empty() ? is_of_nccl_tests : words.columns == "nccl-tests";
  if (options.nccl_columns) options.average = Average::kMean;
  if (app.count("--average") > 0) options.average = static_cast<Average>(words.average);
}

void settle_measurement(const CLI::App& app, const Words& words, Options& options) {
  options.dtypes = dtypes_of(words.datatype);
  BYZCCL_CHECK(words.op == "sum" || words.op == "avg", "-o,--op ", words.op,
               " is not supported: a rule replaces only sum and avg; see --rule");
  options.baseline_averages = words.op == "avg";
  options.blocking = static_cast<Blocking>(words.blocking);
  if (options.test_seconds > 0 && app.count("--timeout") == 0)
    options.timeout_seconds = options.test_seconds;
  if (options.graph_launches > 0) {
    BYZCCL_CHECK(words.blocking == 0, "-z,--blocking cannot wait inside the CUDA graph of -G");
    BYZCCL_CHECK(!options.null_stream, "-G cannot capture the default stream of -y,--stream_null");
    options.planned = true;
    options.warmup = std::max(options.warmup, 1);  // Only a call with a plan can be captured.
  }
  if (!options.tune.empty()) {
    BYZCCL_CHECK(options.dtypes.size() == 1 && options.cycles == 1 && !options.scatters,
                 "--tune measures all-reduces of one datatype (-d) in one cycle (-N)");
    if (app.count("--minbytes") == 0) options.min_bytes = std::int64_t{4} << 10;
    // Go past 200 MB, where the fused kernel's copies are expected to cost more than fusing saves.
    if (app.count("--maxbytes") == 0) options.max_bytes = std::int64_t{512} << 20;
    if (app.count("--stepfactor") + app.count("--stepbytes") == 0) options.factor = 2;
  }
  BYZCCL_CHECK(options.min_bytes <= options.max_bytes,
               "there is no size to measure: -b,--minbytes (", options.min_bytes,
               ") is above -e,--maxbytes (", options.max_bytes, ")");
  BYZCCL_CHECK(options.step_bytes > 0, "-i,--stepbytes must be positive");
  const std::int64_t steps = (options.max_bytes - options.min_bytes) / options.step_bytes;
  BYZCCL_CHECK(options.factor > 1 || steps < 10'000'000, "-i,--stepbytes ", options.step_bytes,
               " gives ", steps + 1, " sizes; use a larger step, or -f");
}

void settle_rule(const Words& words, Options& options) {
  if (words.algorithm == "fused") {
    options.fused = Fused::kRequire;
  } else {
    options.algorithm = parse_algorithm(words.algorithm);
  }
  const int ranks = options.ranks();
  const bool is_one_vote = ranks <= kMaxVectors;
  BYZCCL_CHECK(is_one_vote || (!words.against.empty() && options.checks == 0),
               "a rule and its check take at most 256 ranks, got ", ranks,
               "; a larger job needs --against and -c 0, or NCCL_TESTS_SPLIT");
  BYZCCL_CHECK(options.byzantine < ranks, "byzantine must be below the ", ranks, " ranks, got ",
               options.byzantine);
  BYZCCL_CHECK(options.tune.empty() || options.algorithm != Algorithm::kSketched,
               "--tune compares fused kernels, which the algorithm sketched does not have");
  if (!words.against.empty()) {
    options.against = parse_threat(words.against);
    const Setting setting = options.setting();
    options.algorithm = setting.options.algorithm;
    options.fused = setting.options.fused;
    options.integrity = setting.options.integrity;
    options.planned = options.planned || setting.options.planned;
    if (options.rule.empty()) options.rule = to_text(setting.rule);
  }
  if (options.rule.empty()) options.rule = concat("mda(f=", options.byzantine, ")");
  const Rule rule = Rule::parse(options.rule);
  if (is_one_vote) {
    plan(rule, ranks);
    check_algorithm(rule, ranks, options.algorithm);
  }
  Attack::parse(options.attack);
}

}  // namespace

int Options::ranks() const {
  return static_cast<int>(std::ranges::count(groups, groups.front())) * ranks_per_process();
}

int Options::rank_in_group(int job_rank) const {
  const auto process = groups.begin() + job_rank / ranks_per_process();
  const auto earlier = static_cast<int>(std::count(groups.begin(), process, *process));
  return earlier * ranks_per_process() + job_rank % ranks_per_process();
}

std::vector<std::int64_t> Options::sizes() const {
  std::vector<std::int64_t> all;
  for (std::int64_t bytes = min_bytes; bytes <= max_bytes;) {
    all.push_back(bytes);
    if (factor > 1 && bytes > max_bytes / factor) break;  // The product could overflow.
    bytes = factor > 1 ? std::max<std::int64_t>(bytes, 1) * factor : bytes + step_bytes;
  }
  return all;
}

std::size_t Options::signature() const {
  std::string text;
  const auto add = [&](const auto&... values) { ((text += concat(values, " ")), ...); };
  add(min_bytes, max_bytes, step_bytes, factor, iterations, calls_per_iteration, warmup, checks);
  add(cycles, static_cast<int>(blocking), planned, graph_launches, baseline_averages, rule, way());
  add(to_text(integrity), tune.empty(), byzantine, attack, registration, scatters);
  add(against.has_value(), ranks_per_process(), has_both_placements());
  for (const DType dtype : dtypes) add(to_text(dtype));
  for (const int group : groups) add(group);
  return std::hash<std::string>()(text);
}

Options parse_options(int argc, char** argv) {
  Options options;
  options.arguments.assign(argv, argv + argc);
  Words words;
  CLI::App app(
      "Measures byzccl's robust all-reduce or reduce-scatter on GPUs beside NCCL's plain sum, as "
      "nccl-tests does. Start it alone, or under mpirun, srun or torchrun.");
  app.option_defaults()->take_last();  // Scripts append flags to their defaults.
  add_flags_of_nccl_tests(app, options, words);
  add_refused_flags(app);
  add_flags_of_byzccl(app, options, words);
  try {
    app.parse(argc, argv);
  } catch (const CLI::ParseError& error) {
    std::exit(app.exit(error));
  }
  read_environment(options);
  apply_program_name(app, words, options);
  settle_measurement(app, words, options);
  settle_rule(words, options);
  return options;
}

}  // namespace byzccl::bench
