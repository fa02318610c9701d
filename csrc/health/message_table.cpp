// SPDX-License-Identifier: MIT
// The wording of every message.

#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

const std::string kSelftest =
    "Run `byzccl doctor --selftest` on the same hosts, under the same launcher";
const std::string kContinues = "Training continues";
const std::string kNotClean =
    "byzccl will not recommend the checkpoints that are saved while this lasts";
const std::string kUnchecked = "The checkpoints that are saved while this lasts stay unchecked";
const std::string kAllowDamage = "[[`with robust.allow_damage():`|replica.allow_damage()]]";
const std::string kRetries = "The write is tried again in each step";
const std::string kRepairStorage = "Free some space, or correct the path or its permissions";
const std::string kDeclare =
    "If the parameter should differ between ranks, pass it to "
    "[[may_differ= or --may-differ|the option may_differ]]";
const std::string kFreeze = "Freeze parameters that you do not train";
const std::string kMissingState =
    "A restarted process probably lacks state that take_step uses, such as a GradScaler or a "
    "second optimizer. Pass it to Rendezvous.train() as `state`";
const std::string kRelease =
    "Remove the host. If it was repaired, remove it from any exclude file, and call "
    "[[robust.watch.release() or Verifier.release()|replica.release()]] with its rank, or start a "
    "new run log";
const Wording::Cases kDamageAdvice = {
    {"lasting",
     "Stop the job. {restart}. If the damage recurs, look for its cause in the data, the "
     "learning rate, the precision or the host. If the program restores the model by itself, "
     "run those steps under " +
         kAllowDamage},
    {"replica",
     "Discard the checkpoints that this rank saves until byzccl has repaired its replica. "
     "Another warning follows if the damage lasts"},
    {"refused",
     "This save was refused, so that it replaces no sound checkpoint. To store the model for "
     "debugging, or to read its state for a rollback, do that under " +
         kAllowDamage + ". {restart}"},
    {"saved", "Do not resume from what this rank is saving. {restart}"},
    {"untrained",
     "The job does not train these tensors, so it goes on. If the program has written the values, "
     "keep them in [[a buffer that is not persistent|a tensor that is no buffer of the module]]. "
     "Otherwise stop the job. {restart}"},
    {"buffer",
     "Wait for the next check, [[because DDP may overwrite the buffer with that of rank 0|because "
     "the program may still overwrite the buffer]]. "
     "Another warning follows if the damage lasts"},
    {"mask",
     "If the program has written these values of -inf as a mask, let it do so before the first "
     "step. Otherwise stop the job. {restart}"}};
const std::string kDiffer =
    "the replicas differ in the values of the parameter {parameter} (ranks {groups})";
const std::string kDevice = "{who} has a faulty device (verdict \"device\"). Evidence: {reason}";
const Wording::Cases kDeviceActions = {
    {"excluded",
     "Its gradient is excluded from now on. Steps are clean again once the other ranks pass a "
     "periodic check with equal replicas"},
    {"kept", "None, because the rule can exclude no more ranks. Its gradient is still used"},
    {"observed", "None, so the rank stays in the job, and later checkpoints may be damaged"},
    {"elsewhere",
     "Its own group of ranks decides whether to exclude its gradient. Later checkpoints may be "
     "damaged"}};
const std::string kOutlier = "{rule} has {done} the gradient of {who}{place} as an outlier";
const std::string kExcess =
    "{count} {kind}s are suspects, and {rule} tolerates {tolerated}: {evidence}";
const std::string kUnprotected =
    "{where}: this sum may be a gradient, but byzccl does not protect it, because ";
const std::string kPlainSum = "It is computed without the rule";
const std::string kTestLinks = "If it recurs, test the links with `byzccl doctor --selftest`";

std::vector<Message> device_messages() {
  return {
      {.code = "faulty-device",
       .seen = kDevice,
       .action = {.cases = kDeviceActions},
       .advice = {"Remove its host. {restart}"},
       .event = "verdict",
       .alarm = "Faulty device"},
      {.code = "faulty-shard-owner",
       .seen = kDevice,
       .action = {.cases = kDeviceActions},
       .advice =
           {"Stop the job now, because the device still owns a shard of the parameters and can "
            "destroy the model. Remove its host. {restart}"},
       .event = "verdict",
       .alarm = "Faulty device"},
      {.code = "transient-error",
       .seen = "{who} computed a wrong result (verdict \"transient\"). Evidence: {reason}",
       .action =
           {"Training continues with this rank's gradient, which may be wrong too. Further errors "
            "will confirm the device as faulty"},
       .advice =
           {"Note the host, and keep your older checkpoints, which you will need if that happens"},
       .event = "verdict",
       .alarm = "Wrong result"},
      {.code = "software-error",
       .seen =
           "results on {who} differ because of software (verdict \"software\"). Evidence: {reason}",
       .action = {"No device is blamed"},
       .advice = {"Correct the kernel, the code or the setting that the evidence identifies"},
       .event = "verdict",
       .alarm = "Software differs"},
      {.code = "unusual-data",
       .seen =
           "{who} has unusual gradients but a sound device (verdict \"data\"). Evidence: {reason}",
       .action = {kContinues},
       .advice = {"Inspect the rank's data loader"},
       .event = "verdict"},
      {.code = "inconclusive-check",
       .seen = "a check of {who} proves nothing (verdict \"inconclusive\"). Evidence: {reason}",
       .action = {"No device is blamed"},
       .advice = {"If this recurs, run the same work on another device"},
       .event = "verdict"},
      {.code = "healthy-device",
       .seen = "{who} passed a check (verdict \"healthy\"). Evidence: {reason}",
       .event = "verdict",
       .level = Level::kInfo},
      {.code = "device-cleared",
       .seen = "{who} is not faulty after all, because the same kernel fails on other ranks",
       .action = {"Its gradient is used again"},
       .advice = {"Remove its host from any exclude file"}},
      {.code = "unshared-errors",
       .seen = "{who} has found {count} of its results wrong: {evidence}",
       .action = {"None, because the ranks have not compared enough checks to confirm a fault"},
       .advice = {"Note the host, and run the job's next checks with save_operands"},
       .event = "unshared",
       .repeat = Repeat::kOnce,
       .alarm = "Wrong result"},
      {.code = "faulty-device-present",
       .seen =
           "{machine} was confirmed as faulty at step {since}, and is still in this job, running "
           "{who}",
       .action =
           {"Where byzccl can tell its rank and exclude a gradient, it does so after the first "
            "check. Otherwise no step is clean until it is released"},
       .advice = {kRelease},
       .repeat = Repeat::kOnce,
       .alarm = "Faulty host in the job"},
      {.code = "distrusted-device",
       .seen = "an earlier run has confirmed a faulty device on the host of {who}, and its errors "
               "would "
               "reach the model",
       .action = {kNotClean},
       .advice = {kRelease},
       .event = "unsound",
       .alarm = "Faulty host in the job"},
      {.code = "excluded-host-present",
       .seen = "{hosts} is still in this job, although {path} lists it as faulty",
       .action = {"No step is clean until it is released, unless the run log names its faulty "
                  "device, and that gradient is excluded"},
       .advice = {"Remove the host from the job or, if it was repaired, from the file"},
       .alarm = "Faulty host in the job"},
      {.code = "probe-summary",
       .seen = "a probe finds {healthy} of {count} ranks healthy",
       .level = Level::kInfo},
  };
}

