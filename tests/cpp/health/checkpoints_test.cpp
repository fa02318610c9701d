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

#include "csrc/health/history/identity.hpp"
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
    add({{"event", "start"},
         {"time", time},
         {"ranks", Json::array({machine})},
         {"writes_searched", writes_searched}});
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
    write(concat(name, time), name);
    const std::array<timespec, 2> times = {{{time, 0}, {time, 0}}};
    REQUIRE(::utimensat(AT_FDCWD, (folder / name).c_str(), times.data(), 0) == 0);
  }
  /// Like a safe save, after which a copy has given its file the time `copied`.
  void save_and_record(const std::string& name, const std::string& file, int time,
                       int copied) const {
    const std::string whole = file.empty() ? name : name + "/" + file;
    std::filesystem::remove(folder / whole);
    save(whole, copied);
    record(name, whole, time);
  }
  void record(const std::string& name, const std::string& whole, int time) const {
    add({{"event", "saved"},
         {"path", (folder / name).string()},
         {"began", time},
         {"time", time},
         {"contents", health::main_contents(folder / name, {folder / whole})}});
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

  std::vector<std::string> deletable(int keep) const {
    std::vector<std::string> names;
    for (const auto& each : deletable_checkpoints(folder, folder / "run.jsonl", "step_*", keep))
      names.push_back(each.filename());
    return names;
  }

  health::testing::Folder temporary;
  std::filesystem::path folder = (temporary / "run.jsonl").parent_path();
  std::vector<Warning> warnings;
  bool writes_searched = false;
};

TEST_CASE("Before a job's first run there is no checkpoint, and no warning") {
  Job job;
  CHECK_FALSE(newest_clean_checkpoint(job.folder / "missing", job.folder / "run.jsonl"));
  CHECK(job.choice().empty());
  CHECK(job.warnings.empty());
}

