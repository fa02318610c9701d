# SPDX-License-Identifier: MIT
"""byzccl.ddp.robustify: checks the arguments, describes the model, connects and attaches."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import Unpack

from byzccl import _C
from byzccl._collectives import jobs
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.voters import MeshCommunicator
from byzccl._monitor.replicas.replica_checks import per_rank_communicator
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._training import running_statistics, setting, unknown_rule
from byzccl._training.probes import Probes, Schedule, schedule_of
from byzccl.ddp import _buffers
from byzccl.ddp._copies import release
from byzccl.ddp._description import Description, describe
from byzccl.ddp._robust import Robust
from byzccl.ddp._survival import check_survival
from byzccl.ddp._tensor_parallel import TensorParallel
from byzccl.options import CommunicatorOptions, DdpKeywords, shows


@shows(DdpKeywords, unsupported=True)
def robustify(
    model: DistributedDataParallel | object,
    rule: RuleLike | None = None,
    **keywords: Unpack[DdpKeywords],
) -> Robust:
    """Replaces the mean of `model`'s gradients by the robust aggregate of `rule`.

    Without a rule, the recipe against faults chooses it.

    `model` is a DistributedDataParallel, or a module or object that holds exactly one, such as
    torch.compile(ddp) or a trainer. Call this once, on every rank of the model's group, before the
    first backward pass. If `model` has trainable parameters that no rule guards, now or later, the
    next step logs a warning that names them. To try an adversary, use byzccl.attack.inject.

    With tensor parallelism, call it on all ranks of the mesh, before the first forward pass. The
    ranks of a replica then share one vote, and parameters that are not sharded count as copies.

    byzccl.options describes the keywords. If `weights` or `participating` change, set the
    attributes of the returned object before each backward pass.

    Parameters may differ in dtype: each bucket is measured and combined in its own dtype, and the
    rule selects once over all of them. On a CUDA device gradients are sent over byzccl's own NCCL
    communicator, whatever the backend of the model's group is. No step waits for the device, except
    with `survive`, `integrity` or `history`, in the first step, and without
    `planned` for a rule that keeps its previous output (centered_clipping). With `planned`, a CUDA
    graph can capture a whole step. Once a model has been in a Join context, each step waits.

    Raises InvalidArgument if

    - the hook would not see every gradient: the Python reducer, delayed all-reduce, DDP's mixed
      precision, an optimizer in the backward pass
    - a gradient is on another device
    - the model has another hook
    - tensor parallelism has uneven shards or several meshes
    - `robust_buffers` is set and a buffer is sparse or quantized
    - the rule is unknown, or needs more voters
    - the options, the rule and the model cannot be combined (docs/reference/options.md)

    Args:
        verify_every: verifies the operators of the first step, of one in this many, and of some
            steps after an error or a new suspect (docs/guide/bad_devices.md); 0 for never. None
            is BYZCCL_VERIFY_EVERY, or else 100. Each such check also compares and repairs the
            replicas. Up to f confirmed devices no longer count, except against attackers.
        save_operands: a folder in which a rank saves the operands of its first three failed
            operators, for `byzccl doctor --operands`. They contain weights and training data.
        may_differ: what checks neither compare nor heal (docs/guide/bad_devices.md): a parameter, a
            module, the name of either, or a list of those. In a name, `*` stands for any text.
        probe_every: tests all devices with a probe once in this many steps, and whenever a rank
            becomes a suspect (docs/reference/probe.md); 0 for never.
            It takes three ranks, or else has no effect.
        log: a file to which rank 0 appends the steps, checks and verdicts, for `byzccl top`,
            `byzccl report` and newest_clean_checkpoint(). Rank 0 raises OSError if it cannot.
        exclude_file: a file to which rank 0 adds the host of each device that is confirmed as
            faulty, one per line, unless `enforce` is False.
        on_fault: when all ranks stop with FaultyDeviceError (docs/guide/operations.md).
            "raise_if_damaged" stops a job that needs a checkpoint, and trains on while the model is
            intact or can be repaired. "raise" also stops for a faulty device, and once a wrong
            collective recurs. Under both, state_dict() raises once for damage that its rank sees.
            "warn" never stops. None is BYZCCL_ON_FAULT, or else "raise_if_damaged", and "warn" with
            `enforce=False`. A function gets each confirmed device's Verdict, and then None applies.
    """
    unknown_rule.check_rule(rule, lambda: _members(describe(model), keywords))
    arguments = setting.arguments_of(rule, DdpKeywords, keywords)
    schedule = schedule_of(arguments)
    described = describe(model)
    return _attach(described, _connect(described, arguments), arguments, schedule)


def _members(model: Description, keywords: DdpKeywords) -> unknown_rule.Members:
    """Returns the ranks that _connect() connects first."""
    if model.is_tensor_parallel and keywords.get("enforce", True):
        return TensorParallel(model.ddp).layout.ranks
    return model.ddp.process_group


class _Connected(NamedTuple):
    chosen: setting.Setting
    gradients: Communicator
    buffers: Communicator | None
    split: TensorParallel | None


def _connect(model: Description, arguments: dict[str, Any]) -> _Connected:
    """Refuses what does not fit the model or its ranks before they meet."""
    ddp, device, group = model.ddp, model.device, model.ddp.process_group
    is_split = arguments["enforce"] and model.is_tensor_parallel
    if is_split and arguments["ranks_per_voter"] is None:
        arguments["ranks_per_voter"] = 1  # A replica is one voter, however many there are.
    rule, options, step = setting.choose(arguments, group.size(), device)
    core_rule(rule).check_ranks(group.size(), options._core())
    split = None
    if is_split:  # A shared vote overwrites gradients.
        has_voters = options.ranks_per_voter != 1
        _C.check_training(is_tensor_parallel=True, survives=step.survive, has_voters=has_voters)
        voters = group.size() // _C.count_subgroups(options._core(), group.size())
        _C.check_training(is_tensor_parallel=True, rule=core_rule(rule), voters=voters)
        split = TensorParallel(ddp)
    if step.robust_buffers:
        _buffers.check_buffers(ddp)
    robust_buffers = bool(step.robust_buffers) or _buffers.are_robust_by_default(ddp, options, step)
    if step.survive:
        check_survival(ddp, core_rule(rule), robust_buffers)

    if split is None:
        communicator = Communicator(group, device=device, **vars(options))
    else:
        communicator = _over_mesh(split, device, options._for_group(group))
    # The size of a node is known only now.
    arguments["ranks_per_voter"] = communicator.ranks_per_voter
    chosen = setting.choose(arguments, group.size(), device)._replace(step=step)
    core_rule(chosen.rule).check_ranks(communicator.size, communicator._options._core())
    if step.survive:
        jobs.survive(communicator, group)
    of_buffers = per_rank_communicator(communicator, group) if robust_buffers else None
    return _Connected(chosen, communicator, of_buffers, split)


def _over_mesh(
    split: TensorParallel, device: torch.device, options: CommunicatorOptions
) -> Communicator:
    ranks = split.layout.ranks
    return MeshCommunicator(ranks, device, replace(options, parts=ranks.size(1)))


def _attach(
    model: Description, connected: _Connected, arguments: dict[str, Any], schedule: Schedule
) -> Robust:
    """Changes the model: it gets the hooks, and its monitor starts."""
    ddp, (chosen, communicator, of_buffers, split) = model.ddp, connected
    release(ddp)
    _buffers.detach(ddp)
    robust = Robust(model, chosen.rule, communicator, chosen.step, split)
    setting.announce(chosen, robust.watch.voters)
    robust._configure(arguments)
    if split is not None:
        split.attach(ddp)
    robust._probes = _probes_of(model, robust, schedule)
    if model.root is not ddp.module:
        running_statistics.guard(model.root, chosen.step.enforce, robust._job)
    if of_buffers is not None:
        robust._replicas.communicator = of_buffers
        _buffers.attach(ddp, of_buffers, robust._hook, resets=bool(chosen.step.robust_buffers))
        _buffers.warn_of_unreached(ddp, model.holders)
    return robust


def _probes_of(model: Description, robust: Robust, schedule: Schedule) -> Probes:
    communicator = robust.communicator
    if schedule.every and communicator._options.parts == 1 and model.is_tensor_parallel:
        # With enforce=False the rule sees only DDP's group, but a pass needs the whole mesh.
        communicator = _over_mesh(TensorParallel(model.ddp), model.device, communicator._options)
        robust.communicator._dependents.add(communicator)
    parts, hook, job = communicator._options.parts, robust._hook, robust._job
    return Probes(communicator, model.weak, hook, job, schedule, computing=parts, holding=parts)