std::vector<Message> collective_messages() {
  return {
      {.code = "other-group-link",
       .seen = "{who}, with another part of the model, keep getting wrong sums. Evidence: {reason}",
       .action = {"Those sums were discarded, so they have not harmed the model"},
       .advice = {kSelftest},
       .repeat = Repeat::kOnce,
       .alarm = "Wrong sums"},
      {.code = "wrong-collective",
       .seen = "a collective gave a wrong result. Evidence: {reason}",
       .action = {.cases = {{"",
                             "The verdict is \"collective\". No device is blamed, and later "
                             "checkpoints may be damaged"},
                            {"improbable",
                             "Only the statistical limit for rounding is exceeded, so there is no "
                             "verdict, and "
                             "training continues. This check makes no step clean"}}},
       .advice = {.cases = {{"", kSelftest + ". {restart}"},
                            {"improbable", kSelftest + ". Reduce in float32 to get a verdict"}}},
       .event = "collective",
       .repeat = Repeat::kOnce,
       .alarm = "Wrong collective"},
      {.code = "wrong-collective-again",
       .seen =
           "a collective gave a wrong result again (verdict \"collective\"). Evidence: {reason}",
       .action = {"No device is blamed, and later checkpoints may be damaged"},
       .advice = {kSelftest + ". {restart}"},
       .event = "collective",
       .repeat = Repeat::kOnce,
       .alarm = "Wrong collective"},
      {.code = "sum-discarded",
       .seen =
           "the reduction of the gradients was wrong: {reason} (wrong sums so far: {wrong_sums})",
       .action = {"All ranks gave the optimizer zeros instead, so the model is intact and training "
                  "continues"},
       .advice = {kSelftest + ", to find the faulty link"},
       .event = "discarded",
       .repeat = Repeat::kTenfold,
       .alarm = "Discarded sums"},
      {.code = "wrong-sum-kept",
       .seen =
           "the reduction of the gradients was wrong: {reason} (wrong sums so far: {wrong_sums})",
       .action =
           {.cases = {{"small",
                       "The optimizer got this result, because byzccl discards only errors "
                       "that are larger than "
                       "the norm of the terms. Later checkpoints may be damaged"},
                      {"observed",
                       "The optimizer got this result, because enforce is [[False|false]]. Later "
                       "checkpoints may be "
                       "damaged"}}},
       .advice = {kSelftest + ". {restart}"},
       .event = "collective",
       .repeat = Repeat::kTenfold,
       .alarm = "Wrong collective"},
      {.code = "non-finite-discarded",
       .seen = "too many ranks had a gradient that is not finite (discarded sums so far: "
               "{discarded_sums})",
       .action = {"The result was replaced by zeros, as "
                  "[[discard_non_finite=True|discards_non_finite]] asks"},
       .advice = {"If this recurs, check the data and the learning rate"},
       .event = "discarded",
       .repeat = Repeat::kTenfold,
       .alarm = "Discarded sums"},
      {.code = "non-finite-update",
       .seen = "a gradient on {who} was not finite when the optimizer was about to apply it (such "
               "updates so far: {count})",
       .action =
           {.cases = {{"enforced",
                       "Each rank with such a gradient gave the optimizer zeros instead, and "
                       "training continues"},
                      {"observed",
                       "The optimizer got this gradient, because enforce is [[False|false]]"}}},
       .advice =
           {"If this recurs, check the data and the learning rate, and test the hosts with `byzccl "
            "doctor --selftest`"},
       .event = "discarded",
       .alarm = "Gradients that are not finite"},
      {.code = "lasting-non-finite",
       .seen = "the gradient of {parameters} has not been finite in several updates in a row",
       .action =
           {.cases =
                {{"isolated",
                  "The other gradients are reduced without it, so they keep their "
                  "updates and their "
                  "protection. Their reduction is slower while this lasts"},
                 {"rule",
                  "None. The rule that you chose fails closed, so the other gradients "
                  "of the same reduction "
                  "are NaN too"},
                 {"observed",
                  "None, because enforce is [[False|false]]. The rule sees nothing else in the "
                  "same reduction"}}},
       .advice =
           {"If you do not train a parameter, [[set its requires_grad to False before you wrap the "
            "model|call its requires_grad_(false) before you construct the replica]], because "
            "nothing else clears its gradient. Otherwise, find the operation that "
            "gives NaN"}},
      {.code = "not-learning",
       .seen = "the job is not learning: {discarded} of the last {steps} steps had a discarded "
               "gradient",
       .action = {"Training continues, but the optimizer applies only its momentum and weight "
                  "decay there"},
       .advice = {"Stop the job, and correct the cause that the earlier warnings give"},
       .event = "not_learning",
       .alarm = "The job is not learning"},
  };
}

