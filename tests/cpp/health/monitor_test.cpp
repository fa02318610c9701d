// SPDX-License-Identifier: MIT
// The monitor's decisions, its run log and its exclude file. Python's tests cover their details.

#include "csrc/health/monitor.hpp"

#include <fstream>
#include <random>
#include <thread>

#include "health/support.hpp"
#include "support/catch.hpp"

namespace byzccl::health::monitor_test {
namespace {

using testing::entries_of;
using testing::Folder;
using testing::Job;
using testing::MemoryStore;
using Codes = std::vector<std::string>;

void pass(Monitor& monitor, std::int64_t step) {
  monitor.checks().conclude(step, Passed{step}, {});
}

void diagnose(Monitor& monitor, std::int64_t step, int rank, const char* outcome) {
  const Diagnoses found{{rank, {outcome, "aten::mm was wrong"}}};
  monitor.verdicts().publish(step, found, {}, monitor.ranks());
  monitor.checks().conclude(step, evidence_of(step, found), {});
}

Damaged ruin(std::int64_t step) { return {step, {"updates-lost", step, {{"count", 50}}}}; }

TEST_CASE("the checks that a confirmed device has passed since its first error prove nothing") {
  const Folder folder;
  Job job(4, {.on_fault = OnFault::kThrow, .enforces = true, .exclude_file = folder / "hosts"});
  pass(job.monitor, 10);
  diagnose(job.monitor, 20, 2, "transient");
  pass(job.monitor, 30);
  CHECK(job.monitor.record().clean()->step == 30);
  job.monitor.act();

  diagnose(job.monitor, 40, 2, "device");
  CHECK(job.monitor.record().clean()->step == 10);
  CHECK(job.host.codes() == Codes{"transient-error", "faulty-device"});
  CHECK(job.host.warnings().back().job_ranks == std::vector{2});
  CHECK(job.host.excluded == std::set{2});
  CHECK(File(folder / "hosts", File::Mode::kRead).read_from(0) == "node-2\n");
  CHECK_THROWS_AS(job.monitor.act(), FaultyDeviceError);
  job.monitor.verdicts().release(2);
  CHECK_NOTHROW(job.monitor.act());
}

TEST_CASE("kThrowIfDamaged goes on without an excluded device, and stops for damage") {
  Job job(4, {.on_fault = OnFault::kThrowIfDamaged, .enforces = true});
  pass(job.monitor, 10);
  diagnose(job.monitor, 20, 1, "device");
  CHECK_NOTHROW(job.monitor.act());
  job.monitor.take("values", ruin(30));
  CHECK_THROWS_AS(job.monitor.act(), DamagedModelError);
  diagnose(job.monitor, 40, 3, "device");  // The rule can exclude only one.
  try {
    job.monitor.act();
    FAIL("the job has not stopped");
  } catch (const FaultyDeviceError& error) {
    CHECK(std::string(error.what()).starts_with("[faulty-device] step 40: rank 3 (node-3)"));
    CHECK(error.last_clean_step() == 10);
  }
}

TEST_CASE("a restarted job learns of a faulty device from the state, and from the log") {
  const Folder folder;
  Job first;
  first.monitor.open_log(folder / "run.jsonl");
  pass(first.monitor, 10);
  diagnose(first.monitor, 20, 2, "device");
  const std::string state = json_text(first.monitor.saved());
  first.monitor.close(std::nullopt, false, true);
  CHECK(entries_of(folder / "run.jsonl", "end").at(0).at("outcome") == "finished");

  Job second;
  if (GENERATE(true, false)) {
    second.monitor.resume(parse_json(state).get<Saved>());
    CHECK(second.monitor.record().clean()->step == 10);
  } else {
    second.monitor.open_log(folder / "run.jsonl");
  }
  CHECK(second.monitor.verdicts().known_faults() == std::set{Machine{"node-2"}});
  CHECK(second.host.codes() == Codes{"faulty-device-present"});
}

TEST_CASE("a malformed state is refused") {
  const char* const text = GENERATE(R"({"last_clean_step":-1})", R"({"last_clean_step":1e300})",
                                    R"({"faulty_devices":[["a",1]]})", R"({"counters":7})",
                                    R"({"last_clean_time":"x"})");
  CHECK_THROWS_AS(parse_json(text).get<Saved>(), InvalidArgument);
  CHECK(parse_json(std::string(100'000, '[') + std::string(100'000, ']')).is_null());
}

TEST_CASE("parsed JSON keeps its values and the order of its keys, or is null") {
  const std::string text = R"({"b":[1,-2,0.5,{},[],null,true],"a":{"z":"x","y":[["k",3]]}})";
  CHECK(json_text(parse_json(text)) == text);
  CHECK(parse_json(std::string(64, '[') + std::string(64, ']')).is_array());
  CHECK(parse_json(std::string(65, '[') + std::string(65, ']')).is_null());
  for (const char* const bad : {"", "[1] 2", R"({"a":1,"a":2})", R"({"a":1)"})
    CHECK(parse_json(bad).is_null());
  std::string wide = "{";  // A search for each key would take minutes.
  for (int key = 0; key < 300'000; ++key) wide += concat('"', key, "\":{},");
  wide.back() = '}';
  CHECK(parse_json(wide).size() == 300'000);
}

TEST_CASE("any thread may warn while the steps go on, and the log rotates") {
  constexpr int kThreads = 3, kWarnings = 50;
  const Folder folder;
  const auto store = std::make_shared<MemoryStore>();
  Job writer;
  Job other(4, {}, 1);
  for (Job* const job : {&writer, &other}) {
    job->monitor.reporter().connect(store, store, job == &writer);
    job->monitor.open_log(folder / "run.jsonl");
    job->monitor.reporter().start_log();
    job->monitor.reporter().begin_findings(0);
  }
  {
    std::vector<std::jthread> threads;
    threads.reserve(kThreads);
    for (int thread = 0; thread < kThreads; ++thread) {
      threads.emplace_back([&, thread] {
        Monitor& monitor = (thread == 0 ? other : writer).monitor;
        for (int i = 0; i < kWarnings; ++i) {
          monitor.reporter().say(
              with_advice({"late-rank", "a rank is late", {thread * kWarnings + i}}));
          monitor.reporter().log().deliver_mail();
        }
      });
    }
    for (int step = 0; step < 50; ++step) {
      writer.monitor.reporter().begin_findings(step);
      pass(writer.monitor, step);
      writer.monitor.reporter().end_findings(step);
      if (step == 25) std::filesystem::rename(folder / "run.jsonl", folder / "run.jsonl.1");
    }
  }
  writer.monitor.close(std::nullopt, false, true);
  std::set<int> named;
  std::set<int> reporters;
  for (const char* const part : {"run.jsonl.1", "run.jsonl"}) {
    for (const Json& entry : entries_of(folder / part, "warning")) {
      named.insert(entry.at("job_ranks").at(0).get<int>());
      reporters.insert(entry.at("reported_by").get<int>());
    }
  }
  CHECK(std::distance(named.lower_bound(kWarnings), named.end()) ==
        std::int64_t{kThreads - 1} * kWarnings);
  CHECK(reporters == std::set{0, 1});
  CHECK(entries_of(folder / "run.jsonl", "start").at(0).at("repeated") == true);
}

TEST_CASE("a new run drops what an earlier one has left in the mailbox") {
  const auto store = std::make_shared<MemoryStore>();
  std::vector<std::string> got;
  const auto receive = [&](const std::string& text) { got.push_back(text); };
  for (const char* const text : {"old", "new"}) {
    Mailbox mailbox(store, 1);
    mailbox.open();
    mailbox.send(text, text);
    if (text == std::string("new")) mailbox.read();
    mailbox.deliver(receive);
  }
  CHECK(got == Codes{"new"});
}

TEST_CASE("an exclude file of any bytes gets a host, or else stays as it is with a warning") {
  constexpr std::string_view kBytes("n0-9[],;# \n\r\0\xFF\xFE\xC3\xE2\x80", 18);
  const Folder folder;
  std::mt19937 random(0);
  for (int trial = 0; trial < 500; ++trial) {
    std::string content(random() % 16, ' ');
    for (char& each : content) each = kBytes[random() % kBytes.size()];
    std::ofstream(folder / "hosts", std::ios::binary) << content;
    std::vector<Warning> warnings;
    ExcludeFile file(folder / "hosts");
    file.add("node-17");
    file.flush(warnings);
    if (file.pending().empty()) {
      CHECK(file.hosts(warnings).contains("node-17"));
    } else {
      CHECK(warnings.at(0).seen.ends_with("is not UTF-8 text"));
      CHECK(File(folder / "hosts", File::Mode::kRead).read_from(0) == content);
    }
  }
}

}  // namespace
}  // namespace byzccl::health::monitor_test
