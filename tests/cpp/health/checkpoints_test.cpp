// SPDX-License-Identifier: MIT
// The checkpoint from which a job resumes. test_checkpoint_choice.py compares it with Python's.

#include <byzccl/checkpoints.hpp>

#include <fcntl.h>
#include <sys/stat.h>

#include <array>
#include <byzccl/error.hpp>
#include <fstream>
#include <string>
#include <vector>

#include "csrc/health/json.hpp"
#include "health/support.hpp"
#include "support/catch.hpp"
#include "support/errors.hpp"

namespace byzccl::checkpoints_test {
namespace {

using health::Json;

/// Writes the log and the checkpoints of a job on one host. Times are Unix times.
struct Job {
  void write(const std::string& text, const std::string& file = "run.jsonl") const {
    std::ofstream(folder / file, std::ios::app) << text;
  }
  void add(const Json& entry) const { write(health::json_text(entry) + "\n"); }
  void start(int time, const std::string& host) const {
    const Json machine = {{"host", host}, {"gpu", ""}};
    add({{"event", "start"}, {"time", time}, {"ranks", Json::array({machine})}});
  }
  void step(int step, int time) const { add({{"event", "step"}, {"time", time}, {"step", step}}); }
  void check(int step, int clean_step, int clean_time) const {
    add({{"event", "check"},
         {"step", step},
         {"passed", step == clean_step},
         {"last_clean_step", clean_step},
         {"last_clean_time", clean_time}});
  }
  void save(const std::string& name, int time) const {
    std::filesystem::create_directories((folder / name).parent_path());
    write("", name);
    const std::array<timespec, 2> times = {{{time, 0}, {time, 0}}};
    REQUIRE(::utimensat(AT_FDCWD, (folder / name).c_str(), times.data(), 0) == 0);
  }
  /// A run from step 0 to 14 that passes its check in step 10.
  void first_run() const {
    start(1000, "a");
    step(0, 1010);
    save("5.pt", 1050);
    check(10, 10, 1100);
    step(14, 1150);
    save("15.pt", 1151);
  }

  std::string choice(CheckpointOptions options = {}) {
    warnings.clear();
    options.warn = [this](const Warning& warning) { warnings.push_back(warning); };
    const auto chosen = newest_clean_checkpoint(folder, folder / "run.jsonl", options);
    return chosen ? chosen->lexically_relative(folder).string() : "";
  }

  health::testing::Folder temporary;
  std::filesystem::path folder = (temporary / "run.jsonl").parent_path();
  std::vector<Warning> warnings;
};

TEST_CASE("Before a job's first run there is no checkpoint, and no warning") {
  Job job;
  CHECK_FALSE(newest_clean_checkpoint(job.folder / "missing", job.folder / "run.jsonl"));
  CHECK(job.choice().empty());
  CHECK(job.warnings.empty());
}

TEST_CASE("Without a run in the log, a checkpoint is unchecked") {
  Job job;
  job.save("5.pt", 1050);
  job.write(R"({"event":"sta)");
  CHECK(job.choice().empty());
  CHECK(job.choice({.allow_unchecked = true}) == "5.pt");
  REQUIRE(job.warnings.size() == 1);
  CHECK(job.warnings[0].code == "log-empty");
}

TEST_CASE("A checkpoint after the last check is unchecked until a later check judges it") {
  Job job;
  job.first_run();
  CHECK(job.choice() == "5.pt");
  REQUIRE(job.warnings.size() == 1);
  CHECK(job.warnings[0].code == "checkpoint-skipped");
  CHECK(job.warnings[0].seen.ends_with("15.pt, is unchecked"));
  CHECK(job.choice({.allow_unchecked = true}) == "15.pt");
  CHECK(job.warnings.empty());

  SECTION("the run fails a check") {
    job.check(20, 10, 1100);
    CHECK(job.choice({.allow_unchecked = true}) == "5.pt");
    CHECK(job.warnings.at(0).seen.ends_with("15.pt, may be damaged"));
  }
  SECTION("the next run passes on the same device") {
    job.start(2000, "a");
    job.check(15, 15, 2010);
    CHECK(job.choice() == "15.pt");
  }
  SECTION("the next run passes on another device") {
    job.start(2000, "b");
    job.check(15, 15, 2010);
    CHECK(job.choice() == "5.pt");
  }
  SECTION("the next run resumes from damage") {
    job.check(20, 10, 1100);
    job.start(2000, "b");
    job.step(15, 2010);
    job.save("20.pt", 2050);
    job.check(30, 30, 2150);
    CHECK(job.choice({.allow_unchecked = true}) == "5.pt");
  }
}

TEST_CASE("A failed check counts in a rotated part, and after a line that was cut off") {
  Job job;
  job.first_run();
  job.write("loss 0.3\n{\"event\":\"step\",\"time\":11");
  job.check(20, 10, 1100);
  std::filesystem::rename(job.folder / "run.jsonl", job.folder / "run.jsonl.1");
  job.write(R"({"event":"check","step":30,"said":"\ud)");
  CHECK(job.choice({.allow_unchecked = true}) == "5.pt");
}

TEST_CASE("Only whole checkpoints are chosen, and a folder is as new as its last file") {
  Job job;
  job.first_run();
  job.save("step-6/model", 1060);
  job.save("step-7/model", 1070);
  job.save("step-7/more/optimizer", 1120);
  job.save("step-8.pt.new", 1080);
  job.save("logs/text", 1090);
  CHECK(job.choice() == "step-6");
  CHECK(job.choice({.pattern = "step-*"}) == "step-6");
  CHECK(job.choice({.pattern = "**/model"}) == "step-7/model");
}

TEST_CASE("Another file than a run log, and a pattern that is not relative, are refused") {
  Job job;
  CHECK_THROWS_AS(job.choice({.pattern = ""}), InvalidArgument);
  CHECK_THROWS_AS(job.choice({.pattern = "/step-*"}), InvalidArgument);
  job.write(GENERATE("loss 0.3\n", R"({"lr": 0.1})", "PK\3\4"));
  const std::string message = test::message_of<InvalidArgument>([&] { job.choice(); });
  CHECK(message.ends_with(
      "run.jsonl is no run log, which has one JSON object in each line of UTF-8 text"));
}

}  // namespace
}  // namespace byzccl::checkpoints_test