std::vector<Message> model_messages() {
  return {
      {.code = "non-finite-model",
       .seen = "the model is not finite on {who}: there is NaN or infinity in {tensors}",
       .action = {"No checkpoint is clean that is saved while this lasts"},
       .advice = {.cases = kDamageAdvice},
       .event = "unsound",
       .alarm = "The model is not finite"},
      {.code = "parameter-jumped",
       .seen =
           "the model is damaged on {who}: the largest value has jumped to {size:.2g} in {tensors}",
       .action = {"No checkpoint is clean that is saved while this lasts"},
       .advice = {.cases = {kDamageAdvice[0], kDamageAdvice[1], kDamageAdvice[2], kDamageAdvice[3],
                            kDamageAdvice[4]}},
       .event = "unsound",
       .alarm = "The model is damaged"},
      {.code = "updates-lost",
       .seen = "the gradient was discarded or not finite in {count} updates in a row",
       .action = {"byzccl will recommend no checkpoint that was saved since they began"},
       .advice = {"Stop the job, and correct the cause that the earlier warnings give. {restart}"},
       .event = "unsound",
       .alarm = "The job is not learning"},
      {.code = "repeated-failure",
       .seen =
           "the job has stopped twice for damage in step {at}, from the same checkpoint and on the "
           "same hosts, so the cause is not transient",
       .action = {.cases = {{"second", "A third attempt will stop at its start"},
                            {"third", "This attempt stops at its start"}}},
       .advice =
           {"Inspect the data and the learning rate before that step, or replace the hosts. To try "
            "the same checkpoint there again, set [[on_fault=\"raise\"|on_fault to "
            "OnFault::kThrow]] for one run"},
       .alarm = "Restarts do not help"},
      {.code = "other-group-failed",
       .seen = "{who}, with another part of the model, failed the check of {source}",
       .action = {kNotClean},
       .advice = {"Read the warning that the first of them has logged. {restart}"},
       .event = "unsound",
       .alarm = "A check has failed"},
      {.code = "replica-mismatch",
       .seen = "the replica of {who} differs from most in the values of the parameter {parameter}",
       .action =
           {.cases = {{"healed",
                       "byzccl will overwrite it with the majority's copy, and training continues"},
                      {"kept", kNotClean}}},
       .advice = {.cases = {{"healed",
                             "Discard the checkpoints that this rank has saved since the last "
                             "check that passed. " +
                                 kDeclare},
                            {"kept", kDeclare +
                                         ". Otherwise [[repair it with byzccl.check_replicas(), or "
                                         "|]]stop the job. {restart}"}}},
       .event = "damaged",
       .alarm = "Damaged replica"},
      {.code = "replica-changed",
       .seen = kDiffer,
       .action =
           {"It is left alone, because the first of these ranks has begun with or loaded other "
            "values, changes it, does not train it, or has taken other steps[[, as under Join|]]. "
            "Its "
            "copy "
            "may be the right one. " +
            kUnchecked},
       .advice = {kDeclare + ". Otherwise make sure that all ranks find and load the same "
                             "checkpoint, or correct the "
                             "program. {restart}"},
       .event = "differs",
       .repeat = Repeat::kOnce,
       .alarm = "The replicas differ"},
      {.code = "replicas-split",
       .seen = kDiffer,
       .action = {"No majority agrees, so nothing is overwritten. " + kUnchecked},
       .advice = {kDeclare + ". Otherwise make sure that the ranks start from the same values, "
                             "all-reduce its gradient "
                             "and have the same settings. {restart}"},
       .event = "tie",
       .repeat = Repeat::kOnce,
       .alarm = "The replicas differ"},
      {.code = "replica-rounding",
       .seen = kDiffer + ". The difference is within rounding",
       .action = {"Steps still count as clean"},
       .advice = {kDeclare},
       .event = "rounding",
       .repeat = Repeat::kOnce},
      {.code = "replica-repaired",
       .seen = "[[check_replicas()|byzccl]] has repaired {place} on {who}",
       .event = "damaged",
       .level = Level::kInfo,
       .alarm = "Damaged replica"},
      {.code = "repair-failed",
       .seen = "this rank's replica stays damaged until the next check: {error}",
       .action = {"That check will try the repair again"},
       .advice = {"Discard the checkpoints that this rank saves until then"},
       .alarm = "Damaged replica"},
      {.code = "repair-held",
       .seen = "the replica of {who} was repaired, and equals the others again",
       .event = "repaired",
       .level = Level::kInfo},
      {.code = "repair-undone",
       .seen = "the repair of the replica of {who} does not hold: it differs from most again in "
               "{parameter}",
       .action = {kNotClean},
       .advice = {"Stop the job. {restart}. Remove that host, unless the program changes the "
                  "values on that rank, or copies them from tensors that byzccl does not see. " +
                  kDeclare},
       .event = "unsound",
       .alarm = "The model is damaged"},
      {.code = "unmatched-declaration",
       .seen =
           "{keyword} has {entry}, which matches none of this rank's parameters, such as {example}",
       .action = {"The entry is ignored"},
       .advice = {"Correct it"},
       .event = "unmatched",
       .repeat = Repeat::kOnce},
  };
}

std::vector<Message> gradient_messages() {
  return {
      {.code = "suspect-rank",
       .seen = "{who} {reason}",
       .action = {.cases = {{"reported",
                             "Training continues, and the rank is now a suspect. The rule clips or "
                             "excludes its "
                             "gradient in each step in which it is an outlier"},
                            {"ignored", "Its gradient is excluded until it is released"},
                            {"weak", "None, because either it is faulty, or its data differ"},
                            {"excess",
                             "None; {count} are suspects now, which is more than {rule} tolerates"},
                            {"unenforced",
                             "None; {rule} would have {done} its gradient, but is not enforced"}}},
       .advice = {"Unless a check finds its device faulty, inspect its data"},
       .event = "suspect",
       .alarm = "Suspect"},
      {.code = "too-many-suspects",
       .seen = kExcess,
       .action = {.cases = {{"warn", "The training continues"},
                            {"raise", "All ranks [[raise|throw]] SuspectError"}}},
       .advice =
           {.cases = {{"warn",
                       "Replace their hosts or correct their data, and resume from a checkpoint"},
                      {"raise",
                       "Replace their hosts or correct their data. To train on, [[call "
                       "byzccl.watch(robust, policy=\"warn\", on_exceed=\"warn\")|set watch.policy "
                       "to kWarn and watch.throws_on_excess to false]] on every rank"}}},
       .event = "exceeded",
       .alarm = "Too many suspects"},
      {.code = "outlier-gradient",
       .seen = kOutlier,
       .action =
           {"The outlier was clipped or excluded before it reached the model. Further outliers are "
            "only counted, in [[robust.altered|replica.hook().counts().altered]]"},
       .advice = {.cases = {{"centered",
                             "Nothing. Another warning follows if one rank is often an outlier"},
                            {"uncentered",
                             "If you accumulate gradients [[without no_sync()|with "
                             "replica.backward() in every pass]], give the rule "
                             "centered=1: it otherwise "
                             "shrinks the earlier passes too"}}},
       .event = "altered"},
      {.code = "non-finite-gradient",
       .seen = "{rule} has excluded the gradient of {who}, which is not finite",
       .action = {"The step uses the other ranks' gradients"},
       .advice = {"If it recurs, inspect the rank's data and host"},
       .event = "altered"},
      {.code = "overflow-shown",
       .seen = "a rank's scaled gradient has overflowed, and was excluded",
       .action = {"A later step gets NaN, so that the [[GradScaler|loss scaler]] skips it and "
                  "lowers its scale"},
       .event = "altered",
       .level = Level::kInfo},
      {.code = "non-finite-steps",
       .seen = "the gradient was not finite in the last {count} steps, which a [[GradScaler|loss "
               "scaler]]'s overflows do "
               "not explain, so the job is not learning",
       .action = {"None, because byzccl cannot exclude the cause"},
       .advice =
           {"Stop the job, and look for the cause in its data, its learning rate or its precision"},
       .event = "stalled",
       .alarm = "The job is not learning"},
      {.code = "frequent-outliers",
       .seen = "{rule} has altered {altered} of {steps} steps{place}, for outliers of {who}",
       .action = {kContinues},
       .advice =
           {"If these ranks are healthy, [[set robust.weights to each rank's number of tokens|give "
            "replica.hook().use_vote() each rank's number of tokens as its weight]], use "
            "larger batches, or raise the rule's threshold"},
       .event = "altered"},
      {.code = "equal-gradients",
       .seen = "{who} have sent the same gradient {times} times in a row",
       .action = {kContinues},
       .advice = {"Check whether they read the same data"},
       .event = "equal"},
      {.code = "fixed-batches",
       .seen = "the ranks differ from each other in the same way in every step, as they do with "
               "fixed batches",
       .action = {"While that lasts, small persistent differences make no suspect"},
       .level = Level::kInfo},
      {.code = "limit-widened",
       .seen = "the limit of {rule} has widened {factor:.1f}-fold, because several ranks have been "
               "outliers in turn, which points to rare samples and not to a fault",
       .event = "widened",
       .level = Level::kInfo},
      {.code = "filter-widened",
       .seen =
           "the history filter's limit has widened to {factor:.1f} times the usual distance, "
           "because "
           "several ranks keep sending outliers. Rare samples need that, but corrupt batches and "
           "attackers of that size now count too",
       .advice = {"Clip the gradient's norm in your training loop, which limits their harm"},
       .event = "widened",
       .level = Level::kInfo},
      {.code = "filter-inactive",
       .seen = "the history filter was inactive in {count} of the last {steps} steps{where}: the "
               "ranks' "
               "data differ, or more ranks deviate than it can exclude",
       .action =
           {"In those steps, {rule} still stopped large attacks, but it would have missed a small "
            "bias that hides in the noise"},
       .advice =
           {"Shuffle the data across the ranks. If they are shuffled already, inspect the ranks. "
            "If "
            "they cannot be shuffled and you train with SGD[[ under DDP|]], try byzccl's "
            "[[momentum=0.9|option momentum with 0.9]]"},
       .event = "unfiltered"},
      {.code = "too-many-above-ceiling",
       .seen = "the gradients were {factor:.2g} times as far apart as usual, so more ranks have "
               "exceeded "
               "the ceiling for rare samples in one step than the {f} that the rule can outvote",
       .action = {"None. These gradients have reached the result, and may have harmed the model"},
       .advice = {"Look at the loss after this step, and for corrupt batches. Clip the gradient's "
                  "norm, as "
                  "with clip_grad_norm_, to limit the harm of such a step"},
       .repeat = Repeat::kTenfold},
      {.code = "above-ceiling",
       .seen =
           "{who} have each sent a gradient so large that it exceeds the ceiling for rare samples. "
           "With so many ranks, the data are the likely cause, but byzccl cannot tell corrupt "
           "batches from very rare samples with a large weight in the loss",
       .action = {.cases = {{"enforced",
                             "Such gradients are clipped or excluded unless too many ranks have "
                             "one in the same step, "
                             "so the model does not learn from them"},
                            {"observed",
                             "None, because [[of enforce=False|enforce is false]]. They would be "
                             "clipped or excluded"}}},
       .advice =
           {"Look for corrupt batches, because the other gradients show no sign that the mean "
            "lacks these. If they come from one very rare label among common ones, restart "
            "with [[robustify(..., ceiling=1e6)|a ceiling of 1e6]]"},
       .event = "altered"},
  };
}