TEST_CASE("A save that byzccl has not seen needs a later check, or an orderly end of its run") {
  Job job;
  job.writes_searched = true;
  job.first_run();
  job.add({{"event", "end"}, {"time", 1152}, {"outcome", "failed"}});
  CHECK(job.choice({.allow_unchecked = true}) == "5.pt");
  REQUIRE(job.warnings.size() == 1);
  CHECK(job.warnings[0].text().contains("seen neither its save"));
  SECTION("Its search was logged") { job.add({{"event", "searched"}}); }
  SECTION("It has finished") { job.add({{"event", "end"}, {"outcome", "finished"}}); }
  SECTION("The next run has saved it before its first step") {
    job.start(1200, "a");
    job.record("15.pt", "15.pt", 1190);
  }
  CHECK(job.choice({.allow_unchecked = true}) == "15.pt");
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

TEST_CASE("Only whole checkpoints are chosen, and a folder is no cleaner than its last file") {
  Job job;
  job.first_run();
  job.save("step-6/model", 1060);
  job.save("step-7/model", 1070);
  job.save("step-7/more/optimizer", 1120);
  job.save("step-8.pt.new", 1080);
  job.save(".step-9.partial/step-9/model", 1085);
  job.save("logs/text", 1090);
  CHECK(job.choice() == "step-6");
  CHECK(job.choice({.pattern = "step-*"}) == "step-6");
  CHECK(job.choice({.pattern = "**/model"}) == "step-7/model");
}

TEST_CASE("A later file makes a checkpoint neither newer nor cleaner") {
  Job job;
  job.start(1000, "a");
  job.save("step_5/model", 1050);
  job.save("step_8/model", 1080);
  job.check(10, 10, 1100);
  job.save("step_15/model", 1150);
  job.save("step_5/scores", 1160);
  CHECK(job.choice({.allow_unchecked = true}) == "step_15");
  CHECK(job.deletable(1).empty());
  job.save("step_18/model", 1180);
  CHECK(job.deletable(1) == std::vector<std::string>{"step_15", "step_5"});
  job.check(20, 10, 1100);
  job.start(2000, "a");
  job.save("step_18/scores", 2050);
  job.check(10, 10, 2100);
  CHECK(job.choice({.allow_unchecked = true}) == "step_8");
}

TEST_CASE("Times that contradict the names allow no choice, unless a restart explains them") {
  Job job;
  job.start(1000, "a");
  job.save("step_150/model", 1100);
  SECTION("a copy") {
    job.save("step_50/model", 1101);
    job.save("step_100/model", 1102);
    const std::string message = test::message_of<InvalidArgument>([&] { job.choice(); });
    CHECK(message.contains("step_100 and " + (job.folder / "step_150").string() + " contradict"));
    CHECK(job.deletable(0).empty());
  }
  SECTION("equal times") {
    job.save("step_50/model", 1100);
    CHECK(job.choice({.allow_unchecked = true}) == "step_150");
  }
  SECTION("a restart") {
    job.start(2000, "a");
    job.save("step_100/model", 2100);
    CHECK(job.choice({.allow_unchecked = true}) == "step_100");
  }
  SECTION("two names in turn") {
    job.save("ckpt_1.pt", 1200);
    job.save("ckpt_0.pt", 1300);
    CHECK(job.choice({.allow_unchecked = true}) == "ckpt_0.pt");
  }
}

TEST_CASE("A recorded checkpoint is known by its content, whatever the times of its files") {
  Job job;
  job.start(1000, "a");
  job.save_and_record("step_5", "model", 1050, 9003);
  job.save_and_record("step_8", "model", 1080, 9002);
  job.check(10, 10, 1100);
  job.save_and_record("step_15", "model", 1150, 9001);
  job.save("step_5/scores", 9004);
  job.save("step_2/model", 9005);
  CHECK(job.choice() == "step_8");
  CHECK(job.choice({.pattern = "*/model", .allow_unchecked = true}) == "step_15/model");
  CHECK(job.deletable(1) == std::vector<std::string>{"step_5"});

  SECTION("its download is cut off") {
    std::filesystem::resize_file(job.folder / "step_15/model", 3);
    CHECK(job.choice({.allow_unchecked = true}) == "step_8");
    CHECK(job.warnings.at(0).seen.ends_with("has changed since it was saved"));
  }
  SECTION("a later one has the same main file") {
    job.save_and_record("ckpt.900", "backbone", 1090, 9006);
    std::filesystem::copy(job.folder / "ckpt.900", job.folder / "ckpt.1000");
    job.record("ckpt.1000", "ckpt.1000/backbone", 1190);
    CHECK(job.choice({.pattern = "ckpt.*"}) == "ckpt.900");
  }
  SECTION("a crash keeps a recorded save from replacing it") {
    job.save_and_record("last.pt", "", 1090, 9006);
    std::filesystem::rename(job.folder / "last.pt", job.folder / "last.kept.pt");
    job.save_and_record("last.pt", "", 1190, 9007);
    std::filesystem::remove(job.folder / "last.pt");
    CHECK(job.choice() == "last.kept.pt");
    std::filesystem::rename(job.folder / "last.kept.pt", job.folder / "last.pt");
    CHECK(job.choice() == "last.pt");
  }
}

TEST_CASE("A finding that proves no fault leaves the checkpoints around it unchecked") {
  Job job;
  job.first_run();
  job.add({{"event", "tie"}, {"time", 1160}, {"step", 15}, {"failed", false}, {"unproven", true}});
  job.save("25.pt", 1250);
  CHECK(job.choice({.allow_unchecked = true}) == "25.pt");
  job.check(30, 30, 1300);
  CHECK(job.choice() == "5.pt");
  job.save("35.pt", 1350);
  job.check(40, 40, 1400);
  CHECK(job.choice() == "35.pt");
}

TEST_CASE("A long log is read from its summary on, unless it has changed before that") {
  Job job;
  job.first_run();
  job.save_and_record("20.pt", "", 1200, 1000);
  const auto log = job.folder / "run.jsonl";
  const auto summary = job.folder / ".run.jsonl.summary";
  const auto start_of_text = static_cast<std::streamoff>(std::filesystem::file_size(log));
  job.write(std::string(5 << 20, '\n'));
  job.write(R"({"event":"check","step":30,"passed":true,)");
  CHECK(job.choice() == "5.pt");
  REQUIRE(std::filesystem::exists(summary));
  job.write("\"last_clean_step\":30,\"last_clean_time\":1300}\n");
  // No sample of the log has this place, so only a whole reading sees the entry.
  std::fstream(log).seekp(start_of_text + 50'000) << R"({"event":"check","step":1})";
  CHECK(job.choice() == "20.pt");

  SECTION("the summary is damaged") { std::fstream(summary).seekp(100) << "????"; }
  SECTION("the log has another start") { std::fstream(log).seekp(0) << R"({"event":"Start")"; }
  CHECK_THROWS_AS(job.choice(), InvalidArgument);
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
