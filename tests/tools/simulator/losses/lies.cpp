// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/losses/lies.hpp"

#include <byzccl/error.hpp>
#include <charconv>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::test {
namespace {

using collective::FaultReport;

/// The parts of "left/0, 2, 3/progress/2".
struct Key {
  explicit Key(const std::string& key) {
    const std::size_t end = key.rfind('/');
    const std::size_t begin = end == 0 || end == std::string::npos ? end : key.rfind('/', end - 1);
    if (end == std::string::npos) return;
    const std::size_t first = begin == std::string::npos ? 0 : begin + 1;
    place = key.substr(0, first);
    word = key.substr(first, end - first);
    whose = key.substr(end + 1);
  }
  std::string place;  ///< "left/0, 2, 3/"
  std::string word;   ///< "progress"
  std::string whose;  ///< "2"
};

std::int64_t exchanges_in(const std::string& progress) {
  std::int64_t exchanges = 0;
  std::from_chars(progress.data(), progress.data() + progress.size(), exchanges);
  return exchanges;
}

std::string other_progress(const std::string& progress) {
  return progress.ends_with('+') ? progress.substr(0, progress.size() - 1) : progress + "+";
}

/// Overstates the rank's number of exchanges by `more`.
template <int more>
void miscount(Liar& liar, const std::string& key, const std::string& value) {
  liar.words()[key] = concat(exchanges_in(value) + more, value.ends_with('+') ? "+" : "");
}

void turn_round(Liar& liar, const std::string& key, const std::string& value) {
  liar.words()[key] = other_progress(value);
}

void scribble(Liar& liar, const std::string& key, const std::string&) {
  std::string noise(std::size_t{1} << liar.draw() % 16, '\0');
  for (char& c : noise) c = static_cast<char>(liar.draw());
  liar.words()[key] = noise;
}

/// Changes the rank's progress after some ranks have read it, but before others have.
void take_back(Liar& liar, const std::string& key, const std::string& value) {
  std::string& progress = liar.words()[concat(Key(key).place, "progress/", liar.rank())];
  progress = other_progress(progress);
  liar.words()[key] = value;
}

/// Claims to have exited with the result of the current exchange, as an honest rank might.
void claim_end(Liar& liar, const std::string& key, const std::string& value) {
  liar.words()[concat("ended/", liar.rank())] = concat(exchanges_in(value) + 1);
  liar.words()[key] = value;
}

/// Another rank that has written the same kind of key under the same prefix; "" if there is none.
std::string victim_of(Liar& liar, const Key& mine) {
  for (const auto& [key, value] : liar.words()) {
    const Key other(key);
    if (other.place == mine.place && other.word == mine.word && other.whose != mine.whose) {
      return other.whose;
    }
  }
  return "";
}

void end_for_another(Liar& liar, const std::string& key, const std::string& value) {
  const std::string victim = victim_of(liar, Key(key));
  if (!victim.empty()) liar.words()[concat("ended/", victim)] = "1000000";
  liar.words()[key] = value;
}

void speak_for_another(Liar& liar, const std::string& key, const std::string& value) {
  const Key mine(key);
  const std::string victim = victim_of(liar, mine);
  if (!victim.empty()) {
    std::string& progress = liar.words()[concat(mine.place, mine.word, "/", victim)];
    progress = other_progress(progress);
  }
  liar.words()[key] = value;
}

void remove_another(Liar& liar, const std::string& key, const std::string& value) {
  const Key mine(key);
  const std::string victim = victim_of(liar, mine);
  if (!victim.empty()) liar.words().erase(concat(mine.place, mine.word, "/", victim));
  liar.words()[key] = value;
}

/// Reports that the first of the other ranks broke the protocol, and that the rendezvous has
/// failed.
void accuse(Liar& liar, const std::string& key, const std::string& value) {
  const Key mine(key);
  const int victim = mine.whose == "0" ? 1 : 0;
  liar.words()[concat(mine.place, "byzccl/fault_report/", mine.whose)] =
      to_text(FaultReport{FaultReport::Kind::kLied, {victim}, "noise"});
  liar.words()[mine.place + "byzccl/alarm"] = "!";
  liar.words()[mine.place + "failing"] = "";
  liar.words()[key] = value;
}

void say_nothing(Liar&, const std::string&, const std::string&) {}

/// @param tenths  the delay in tenths of the timeout
template <int tenths>
void be_late(Liar& liar, const std::string& key, const std::string& value) {
  pause_for(liar.limit() * tenths / 10);
  liar.words()[key] = value;
}

template <Liar::Then then>
void stop_before(Liar& liar, const std::string&, const std::string&) {
  liar.stop(then);
}

template <Liar::Then then>
void stop_after(Liar& liar, const std::string& key, const std::string& value) {
  liar.words()[key] = value;
  liar.stop(then);
}

using Then = Liar::Then;

const Lie kLies[] = {
    {"says that it lacks the result, or has it", "progress", turn_round},
    {"says that it has gone on", "progress", miscount<1>},
    {"says that it is behind", "progress", miscount<-1>},
    {"says that it is far ahead", "progress", miscount<1'000'000>},
    {"writes noise for its progress", "progress", scribble},
    {"takes back its progress", "left", take_back},
    {"says that it has ended", "progress", claim_end},
    {.name = "says that another has ended",
     .word = "progress",
     .tell = end_for_another,
     .forges = true},
    {.name = "changes the progress of another",
     .word = "progress",
     .tell = speak_for_another,
     .forges = true},
    {.name = "removes that another has come",
     .word = "come",
     .tell = remove_another,
     .forges = true},
    {.name = "removes that another has met", .word = "met", .tell = remove_another, .forges = true},
    {"accuses another while they meet", "come", accuse},
    {"accuses another when they have met", "met", accuse},
    {"does not say that it has come", "come", say_nothing},
    {"does not say that it has met", "met", say_nothing},
    {.name = "comes late", .word = "come", .tell = be_late<5>, .stops = true},
    {.name = "comes as the time is up", .word = "come", .tell = be_late<10>, .stops = true},
    {.name = "comes a little too late", .word = "come", .tell = be_late<11>, .stops = true},
    {.name = "comes too late", .word = "come", .tell = be_late<15>, .stops = true},
    {.name = "says that it has met as the time is up",
     .word = "met",
     .tell = be_late<10>,
     .stops = true},
    {.name = "says too late that it has met", .word = "met", .tell = be_late<15>, .stops = true},
    {.name = "dies before it comes",
     .word = "come",
     .tell = stop_before<Then::kDies>,
     .stops = true},
    {.name = "stops as it comes", .word = "come", .tell = stop_after<Then::kStops>, .stops = true},
    {.name = "dies before it has met",
     .word = "met",
     .tell = stop_before<Then::kDies>,
     .stops = true},
    {.name = "dies when it has met", .word = "met", .tell = stop_after<Then::kDies>, .stops = true},
    {.name = "stops when it has met",
     .word = "met",
     .tell = stop_after<Then::kStops>,
     .stops = true},
    {.name = "votes for all", .word = "", .tell = nullptr, .votes = true},
};

}  // namespace

std::span<const Lie> all_lies() { return kLies; }

void Liar::write(const std::string& key, const std::string& value) {
  if (lie_ == nullptr || Key(key).word != lie_->word || spared_-- > 0) {
    store_.words[key] = value;
    return;
  }
  struck_ = true;
  lie_->tell(*this, key, value);
}

}  // namespace byzccl::test