std::vector<Message> coverage_messages() {
  return {
      {.code = "check-summary",
       .seen = "{summary}",
       .event = "verified",
       .level = Level::kInfo,
       .repeat = Repeat::kOnce},
      {.code = "not-covered",
       .seen = "the checks do not cover {what}",
       .event = "verified",
       .level = Level::kInfo,
       .repeat = Repeat::kOnce},
      {.code = "ranks-not-covered",
       .seen = "not every rank has stepped an optimizer under verification: no check covers {who}",
       .action =
           {"The other ranks are checked, and advice on checkpoints lists these as not covered"},
       .advice =
           {"If they train, verify them too, with manual_steps=True if they have no optimizer"},
       .event = "verified"},
      {.code = "replicas-unknown",
       .seen =
           "{names} began equal on several ranks and diverged at the first change, as experts and "
           "shards do, but also replicas whose gradients are not reduced",
       .action = {"They are compared only where they stayed equal, and are listed as not covered"},
       .advice = {"If they should be equal, pass them to must_match= or --must-match"},
       .event = "verified",
       .level = Level::kInfo,
       .repeat = Repeat::kOnce},
      {.code = "updates-differ",
       .seen =
           "the ranks took their checksums after different updates, so no replicas are compared",
       .event = "verified",
       .level = Level::kInfo},
      {.code = "operators-not-covered",
       .seen =
           "verification covers {share} of {who}: it has not seen {unseen}. Of what it has seen, "
           "{summary}",
       .action = {.cases = {{"clean", "Advice on checkpoints lists this as not covered"},
                            {"unclean", "Such a check does not make a step clean"}}},
       .advice = {"{remedies}"},
       .event = "verified"},
      {.code = "collectives-not-covered",
       .seen = "no collective was verified in the last {checks} checks ({reason})",
       .action = {"Steps still count as clean, but that says nothing about this job's links"},
       .advice = {"Test the links with `byzccl doctor --selftest`"},
       .event = "verified",
       .repeat = Repeat::kOnce},
      {.code = "check-missed",
       .seen = "{checks} missed, because {reason}",
       .action = {"Training continues unchanged. byzccl recommends no newer checkpoint until a "
                  "check passes"},
       .advice =
           {.cases =
                {{"late", "If it recurs, look for a straggler, or a rank that counts other steps"},
                 {"store", "If it recurs, look for an overloaded or unreachable rendezvous store"},
                 {"inspection",
                  "If it recurs, remove that cause. If memory is short, lower the batch size or "
                  "free some "
                  "memory"},
                 {"no step",
                  "Call the wrapped model in training mode before each backward pass, or use "
                  "byzccl.verify(), which follows the optimizer instead"},
                 {"messages",
                  "Give all groups the same verify_every, and evaluate in no step that precedes a "
                  "check"}}},
       .event = "missed",
       .alarm = "Checks are missing"},
      {.code = "checks-ended",
       .seen = "no more steps are verified, because {reason}",
       .action = {"Training continues unchanged, and no later step counts as clean"},
       .advice = {"If memory is short, free some. Otherwise report this message. [[Pass "
                  "verify_every|Set verify.every]] to skip a failing test instead, or [[0|set it "
                  "to 0]] to turn the checks off"},
       .event = "ended",
       .repeat = Repeat::kOnce,
       .alarm = "Checks are missing"},
      {.code = "statistics-restored",
       .seen = "a forward pass has made running statistics non-finite, or has multiplied their "
               "size (such passes on this rank so far: {count})",
       .action = {"Those layers have got their previous statistics back. A growth that other ranks "
                  "have had too is then applied again"},
       .advice = {"Look for a bad sample in this rank's last batch"}},
      {.code = "model-not-searched",
       .seen = "the search of this rank's model before a save or at the end of the job has failed: "
               "{error}",
       .action = {"Damage after the last check would go unnoticed"},
       .advice = {"Remove that cause, and call check_model() before the last save"}},
      {.code = "nothing-inspected",
       .seen = "a check has found no parameter or buffer that it can read, on any rank",
       .action = {"Such a check does not make a step clean"},
       .advice = {"Train dense floating-point tensors[[ with a torch.optim.Optimizer, or pass the "
                  "module as byzccl.verify(model=...)|]]"},
       .event = "verified",
       .repeat = Repeat::kOnce},
      {.code = "checks-resumed", .seen = "the devices are checked again", .level = Level::kInfo},
      {.code = "no-steps",
       .seen = "verification completes no check, because {cause}",
       .action = {"Training continues, and no step is clean"},
       .advice = {"See docs/reference/verification.md for how steps are counted"},
       .alarm = "Checks are missing"},
      {.code = "further-optimizer",
       .seen = "the updates of a further {optimizer} {effect}",
       .level = Level::kInfo},
      {.code = "watch-closed",
       .seen = "no more steps are verified, because the watch is closed",
       .action = {kContinues},
       .advice = {"Keep the watch open, or open another with byzccl.watch()"},
       .event = "ended",
       .repeat = Repeat::kOnce,
       .alarm = "Checks are missing"},
      {.code = "graph-not-verified",
       .seen = "no more steps are verified, because a CUDA graph replays them",
       .action = {kContinues},
       .advice =
           {"Pass verify_every=0, use byzccl.verify() instead, and run a step without the graph "
            "whenever "
            "its verifies_next_step is true"},
       .event = "ended",
       .repeat = Repeat::kOnce,
       .alarm = "Checks are missing"},
      {.code = "probes-unscheduled",
       .seen = "probe_every has no effect from now on, because {reason}",
       .action = {kContinues},
       .advice = {"Call robust.probe(loss, batch) on all ranks between two steps instead"},
       .event = "ended",
       .repeat = Repeat::kOnce,
       .alarm = "Checks are missing"},
      {.code = "probes-ended",
       .seen = "no more probes run, because {reason}",
       .action = {kContinues},
       .advice = {"Remove that cause, or rely on the periodic checks"},
       .event = "ended",
       .repeat = Repeat::kOnce,
       .alarm = "Checks are missing"},
      {.code = "probes-need-replicas",
       .seen = "probe_every has no effect with fewer than three replicas",
       .action = {kContinues},
       .advice = {"Rely on the periodic checks, which work on any number of ranks"}},
      {.code = "watch-error",
       .seen = "an error occurred while the watch processed a step",
       .action = {"The watch goes on with the next steps"},
       .advice = {"Report the traceback as a bug"},
       .level = Level::kError,
       .alarm = "Error in the watch"},
      {.code = "callback-error",
       .seen = "on_suspect has raised, which cannot stop the replays of a graph",
       .action = {kContinues},
       .advice = {"Let the function set a flag that your loop reads"},
       .level = Level::kError,
       .alarm = "Error in the watch"},
  };
}

