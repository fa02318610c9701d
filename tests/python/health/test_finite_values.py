# SPDX-License-Identifier: MIT
"""Which values that are not finite end the clean steps, and which get a warning."""

import pytest
import torch
import torch.distributed as dist
from probed import batch, mlp, train
from torch import inf, nan, nn
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import listen, on_ranks


@pytest.mark.parametrize(
    ("kind", "first", "later", "clean"),
    [
        ("buffer", [-inf, 0], [-inf, -inf], 4),
        ("buffer", [-inf, 0], [nan, 0], 2),
        ("buffer", [0, 0], [0, inf], 2),
        ("buffer", [nan, 0], [nan, 0], 4),
        ("buffer", [0], [inf], 4),
        ("buffer", [0], [nan], 2),
        ("shared state", [0, 0], [nan, 0], 2),
        ("unsaved", [0, 0], [nan, 0], 4),
        ("running_var", [inf, 1], [inf, 1], None),
        ("parameter", [-inf, 0], [-inf, 1], 4),
        ("parameter", [-inf, 0], [-inf, inf], 2),
        ("parameter", [nan, 0], [0, 0], 4),
        ("parameter", [nan, 0], [nan, 0], None),
        ("state", [inf], [inf], 4),
        ("state", [inf, 0], [inf, 0], None),
    ],
    ids=str,
)
def test_only_what_may_be_intended_stays_clean(kind, first, later, clean, caplog):
    net, values = nn.Linear(4, 4), torch.tensor(first, dtype=torch.bfloat16)
    optimizer = torch.optim.SGD(net.parameters())
    if kind == "parameter":
        net.extra = nn.Parameter(values)
    elif kind == "state":
        optimizer.state[net.weight]["nested"] = [values]
    elif kind == "shared state":
        optimizer.state["shared"] = values
    else:
        net.register_buffer(kind, values, persistent=kind != "unsaved")
    with byzccl.verify(2) as verifier:
        for _ in range(2):
            train(net, 3, lambda _: net(torch.ones(4)).sum(), optimizer)
            values.copy_(torch.tensor(later))
    has_failed = clean != 4 or later == [0, 0]
    assert [each.code for each in caplog.records] == ["non-finite-model"] * has_failed
    assert verifier.state_dict()["last_clean_step"] == clean


@pytest.mark.parametrize(
    ("kind", "first", "later", "is_damage"),
    [
        ("trained", [0, 0, 0], [0, -3e36, 0], True),
        ("trained", [-inf, 0, 0], [-inf, 3e36, 0], True),
        ("trained", [0, 0, 0], [1e30, 1e30, 1e30], True),
        ("trained", [0, 0, 0], [1e9, -1e9, 0], False),
        ("trained", [0, 0, 0], [-1e30, -1e30, 0], False),
        ("trained", [0, 0, 0], [torch.finfo().min, 0, 0], False),
        ("trained", [1e30, 0, 0], [2e30, 0, 0], False),
        ("frozen", [0, 0, 0], [0, 3e36, 0], True),
        ("loaded", [0, 0, 0], [0, 3e36, 0], False),
        ("buffer", [0, 0, 0], [0, 3e36, 0], False),
        ("state", [0, 0, 0], [0, 3e26, 0], True),
        ("state", [0, 0, 0], [0, 1e15, 0], False),
    ],
    ids=str,
)
def test_a_jump_is_damage_unless_the_program_may_have_made_it(
    kind, first, later, is_damage, caplog
):
    net, values = nn.Linear(4, 4), torch.tensor(first, dtype=torch.float32)
    optimizer = torch.optim.SGD(net.parameters())
    if kind == "state":
        optimizer.state[net.weight]["extra"] = values
    elif kind == "buffer":
        net.register_buffer("extra", values)
    else:
        net.extra = nn.Parameter(values, requires_grad=kind == "trained")
    with byzccl.verify(2) as verifier:
        for _ in range(2):
            train(net, 3, lambda _: net(torch.ones(4)).sum(), optimizer)
            (net.extra if kind == "loaded" else values.data).copy_(torch.tensor(later))
    assert [each.code for each in caplog.records] == ["parameter-jumped"] * is_damage
    assert all("rank 0" in text and "extra" in text for text in caplog.messages)
    assert verifier.state_dict()["last_clean_step"] == (2 if is_damage else 4)
    is_proven = is_damage and kind != "frozen"
    assert [each.code for each in caplog.records[1:]] == ["saving-after-fault"] * is_proven


def test_a_flipped_bit_from_a_checkpoint_is_no_mask(caplog):
    (net := nn.Linear(4, 4)).extra = nn.Parameter(torch.tensor([0.1, 0.02 * 2**128]))
    with byzccl.verify(2) as verifier:
        train(net, 4, lambda _: net(torch.ones(4)).sum(), torch.optim.SGD(net.parameters()))
    assert verifier.state_dict()["last_clean_step"] is None and "parameter-jumped" in caplog.text


