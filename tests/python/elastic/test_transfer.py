# SPDX-License-Identifier: MIT
"""A process that joins gets all state, however it is nested, or the job says what is missing."""

import collections
import math

import numpy as np
import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl._elastic.outline import Outline
from ranks import await_loss, die, hosted_store, on_ranks, run

SIZE, STEPS, TIMEOUT = 3, 9, 30
Pair = collections.namedtuple("Pair", "left right")


class Box:
    def __init__(self, content):
        self.content = content

    def state_dict(self):
        return {"content": self.content}

    def load_state_dict(self, state):
        self.content = state["content"]


class Windowed(torch.optim.Optimizer):
    """Its state is nested, grows with the steps, and is wider than the parameters."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05, "option": object()})
        self.count = 0

    @torch.no_grad()
    def step(self):
        self.count += 1
        for parameter in self.param_groups[0]["params"]:
            past = self.state[parameter].setdefault("past", {"window": []})["window"]
            past.append((self.count, parameter.grad.double() / 3))
            parameter -= 0.05 * sum(gradient / count for count, gradient in past)

    def state_dict(self):
        return super().state_dict() | {"count": self.count}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.count = state["count"]


def nested():
    return {
        ("tuple", 1): [torch.arange(6).view(2, 3).T, (None, "text", 2**70, -math.inf, True)],
        3: collections.deque([Pair(torch.tensor(0.1).bfloat16(), b"\x00\xff")], maxlen=4),
        "kinds": [{1, 2}, collections.Counter("aab"), torch.float16, torch.Size([2])],
        "numpy": [np.arange(3.0), np.float32(0.1), np.int64(7)],
        "default": collections.defaultdict(list, a=[torch.empty(0), torch.tensor([True])]),
    }


def test_an_outline_builds_the_structure_and_the_layouts():
    theirs = Outline(nested(), "state", callable)
    _, sent = theirs.build(theirs.text, torch.device("cpu"))
    value, tensors = Outline(None, "state", callable).build(theirs.text, torch.device("cpu"))
    for name, tensor in tensors.items():
        tensor.copy_(sent[name])
    assert repr(value) == repr(nested()) and value["tuple", 1][0].stride() == (1, 3)


@pytest.mark.parametrize(
    "text",
    [
        b'["namedtuple", "os:system"]',
        b'["posix:system", null, ["true"]]',
        b'["stays"]',
    ],
)
def test_an_outline_cannot_name_code(text):
    with pytest.raises(byzccl.InvalidArgument, match="cannot build state"):
        Outline(None, "state", callable).build(text, torch.device("cpu"))


@on_ranks(SIZE, init=False, limit=90)
def test_join_transfers_state_of_any_structure(rank, port):
    def replica(steps):
        torch.manual_seed(steps)
        model = torch.nn.Linear(3, 1)
        optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)

        def loss():
            optimizer.zero_grad()
            value = (model(torch.eye(3)) - 5).pow(4).sum()
            value.backward()
            return value

        for step in range(steps):
            optimizer.step(loss)
            plateau.step(step)
        return model, optimizer, [plateau, Box(nested() if steps else None)]

    def text(model, optimizer, state):
        torch.set_printoptions(precision=10)
        groups, (memory,) = optimizer.param_groups, optimizer.state.values()
        rest = [each.state_dict() for each in state]
        return repr([[*model.parameters()], sorted(memory.items()), groups[0]["lr"], rest])

    steps = 3 if rank else 0
    model, optimizer, state = replica(steps)
    rendezvous = byzccl.Rendezvous(dist.TCPStore("127.0.0.1", port), rank, SIZE, TIMEOUT)
    assert rendezvous.join(model, optimizer, steps, state=state) == 3
    assert text(model, optimizer, state) == text(*replica(3))
    (memory,) = optimizer.state.values()
    if rank == 1:
        memory["old_dirs"][1][0] += 1
    (drift,) = byzccl.check_replicas(model, optimizer)
    assert (drift.rank, drift.first) == (1, "old_dirs[1] of weight")
    assert text(model, optimizer, state) == text(*replica(3))
    with pytest.raises(byzccl.DriftError, match=r"in state\['loader'\], and no majority"):
        rendezvous.join(model, optimizer, 3, state={"loader": Box(rank)})


def trainer():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 1))
    first, second = Windowed(model[0].parameters()), torch.optim.Adam(model[1].parameters())
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)
    average = torch.optim.swa_utils.AveragedModel(model)

    def take_step(ddp, optimizer, step, interrupt=lambda: None):
        model.zero_grad()
        scaler.scale(ddp(torch.full((3,), 0.1 * step)).square().sum()).backward()
        scaler.unscale_(optimizer)
        interrupt()
        scaler.step(optimizer)
        scaler.step(second)
        scaler.update()
        average.update_parameters(model)

    return model, first, take_step, {"scaler": scaler, "second": second, "average": average}


def train_with_a_restart(forgotten, caplog):
    """Rank 0 dies in step 3. Returns each rank's parameters, their average and its log."""

    def body(process):
        if process == SIZE:
            await_loss(0)
        model, optimizer, take_step, state = trainer()

        def fallible(ddp, optimizer, step):
            def interrupt():
                dist.barrier()
                if (process, step) == (0, 3):
                    die()
                dist.barrier()

            take_step(ddp, optimizer, step, interrupt if not forgotten else lambda: None)
            if forgotten:
                interrupt()

        store = dist.TCPStore("127.0.0.1", port)
        given = {name: value for name, value in state.items() if name != forgotten}
        byzccl.Rendezvous(store, process % SIZE, SIZE, TIMEOUT, least=SIZE).train(
            model, optimizer, fallible, STEPS, "median", state=given
        )
        return values(model), values(state["average"]), caplog.text

    with hosted_store() as port:
        return run(SIZE + 1, body, lost={0}, init=False, limit=120)[1:]


def values(module):
    return [parameter.tolist() for parameter in module.parameters()]


def test_a_restart_changes_no_bit_of_a_run_with_a_scaler_and_two_optimizers(caplog):
    model, optimizer, take_step, state = trainer()
    for step in range(STEPS):
        take_step(model, optimizer, step)
    for parameters, average, log in train_with_a_restart("", caplog):
        assert (parameters, average) == (values(model), values(state["average"]))
        assert "differ again" not in log


def test_a_forgotten_scaler_is_reported_once_its_scale_grows(caplog):
    """The scale is still the initial one at the rejoin, so the first step after it is right."""
    ends = train_with_a_restart("scaler", caplog)
    for parameters, _, log in ends:
        assert parameters == ends[0][0]
        assert log.count("replicas differ again at step 6") == 1 and "GradScaler" in log


@on_ranks(1, init=False)
def test_state_that_cannot_be_transferred_is_refused_before_any_failure():
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters())

    def take_step(ddp, optimizer, step):
        assert step == 0
        optimizer.state[model.bias]["projector"] = Box(None)

    for state, message in [
        (torch.Generator(), r"state must have state_dict\(\)"),
        ([Box([object()])], r"state\[0\]\['content'\]\[0\] cannot be given .* object"),
        (Box({model.bias: 1}), "a key or the type of state"),
        (None, r"optimizer.state\[1\]\['projector'\] cannot be given .*Box"),
    ]:
        rendezvous = byzccl.Rendezvous(dist.HashStore(), 0, 1, TIMEOUT)
        with pytest.raises(byzccl.InvalidArgument, match=message):
            rendezvous.train(model, optimizer, take_step, STEPS, "mean", state=state)