std::vector<Message> protection_messages() {
  return {
      {.code = "update-not-guarded",
       .seen =
           "byzccl cannot read {count} of the optimizer's gradients, such as 8-bit or subclassed "
           "ones",
       .action = {"The optimizer applies those even if they are not finite"},
       .advice = {"Let the loop skip a step whose gradient has a norm that is not finite"}},
      {.code = "non-finite-unguarded",
       .seen = "the gradient of a C++ loop was not finite, and the loop has not guarded its update",
       .action = {"None. The model now has NaN"},
       .advice = {"Call replica.step(optimizer) in place of optimizer.step()"}},
      {.code = "pass-not-scaled",
       .seen = "a C++ loop in float16 has called loss.backward(), which has no loss scale",
       .action = {"Its gradients are added, but small ones may have become zero"},
       .advice = {"Call replica.accumulate(loss) for each pass of a step but the last"},
       .repeat = Repeat::kOnce},
      {.code = "optimizer-unreadable",
       .seen = "the checks cannot read the state of {optimizer}, because {reason}",
       .action = {"That state is neither inspected nor repaired, so no step is clean"},
       .advice = {"Give the optimizer a save() that writes all of its state. If it has none, "
                  "write any other value, such as a version"}},
      {.code = "replays-unseen",
       .seen =
           "a CUDA graph captures a step of a C++ loop, and its replays call nothing on the host",
       .action = {"The rule guards them, but the run log and on_fault wait for the next call"},
       .advice = {"Call replica.poll() on all ranks at least once in 128 replays"},
       .repeat = Repeat::kOnce},
      {.code = "no-distances",
       .seen = "{rule} measures no distances between ranks, so a C++ loop can name no outlier",
       .action = {"Only a rank whose gradient is not finite can become a suspect"},
       .advice = {"Set measure_every, for example to 50, at the cost of a second exchange then"},
       .repeat = Repeat::kOnce},
      {.code = "replays-not-stopped",
       .seen = "on_fault cannot stop the replays of a CUDA graph, because they run no Python",
       .action = {"The job stops only at its next step without the graph"},
       .advice = {"Call robust.watch.suspects() and then robust.watch.look() on all ranks from "
                  "time to time"}},
      {.code = "python-warning",
       .seen = "{text}",
       .action = {"It was issued through Python's module `warnings`, and has this code only in the "
                  "run log"},
       .advice = {"Follow its text"}},
      {.code = "model-not-monitored",
       .seen = "the parameters of this model are sharded over different groups of ranks",
       .action = {"The rule and the guard of the update apply. But robustify neither logs nor "
                  "verifies this model, and damage stops nothing"},
       .advice = {"Call byzccl.verify(on_fault=\"raise_if_damaged\") too, and pass verify_every=0 "
                  "to robustify"}},
      {.code = "optimizer-unseen",
       .seen = "an optimizer's step is compiled without graph breaks, so byzccl cannot see it",
       .action =
           {"Its updates are not counted, and it applies gradients even if they are not finite"},
       .advice = {"Compile that step without fullgraph=True"}},
      {.code = "rule-chosen", .seen = "{threat} uses {setting}", .level = Level::kInfo},
      {.code = "too-few-voters",
       .seen = "{threat} uses the plain mean, and cannot identify an outlier",
       .action = {kContinues},
       .advice =
           {"To exclude outliers, use at least {least}, so that a majority can outvote a bad one"}},
      {.code = "guarded-share",
       .seen =
           "a rule guards {share} of the trainable parameters of this model with experts: {parts}. "
           "If a rank becomes faulty, an all-to-all carries its errors into the gradients of its "
           "peers",
       .action = {.cases = {{"enough",
                             "Each expert is reduced among the ranks that hold its replicas"},
                            {"too few",
                             "Parameters with fewer than three voters get the plain mean, outliers "
                             "included"}}},
       .advice =
           {.cases = {{"enough",
                       "Keep the periodic checks on, which identify the faulty device itself"},
                      {"too few",
                       "Lower the degree of expert parallelism until each expert has three "
                       "voters, or rely on "
                       "the periodic checks, which test every device"}}}},
      {.code = "expert-outlier",
       .seen = "{who} sent an outlier as the gradient of the experts in {place} (such steps among "
               "their "
               "replicas so far: {steps})",
       .action = {.cases = {{"enforced",
                             "The rule clipped or excluded it. No rank becomes a suspect for this, "
                             "because the tokens "
                             "may have come from another"},
                            {"observed", "None, because enforce is False"}}},
       .advice = {"If this recurs, inspect that rank and those that send tokens to it"},
       .repeat = Repeat::kTenfold},
      {.code = "expert-sum",
       .seen = "a reduction of experts' gradients failed its check: {reason}",
       .action =
           {.cases = {{"discarded", "These ranks gave the optimizer zeros instead"},
                      {"kept",
                       "The optimizer got this result, so later checkpoints may be damaged"}}},
       .advice = {kSelftest + ". The next check says which checkpoint to trust"},
       .repeat = Repeat::kTenfold,
       .alarm = "Wrong sums"},
      {.code = "unguarded-parameters",
       .seen = "no rule guards the gradients of {names}",
       .action = {"None. Unless other code reduces these gradients, training them makes the "
                  "replicas differ"},
       .advice =
           {.cases =
                {{"torch",
                  "Call robustify on every DDP or fully_shard part of the model, after the last "
                  "fully_shard. DDP reduces only the parameters that were trainable when it was "
                  "built, so "
                  "unfreeze them before that. " +
                      kFreeze},
                 {"deepspeed",
                  "DeepSpeed reduces only the parameters that its optimizer trained from the "
                  "start, so "
                  "unfreeze and add them before deepspeed.initialize(). " +
                      kFreeze},
                 {"megatron",
                  "Megatron reduces only the parameters that were trainable when its DDP was "
                  "built, so "
                  "unfreeze them before that. " +
                      kFreeze}}},
       .alarm = "Gradients bypass the rule"},
      {.code = "parameters-outside-model",
       .seen =
           "{optimizer} also steps parameters outside every robustified model, so no rule guards "
           "their gradients: {names}",
       .action = {kContinues},
       .advice = {.cases = {{"python",
                             "Move them into the model, or call robustify on the part that holds "
                             "them. If each rank is meant to train its own copy, give them a "
                             "separate optimizer"},
                            {"c++",
                             "Give RobustDataParallel all modules in a torch::nn::ModuleList. If "
                             "each rank is meant to train its own copy, give them a separate "
                             "optimizer, and call its own step()"}}}},
      {.code = "gradients-replaced",
       .seen =
           "{optimizer} gets gradients that {by} has written after byzccl's reduction. No rule has "
           "seen them, so nothing protects the model from a bad rank, even if other messages say "
           "that its gradient is excluded",
       .action = {"None. The update stays"},
       .advice =
           {"Remove the second all-reduce, or make it with byzccl.all_reduce(). If a library makes "
            "it, use byzccl.verify() in place of robustify"},
       .repeat = Repeat::kOnce,
       .alarm = "Gradients bypass the rule"},
      {.code = "reduction-bypassed",
       .seen =
           "{optimizer} has updated the model although no rule has run since the previous step. "
           "These gradients did not pass through byzccl's all-reduce, so nothing protects the "
           "model "
           "from a bad rank",
       .action = {"None. The update stays. Unless other code averages the gradients or the "
                  "parameters, the "
                  "replicas now differ, and only earlier checkpoints are sound"},
       .advice =
           {.cases =
                {{"torch",
                  "Call the wrapped model and not its `module`, use backward() and not "
                  "autograd.grad(), and "
                  "run the last backward pass of each step outside no_sync(). If the ranks average "
                  "their "
                  "parameters instead, use byzccl.integrations.local_sgd.RobustModelAverager, or "
                  "RobustLocalSGD of byzccl.integrations.accelerate"},
                 {"torchft",
                  "With torchft, call the wrapped model and not its `module`, or average the "
                  "gradients with "
                  "manager.allreduce()"},
                 {"c++",
                  "Call replica.backward(loss) for the last pass before each update, or set "
                  "may_differ if the replicas differ by design"}}},
       .alarm = "Gradients bypass the rule"},
      {.code = "late-backward-pass",
       .seen =
           "a backward pass under no_sync() has followed the last reduction of a step, so no rule "
           "has seen its gradients, and the replicas will differ",
       .action = {kContinues},
       .advice = {"Run the last backward pass of each step outside no_sync()"},
       .alarm = "Gradients bypass the rule"},
      {.code = "unguarded-hook",
       .seen =
           "an all-reduce hook was set on \"{module}\" after robustify, and no rule guards what it "
           "adds to the gradients",
       .action = {kContinues},
       .advice = {"To reduce over replicas, give robustify the whole mesh"}},
      {.code = "unguarded-all-reduce",
       .seen = "the custom all-reduce of \"{module}\" did not use the process group that FSDP "
               "passed to "
               "it. If it averages the gradients in another way, the rule cannot exclude a bad one",
       .action = {kContinues},
       .advice = {"Remove the call of set_custom_all_reduce(), because byzccl reduces over the "
                  "replicas"}},
      {.code = "separate-selections",
       .seen =
           "HSDP selects separately for the parameter group {group} and others like it, not once "
           "for the whole model, because {reason}",
       .action = {"The rule decides for each such group, as it does under FSDP"},
       .advice = {"Nothing, unless you need one decision for each step"}},
      {.code = "shards-trusted",
       .seen = "against=\"attackers\" guards only the gradients under FSDP: any rank can rewrite "
               "its shard "
               "of the parameters, which other ranks gather unchecked",
       .action = {kContinues},
       .advice = {"If a rank may run altered code, use DDP, which has no such shards"}},
      {.code = "buffers-not-shared",
       .seen = "the recipe against attackers cannot share the buffers of a C++ loop, because "
               "{obstacle}",
       .action = {"Each rank keeps its own"},
       .advice = {"Set robust_buffers to false to accept that"}},
      {.code = "buffers-trusted",
       .seen = "against=\"attackers\" trusts rank 0 with the buffers, because {obstacle}",
       .action = {kContinues},
       .advice =
           {"Build DDP with broadcast_buffers=False, or pass robust_buffers=False to accept that"}},
      {.code = "buffers-unguarded",
       .seen = "robust_buffers does not cover {example} or any other buffer outside of the "
               "DistributedDataParallel module",
       .action = {"Each rank keeps its own"},
       .advice = {"If the ranks should share them, move them into that module"}},
      {.code = "sum-of-unknown-kind",
       .seen = "{where}: byzccl cannot tell whether this sum is a gradient",
       .action = {"It applies the group's rule, which may exclude ranks or alter their values"},
       .advice = {"If it is a metric or a sum of partial results, the result can be wrong: use "
                  "byzccl.Options(rule, assume_gradients=False). If it is a gradient, "
                  "assume_gradients=True turns this warning off"}},
      {.code = "partial-sum-unguarded",
       .seen = "{where}: if the parts of this Partial DTensor are the gradients of data-parallel "
               "ranks, "
               "they are not protected",
       .action = {"byzccl adds them exactly, without the group's rule"},
       .advice = {"For gradients, use byzccl.Options(rule, assume_gradients=True). Otherwise "
                  "assume_gradients=False turns this warning off"}},
      {.code = "sum-not-selected",
       .seen = kUnprotected + "the group's option `collectives` does not include this collective",
       .action = {kPlainSum},
       .advice = {"If it is a gradient, add the collective to that option"}},
      {.code = "sum-is-sparse",
       .seen = kUnprotected + "it is sparse",
       .action = {kPlainSum},
       .advice = {"Use dense gradients, as with nn.Embedding(sparse=False)"}},
      {.code = "uneven-tokens",
       .seen = "only {voters} of {size} ranks have tokens in a step, which is too few for {rule}",
       .action = {.cases = {{"zeros",
                             "The ranks without tokens contribute zeros, which may shrink the "
                             "update to zero. Later "
                             "cases are not reported"},
                            {"replaced",
                             "That step uses {replacement}. Later cases are not reported"}}},
       .advice = {"Pack the texts into batches of similar length"}},
  };
}