def test_an_inspection_of_no_tensor_does_not_pass(caplog):
    weight = torch.ones(4, 4, requires_grad=True)
    with byzccl.verify(2, manual_steps=True) as verifier:
        for _ in range(5):
            (weight @ weight).sum().backward()
            verifier.step()
    assert verifier.state_dict()["last_clean_step"] is None
    assert [each.code for each in caplog.records] == ["nothing-inspected"]


def test_a_model_of_empty_parameters_has_time_for_its_first_update(caplog):
    weight, net = torch.ones(4, 4, requires_grad=True), nn.ParameterList([torch.empty(0)])
    with byzccl.verify(100, manual_steps=True, model=net) as verifier:
        for steps, codes in (250, []), (60, ["nothing-inspected"]):
            for _ in range(steps):
                (weight @ weight).sum().backward()
                verifier.step()
            assert [each.code for each in caplog.records] == codes
    assert verifier.state_dict()["last_clean_step"] is None


def test_a_buffer_that_becomes_nan_before_the_second_check_is_no_mask():
    (net := nn.Linear(4, 4)).register_buffer("average", torch.zeros(2))
    optimizer = torch.optim.SGD(net.parameters())
    with byzccl.verify(4) as verifier:
        for _ in range(2):
            train(net, 3, lambda _: net(torch.ones(4)).sum(), optimizer)
            net.average[0] = nan
    assert verifier.state_dict()["last_clean_step"] == 0


def test_two_models_may_have_different_masks_of_one_name(caplog):
    nets = nn.Linear(4, 4), nn.Linear(4, 4)
    for net, values in zip(nets, ((-inf, 0.0), (0.0, -inf)), strict=True):
        for name, value in zip("ab", values, strict=True):
            net.register_buffer(name, torch.full((2,), value))
    optimizer = torch.optim.SGD([each for net in nets for each in net.parameters()])
    with byzccl.verify(2) as verifier:
        train(None, 6, lambda _: nets[1](nets[0](torch.ones(4))).sum(), optimizer)
    assert verifier.state_dict()["last_clean_step"] == 4 and not caplog.records


@pytest.mark.parametrize(("count", "clean"), [(3, 4), (500, 2)])
def test_a_few_values_of_flat_master_weights_may_be_padding(count, clean, caplog):
    optimizer = torch.optim.Adam([flat := torch.ones(1000, requires_grad=True)])
    with byzccl.verify(2) as verifier, caplog.at_level("INFO", "byzccl"):
        for _ in range(2):
            train(None, 3, lambda _: flat.sin().sum(), optimizer)
            flat.data[-count:] = nan
    assert verifier.state_dict()["last_clean_step"] == clean
    assert ("may be padding" in caplog.text) == (clean == 4)


@pytest.mark.parametrize("has_scaler", [False, True])
@on_ranks(3, limit=120)
def test_a_job_that_has_stopped_learning_is_told_without_a_check(rank, has_scaler):
    ddp, said = DistributedDataParallel(mlp()), listen()
    robust = byzccl.robustify(ddp, verify_every=0, on_fault="warn")
    optimizer = torch.optim.SGD(ddp.parameters())
    scaler = torch.amp.GradScaler("cpu", 1.0, backoff_factor=0.999, enabled=has_scaler)

    def codes_after(factors):
        for step, factor in enumerate(factors):
            optimizer.zero_grad()
            scaler.scale(ddp(batch(step)).square().mean() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
        robust.metrics()
        return [line.split()[0] for line in said]

    assert codes_after(([inf] * 32 + [1] * 64 + [inf] * 5) * has_scaler + [1]) == []
    guarded = ["[non-finite-update]"] * (not has_scaler)
    assert codes_after([nan] * 3) == guarded * (rank == 0)
    expected = [*guarded, *guarded, "[non-finite-steps]"] + ["[updates-lost]"] * (not has_scaler)
    assert codes_after([nan] * 50) == expected * (rank == 0)


@pytest.mark.parametrize(
    ("fused", "is_late", "stalled"),
    [(False, True, (0, 1)), (True, True, (0, 1)), (False, False, (0, 1)), (False, True, (1,))],
    ids=["plain", "fused", "from the start", "second stage"],
)
@on_ranks(2, limit=120)
def test_an_observer_warns_once_if_a_scaler_skips_every_update(rank, fused, is_late, stalled):
    net, said, plain = nn.Linear(4, 4), listen(), torch.amp.GradScaler.step
    optimizer = torch.optim.Adam(net.parameters(), fused=fused)
    scaler = torch.amp.GradScaler("cpu", 1.0, backoff_factor=0.999)

    def warnings_after(factors):
        for factor in factors:
            optimizer.zero_grad()
            scaler.scale(net(torch.ones(4)).sum() * factor).backward()
            dist.all_reduce(torch.ones(1))
            scaler.step(optimizer)
            scaler.update()
        return str(said).count("[non-finite-steps]")

    with byzccl.verify(10):
        warnings_after([inf] * 70 + ([1] * 4 + [inf] * 20 + [1]) * is_late)
        assert said == []
        assert warnings_after([nan if rank in stalled else 1] * 40) == (rank == stalled[0])
    assert torch.amp.GradScaler.step is plain