std::vector<Message> file_messages() {
  return {
      {.code = "saving-after-fault",
       .seen = "the checkpoint that {who} is saving may be damaged, because it has values from a "
               "{cause}",
       .action = {"It is saved all the same"},
       .advice = {"Keep the older ones. {restart}"}},
      {.code = "saving-after-wrong-sum",
       .seen = "the model that {who} is saving has got a wrong reduction of the gradients",
       .action = {.cases = {{"refused", "The save is refused"},
                            {"saved", "It is saved all the same, and may be damaged"}}},
       .advice = {kSelftest + ". {restart}"},
       .event = "unshared",
       .repeat = Repeat::kOnce,
       .alarm = "Wrong collective"},
      {.code = "loading-after-fault",
       .seen = "this checkpoint may be damaged, because it was saved after a device of {hosts} was "
               "confirmed as faulty",
       .action = {"It is loaded all the same"},
       .advice = {"{restart}"},
       .alarm = "The loaded checkpoint may be damaged"},
      {.code = "loading-after-wrong-collective",
       .seen =
           "this checkpoint may be damaged, because it was saved after a collective was wrong at "
           "step {since}",
       .action = {"It is loaded, but no step of this run is clean"},
       .advice = {"{restart}"},
       .alarm = "The loaded checkpoint may be damaged"},
      {.code = "resumed-from-damage",
       .seen = "{path} shows that the checkpoint from which this run has resumed may be damaged",
       .action = {"The job trains on, but its checkpoints count as damaged too"},
       .advice =
           {"Resume from newest_clean_checkpoint(). If you trust this checkpoint, start a new "
            "run log"},
       .alarm = "The loaded checkpoint may be damaged"},
      {.code = "state-absent",
       .seen = "{checkpoint} holds no state of byzccl{place}",
       .action = {"Only the rest is loaded, and byzccl counts its steps from 0 again"},
       .advice = {"Choose this run's checkpoints by their time"}},
      {.code = "state-unusable",
       .seen = "byzccl restarts its state: {reason}",
       .action = {"Its steps continue from {updates}, as the framework's do"},
       .advice = {"Nothing, if the checkpoint was saved without byzccl or for another model"}},
      {.code = "state-resized",
       .seen = "byzccl restarts its state, because it was saved by {saved} ranks and not by {size}",
       .action = {"Only the step and the health of the devices are loaded"},
       .advice = {"Nothing, if you have changed the number of ranks"}},
      {.code = "momentum-absent",
       .seen = "the state holds no momentum of rank {rank}",
       .action = {"That momentum restarts from its next gradient"},
       .advice = {"To keep it, let every rank save and load its own [[state_dict()|archive]]"}},
      {.code = "momentum-of-unknown-rank",
       .seen = "rank {rank} loads momentum from a state of byzccl 0.2.0, which does not record its "
               "rank",
       .action = {"It is loaded all the same"},
       .advice = {"If another rank saved it, delete the entry \"momentum\" before you load it"}},
      {.code = "checkpoint-skipped",
       .seen = "the newest checkpoint, {newest}, {status}",
       .action = {"{chosen} is chosen{remarks}"},
       .advice = {"Run `byzccl report` on the run log for the reason"}},
      {.code = "checkpoint-doubtful",
       .seen = "the run log shows that {checkpoint} may be damaged",
       .action = {"It is loaded, because the program has named it"},
       .advice = {"Ask for the latest checkpoint instead, or run `byzccl report` on the run log"}},
      {.code = "checkpoints-kept",
       .seen = "no old checkpoint in {folder} is deleted: {error}",
       .action = {"Training continues, and the next save tries again"},
       .advice = {"Repair the run log or the folder, before the disk is full"}},
      {.code = "checkpoint-chosen",
       .seen = "the newest checkpoint, {chosen}, is chosen{remarks}",
       .level = Level::kInfo},
      {.code = "log-shared",
       .seen = "another model or group of ranks writes {shared}, so this one writes {own}",
       .level = Level::kInfo},
      {.code = "log-empty",
       .seen = "no checkpoint is known to be clean, because {path} has no run",
       .action = {"All checkpoints count as unchecked"},
       .advice = {"Give all runs of the job this file as their run log"}},
      {.code = "log-incomplete",
       .seen = "the run log {path} has a gap: {gap}",
       .action = {.cases = {{"choice", "The checkpoints in the gap count as damaged"},
                            {"start",
                             "The job starts, but trusts any device that only the missing entries "
                             "have confirmed as faulty"}}},
       .advice = {"Restore the missing entries if you can. To trust the checkpoints all the same, "
                  "give the job a log with another name"}},
      {.code = "log-overlap",
       .seen = "several runs have written {path} at once, and only some vouch for {newest}",
       .action = {"It is not chosen, because any of them may have saved it"},
       .advice = {"If they are separate jobs, give each a log of its own"}},
      {.code = "log-not-written",
       .seen = "{path} cannot be written: {error}",
       .action = {kRetries},
       .advice = {kRepairStorage}},
      {.code = "host-not-listed",
       .seen = "{hosts} could not be added to {path}: {error}",
       .action = {kRetries},
       .advice = {kRepairStorage},
       .alarm = "The exclude file lacks a faulty host"},
      {.code = "host-not-listable",
       .seen = "the faulty host {host} is not added to {path}, where it would be read as another",
       .action = {kContinues},
       .advice = {"Keep it out of later jobs yourself, and correct BYZCCL_NODE_NAME"},
       .alarm = "The exclude file lacks a faulty host"},
      {.code = "exclude-file-unusable",
       .seen = "the exclude file {path} cannot be {problem}",
       .action = {kContinues},
       .advice = {"Correct the path or its permissions, shorten the file, or save it as UTF-8"}},
      {.code = "host-list-invalid",
       .seen = "the exclude file {path} has the entry {entry}, which is no valid list of hosts",
       .action = {"The entry is ignored"},
       .advice = {"Write it as Slurm does, such as `node-[1-3,7]`, and begin a comment with #"}},
      {.code = "host-nearly-listed",
       .seen = "the exclude file {path} has {entry}, and a host of this job is named {host}",
       .action = {"That host is trusted, because the names differ"},
       .advice = {"If it is the same host, write its name as the job does"}},
      {.code = "variable-differs",
       .seen = "the environment variable {name} is {here}, but {there}",
       .action = {"Each rank follows its own value, so checks may not complete, and ranks may "
                  "stall or fail"},
       .advice = {"Set it to the same value on all ranks. With mpirun, pass it by -x"}},
      {.code = "node-name-unknown",
       .seen = "{path} would get the names of pods, which no scheduler can exclude",
       .action = {kContinues},
       .advice = {"Set BYZCCL_NODE_NAME from spec.nodeName"}},
      {.code = "node-name-invalid",
       .seen = "{path} cannot list the host {host}, because it would be read as another",
       .action = {kContinues},
       .advice = {"Set BYZCCL_NODE_NAME to a name without quotes, brackets, commas or #"}},
  };
}

std::vector<Message> member_messages() {
  return {
      {.code = "step-failed",
       .seen = "{error}",
       .action = {"The exception was raised in the program"},
       .advice = {"Inspect the hosts and the output of the ranks that it names, and restart the "
                  "job if it "
                  "has ended"},
       .alarm = "A step has failed"},
      {.code = "rejoining",
       .seen = "rejoining at step {at}: {error}",
       .action = {"The remaining processes form a new group"},
       .advice = {"Restart any process that has ended"}},
      {.code = "group-incomplete",
       .seen = "the new group lacks {who} of the job",
       .action = {kContinues},
       .advice = {"Inspect their hosts, and restart any process that has ended"},
       .alarm = "Lost ranks"},
      {.code = "step-differs",
       .seen = "process {process} was at step {own}, but most of the job is at step {agreed}",
       .action = {"It continues with the others"},
       .advice =
           {"If its step came from a checkpoint, stop the job and give that to all processes"}},
      {.code = "state-missing-after-rejoin",
       .seen = "replicas differ again at step {at}, after a rejoin",
       .action = {"They are repaired whenever they differ, which is slow"},
       .advice = {kMissingState},
       .alarm = "The replicas differ"},
      {.code = "statistics-not-shared",
       .seen = "each rank keeps running statistics of its own, so a restarted process does not get "
               "them "
               "from the others",
       .action = {kContinues},
       .advice = {"Pass robust_buffers=True to share them"}},
      {.code = "client-failed",
       .seen = "round {round}: node {node}: {fault}",
       .action = {"The round goes on without it"},
       .advice = {"If it recurs, inspect that client"}},
      {.code = "clients-missing",
       .seen =
           "round {round}: missing clients count against f, so the {count} others are combined by "
           "{rule}",
       .action = {kContinues},
       .advice = {"If it recurs, sample more clients"}},
      {.code = "round-without-result",
       .seen = "round {round} leaves the model unchanged: {reason}",
       .action = {"The next round begins"},
       .advice = {"If it recurs, inspect the clients"}},
  };
}

/// A communicator says in its own words what it has seen, with the details.
std::vector<Message> communicator_messages() {
  return {
      {.code = "late-rank",
       .seen = "a rank has kept another waiting for a large part of the timeout",
       .action = {"The call goes on waiting"},
       .advice = {"If it recurs, inspect that rank's data loader and host"}},
      {.code = "message-resent",
       .seen = "a link has altered a message",
       .action = {"The damaged copy is not used"},
       .advice = {kTestLinks},
       .alarm = "Altered messages"},
      {.code = "result-resent",
       .seen = "a part of the result was not the same on all ranks",
       .action = {"That part is repaired"},
       .advice = {kTestLinks},
       .alarm = "Altered messages"},
      {.code = "direct-result-wrong",
       .seen = "the result of a direct call is wrong",
       .action = {"The call has returned it, because the error is smaller than the ranks' vectors "
                  "or the rule is not enforced"},
       .advice = {kTestLinks},
       .alarm = "Altered messages"},
      {.code = "check-damaged",
       .seen = "a link has altered the check of a result",
       .action = {"The ranks check each all-reduce with redundant messages, and have used the "
                  "intact ones. "
                  "This damage does not affect the model"},
       .advice = {kTestLinks},
       .alarm = "Altered messages"},
      {.code = "replicas-healed",
       .seen = "[[check_replicas()|byzccl]] has found replicas that differ",
       .action = {"They were overwritten with the majority's copy"},
       .advice =
           {"Discard the checkpoints that those ranks have saved since the last check that passed"},
       .alarm = "Damaged replica"},
      {.code = "ranks-lost",
       .seen = "ranks are lost under [[survive=True|the option survive]]",
       .action = {kContinues},
       .advice = {"Inspect their hosts"},
       .alarm = "Lost ranks"},
      {.code = "reconnected",
       .seen = "a connection between live ranks broke under [[survive=True|the option survive]]",
       .action = {"The ranks have reconnected, and no step is lost"},
       .advice = {"If it recurs, inspect the network between those hosts"}},
      {.code = "too-many-lost",
       .seen = "more ranks are lost than the rule tolerates",
       .action = {kContinues},
       .advice = {"Resume from a checkpoint, unless you know that they have only crashed"},
       .alarm = "Lost ranks"},
      {.code = "meeting-repeated",
       .seen = "a process was lost while the job formed a new group",
       .action = {"The others try again"},
       .advice = {"Restart any process that has ended"}},
      {.code = "planned-call-failed",
       .seen = "a planned call has failed on the device",
       .action =
           {"Its result is NaN and later calls raise, but further replays of a graph may hang"},
       .advice = {"Remove the cause, and resume from a checkpoint"},
       .alarm = "A reduction has failed"},
      {.code = "replays-missed",
       .seen = "the host has fallen behind the replays of a CUDA graph",
       .action = {"The rule has guarded all of them, but the counts and the watch may miss some"},
       .advice = {"Wait for the device at least once in 100 replays"}},
      {.code = "group-ended",
       .seen = "a process group has ended before all its ranks had met for a robust sum",
       .action = {"That sum fails"},
       .advice = {"Let all ranks wait for their sums before they destroy the group"}},
      {.code = "filter-shared",
       .seen = "one history filter gets vectors of changing sizes, so it cannot find a steady bias",
       .action = {"The filter and the rule still exclude the outliers of each call"},
       .advice = {"Give each tensor its own filter, or reduce all tensors in one exchange"}},
      {.code = "mixed-weights",
       .seen = "only some ranks have given a weight",
       .action = {"The majority decides whether weights are used"},
       .advice = {"Give a weight on all ranks or on none"}},
      {.code = "no-tolerance",
       .seen = "there are too few voters to outvote a bad one",
       .action = {"The rule runs all the same"},
       .advice = {"Lower ranks_per_voter, or use more ranks"}},
      {.code = "not-fused",
       .seen = "the fused kernels cannot be used on these devices",
       .action = {"The reduction runs over NCCL, which may be slower"},
       .advice = {"Remove the cause if you need their speed"}},
      {.code = "blocking-nccl",
       .seen = "NCCL_COMM_BLOCKING=1 keeps the timeout from applying to NCCL's calls",
       .action = {kContinues},
       .advice = {"Start the job without that variable"}},
      {.code = "timeout-kept",
       .seen = "the timeout has changed after the first planned sum",
       .action = {"Robust sums ignore the new one"},
       .advice = {"Set the timeout before the first sum"}},
  };
}

}  // namespace

const std::vector<Section>& message_table() {
  // Other threads may warn while the process exits, so this is never destroyed.
  static const auto& sections = *new std::vector<Section>{
      {"Devices", device_messages()},
      {"Collectives", collective_messages()},
      {"The model and its replicas", model_messages()},
      {"Gradients", gradient_messages()},
      {"What the checks cover", coverage_messages()},
      {"What the rule protects", protection_messages()},
      {"Checkpoints and files", file_messages()},
      {"Lost processes and clients", member_messages()},
      {"Communication", communicator_messages()},
  };
  return sections;
}

}  // namespace byzccl::health
