# SPDX-License-Identifier: MIT
"""The n vectors of aggregate() and explain(), in each form that they may have."""

import dataclasses
import math
import re
import warnings
from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.fx.experimental.proxy_tensor import make_fx

import byzccl

RULES = ("krum(f=1)", "median", "nnm+geometric_median(f=1)")
STACK = torch.randn(5, 3, 4, generator=torch.Generator().manual_seed(1))
ONES = torch.ones(3)


def model(seed: int) -> torch.nn.Module:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))


def floats(state: dict) -> dict:
    return {name: value for name, value in state.items() if value.is_floating_point()}


class OverDlpack:
    """An array from a library that torch does not know."""

    def __init__(self, data: torch.Tensor) -> None:
        self.data = data

    def __dlpack__(self, **arguments):
        return self.data.__dlpack__(**arguments)

    def __dlpack_device__(self):
        return self.data.__dlpack_device__()


ONE_STACK = {
    "list": list(STACK),
    "tuple": tuple(STACK),
    "parameters": [torch.nn.Parameter(row.clone(), requires_grad=False) for row in STACK],
    "numpy": STACK.numpy(),
    "numpy list": list(STACK.numpy()),
    "mixed list": [STACK[0].numpy(), *STACK[1:]],
    "big-endian": STACK.numpy().astype(">f4"),
    "turned round": STACK.numpy()[::-1].copy()[::-1],
    "read-only": np.frombuffer(STACK.numpy().tobytes(), np.float32).reshape(5, 3, 4),
    "fortran": np.asfortranarray(STACK.numpy()),
    "dlpack": OverDlpack(STACK),
    "dlpack list": [OverDlpack(row) for row in STACK],
}


@pytest.mark.parametrize("form", ONE_STACK)
@pytest.mark.filterwarnings("error")
def test_every_form_is_the_same_stack(form):
    for rule in RULES:
        out = byzccl.aggregate(ONE_STACK[form], rule)
        assert isinstance(out, torch.Tensor) and torch.equal(out, byzccl.aggregate(STACK, rule))
        seen, wanted = (byzccl.explain(x, rule) for x in (ONE_STACK[form], STACK))
        assert torch.equal(seen.weights, wanted.weights) and seen.d == wanted.d == 12
    previous = STACK[2].numpy()
    out = byzccl.aggregate(ONE_STACK[form], "centered_clipping(tau=1)", previous=previous)
    wanted = byzccl.aggregate(STACK, "centered_clipping(tau=1)", previous=STACK[2])
    assert torch.equal(out, wanted)


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_numpy_dtypes_stay(dtype):
    out = byzccl.aggregate(STACK.numpy().astype(dtype), "median")
    assert out.dtype == torch.from_numpy(np.empty(0, dtype)).dtype


def flat(state: dict, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.cat([value.reshape(-1).to(dtype) for value in state.values()])


@pytest.mark.parametrize("rule", RULES)
def test_state_dicts_are_one_vector_each(rule):
    """The rule selects once over all entries. A selection per key would give another result."""
    states = [floats(model(seed).state_dict()) for seed in range(5)]
    states[4]["0.bias"].fill_(1e6)
    states[1] = OrderedDict(reversed(states[1].items()))  # the order of keys does not matter
    out = byzccl.aggregate(states, rule)
    assert list(out) == list(states[0])
    rows = torch.stack([flat({key: state[key] for key in states[0]}) for state in states])
    assert torch.equal(flat(out), byzccl.aggregate(rows, rule))
    assert torch.equal(byzccl.explain(states, rule).weights, byzccl.explain(rows, rule).weights)
    for key, value in out.items():
        assert value.shape == states[0][key].shape and value.dtype == torch.float32
        assert value.untyped_storage().nbytes() == value.nbytes  # it has its own storage
    model(0).load_state_dict(out, strict=False)


def test_one_dict_of_stacks():
    models = [model(seed) for seed in range(5)]
    parameters, _ = torch.func.stack_module_state(models)
    out = byzccl.aggregate(parameters, "krum(f=1)")
    wanted = byzccl.aggregate([dict(m.named_parameters()) for m in models], "krum(f=1)")
    assert list(out) == list(wanted)
    assert all(torch.equal(out[key], wanted[key]) for key in out)


def test_mixed_dtypes_are_decided_in_the_widest():
    dtypes = {"half": torch.float16, "brain": torch.bfloat16, "scalar": torch.float32}
    rows = [
        {"half": torch.randn(6).half(), "brain": torch.randn(2, 2).bfloat16(), "scalar": x[0, 0]}
        for x in STACK
    ]
    stack = torch.stack([flat(row) for row in rows])
    for rule in RULES:
        out = byzccl.aggregate(rows, rule)
        assert {key: value.dtype for key, value in out.items()} == dtypes
        whole = byzccl.aggregate(stack, rule)
        parts = dict(zip(dtypes, whole.split([6, 4, 1]), strict=True))
        for key, value in out.items():
            assert torch.equal(value.reshape(-1), parts[key].to(value.dtype)), (rule, key)
        again = byzccl.aggregate(rows, "centered_clipping(tau=0.1)", previous=out)
        first = byzccl.aggregate(rows, "centered_clipping(tau=0.1)")
        assert not torch.equal(again["half"], first["half"])


@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
def test_every_form_compiles(backend):
    def step(x):
        rows = list(x * 2)
        dicts = [{"a": row, "b": row[0]} for row in rows]
        return (
            byzccl.aggregate(rows, "krum(f=1)"),
            byzccl.aggregate(dicts, "krum(f=1)")["b"],
            byzccl.aggregate({"a": x}, "median")["a"],
        )

    results = torch.compile(step, fullgraph=True, backend=backend)(STACK)
    for result, wanted in zip(results, step(STACK), strict=True):
        torch.testing.assert_close(result, wanted)


@pytest.mark.filterwarnings("ignore:.*torch.jit.trace", "ignore::torch.jit.TracerWarning")
@pytest.mark.parametrize("tracer", ["jit", "fx"])
def test_lists_and_dicts_can_be_traced(tracer):
    if tracer == "jit" and not hasattr(torch.jit, "trace"):
        pytest.skip("this torch has no torch.jit.trace")

    def median(x):
        of_dicts = byzccl.aggregate([{"w": row, "n": row.long()} for row in x], "median")
        return byzccl.aggregate(list(x), "median"), of_dicts["w"], of_dicts["n"]

    wanted = (3 * STACK).median(0).values
    traced = torch.jit.trace(median, STACK) if tracer == "jit" else make_fx(median)(STACK)
    got = traced(3 * STACK)
    torch.testing.assert_close(got, (wanted, wanted, wanted.long()), rtol=0, atol=0)


def test_n_stays_dynamic_in_a_compiled_graph():
    def combine(x):
        rows = byzccl.pre_aggregate({"w": x}, "clip(tau=1)")
        return byzccl.aggregate(rows, "median")["w"], byzccl.aggregate(x, "mean", weight_cap=3.0)

    x = STACK.clone()
    torch._dynamo.mark_dynamic(x, 0)
    got = torch.compile(combine, backend="eager", fullgraph=True)(x)
    torch.testing.assert_close(got, combine(STACK), rtol=0, atol=0)


def test_a_read_only_field_of_a_packed_array():
    packed = np.zeros(STACK.shape, [("flag", "u1"), ("value", "f4")])
    packed["value"] = STACK.numpy()
    packed.flags.writeable = False
    assert torch.equal(byzccl.aggregate(packed["value"], "median"), STACK.median(0).values)


@pytest.mark.parametrize("rule", [*RULES, "bucketing(s=2)+median", "clip(tau=1)+mean", "mean"])
def test_state_dicts_as_people_have_them(rule):
    """Client 0 sends bad values in every entry that the rule does not see."""
    mask = torch.nn.Transformer.generate_square_subsequent_mask(3)
    states = [model(seed).state_dict() for seed in range(6)]
    plain = [floats(state) | {"scale": torch.tensor(k / 2)} for k, state in enumerate(states)]
    for k, state in enumerate(states):
        state["1.num_batches_tracked"].fill_(2**60 + k if k else 2**62)
        state["scale"], state["count"] = np.float32(k / 2), np.uint16(7 if k else 60_000)
        state["mask"], state["flags"] = mask if k else mask.T, torch.tensor([k > 0, k == 0, k > 2])
    out, wanted = byzccl.aggregate(states, rule), byzccl.aggregate(plain, rule)
    assert list(out) == list(states[0])
    wanted |= {
        "1.num_batches_tracked": torch.tensor(2**60 + 3),
        "count": torch.tensor(7, dtype=torch.uint16),
        "mask": mask,
        "flags": torch.tensor([True, False, False]),
    }
    torch.testing.assert_close(out, wanted, rtol=0, atol=0)
    assert out["mask"].data_ptr() != mask.data_ptr()
    assert torch.equal(byzccl.explain(states, rule).scores, byzccl.explain(plain, rule).scores)
    again = byzccl.aggregate(states, "centered_clipping(tau=1)", previous=out)
    before = {key: out[key] for key in plain[0]}
    wanted |= byzccl.aggregate(plain, "centered_clipping(tau=1)", previous=before)
    torch.testing.assert_close(again, wanted, rtol=0, atol=0)
    rows = byzccl.pre_aggregate(states, "bucketing(s=3)")
    assert torch.equal(rows["mask"], mask.expand(2, 3, 3)) and rows["count"].tolist() == [7, 7]


def test_an_infinity_without_a_majority_is_data():
    rows = [{"w": ONES, "x": torch.tensor(math.inf if k < 3 else 1.0)} for k in range(6)]
    assert byzccl.explain(rows, "krum(f=1)").failed
    assert byzccl.explain(rows[2:], "mda(f=1)").broken == (0,)
    out = byzccl.aggregate(rows, "mda(f=1)", participating=[True] * 5 + [False])
    assert out["x"] == math.inf and torch.equal(out["w"], ONES)


@pytest.mark.parametrize("rule", RULES)
def test_lists_of_layers_and_clients_by_name(rule):
    states = [model(seed).state_dict() for seed in range(5)]
    layers = [[value.numpy() for value in state.values()] for state in states]
    wanted = byzccl.aggregate(states, rule)
    for given, result in [
        (layers, list(wanted.values())),
        (dict(zip("edcba", states, strict=True)), wanted),
        (dict(enumerate(layers)), list(wanted.values())),
    ]:
        torch.testing.assert_close(byzccl.aggregate(given, rule), result, rtol=0, atol=0)
        assert torch.equal(byzccl.explain(given, rule).scores, byzccl.explain(states, rule).scores)


def test_weights_by_name_without_a_cap_are_those_of_fedavg():
    clients = {"a": [ONES], "late": None, "b": [2 * ONES], "c": [4 * ONES]}
    weights = {"c": 94, "b": 1, "a": 5, "late": 0, "not sampled": 1}
    (out,) = byzccl.aggregate(clients, "mean", weights=weights, weight_cap=None)
    torch.testing.assert_close(out, 3.83 * ONES)
    shares = byzccl.explain(clients, "mean", weights=weights, weight_cap=None).weights
    assert shares.tolist() == pytest.approx([0.05, 0, 0.01, 0.94])
    (capped,) = byzccl.aggregate(clients, "mean", weights=weights)
    torch.testing.assert_close(capped, 47 / 16 * ONES)
    with pytest.raises(byzccl.InvalidArgument, match="participating has no entry for 'late'"):
        byzccl.aggregate(clients, "mean", participating={"a": True})


@pytest.mark.parametrize("absent", [None, {}, {"w": ONES}, "text"], ids=repr)
def test_a_client_that_does_not_participate_is_not_looked_at(absent):
    good = [{"w": torch.full((2,), float(k)), "n": torch.tensor(k)} for k in range(3)]
    there = [False, True, True, True, False]
    out = byzccl.aggregate([absent, *good, absent], "median", participating=there)
    assert out["w"].tolist() == [1, 1] and out["n"] == 1
    rows = [absent, *(state["w"] for state in good), absent]
    assert byzccl.aggregate(rows, "median", participating=there).tolist() == [1, 1]
    assert byzccl.explain(rows, "mda(f=1)", participating=there).participating == (1, 2, 3)


@pytest.mark.parametrize("rule", ["clipped_mean(f=1)", "bucketing(s=2)+mda(f=1)", "monna(f=1)"])
def test_only_participants_count_against_the_limit(rule):
    """A report on 1,000 vectors is that on the first 20, which hold all participants, extended."""
    x = torch.randn(1000, 3, generator=torch.Generator().manual_seed(0))
    x[4], x[6] = 1e9, 0
    there = [k < 20 and k % 2 == 0 for k in range(1000)]
    few = {"rule": rule, "own": 8, "participating": there[:20]}
    many = few | {"participating": there}
    for given in (x, list(x)):
        assert torch.equal(byzccl.aggregate(given, **many), byzccl.aggregate(x[:20], **few))
    assert torch.equal(byzccl.aggregate({"x": x}, **many)["x"], byzccl.aggregate(x[:20], **few))
    got, wanted = byzccl.explain(x, **many), byzccl.explain(x[:20], **few)
    assert got.n == len(got.weights) == 1000 and not got.weights[20:].any()
    for field in {field.name for field in dataclasses.fields(got)} - {"n", "phases"}:
        mine, theirs = getattr(got, field), getattr(wanted, field)
        if isinstance(mine, torch.Tensor):
            mine = mine[(slice(20),) * mine.dim()]
            torch.testing.assert_close(mine, theirs, rtol=0, atol=0, equal_nan=True)
        else:
            assert mine == theirs, field
    most = 4096 if rule.startswith("clipped_mean") else 256
    with pytest.raises(byzccl.InvalidArgument, match=rf"{most}\]?, got n = {most + 1}"):
        byzccl.aggregate(x.repeat(5, 1), rule, participating=[k <= most for k in range(5000)])
    with pytest.raises(byzccl.InvalidArgument, match="at most 4096 vectors, got 5000"):
        byzccl.explain(x.repeat(5, 1), rule, participating=there * 5)


def test_4096_clients():
    x = torch.randperm(4096, generator=torch.Generator().manual_seed(0)).double()[:, None]
    clients = [None] * 10 + [{"w": row} for row in x]
    weights = [0] * 10 + (x[:, 0] + 1).tolist()
    out = byzccl.aggregate(clients, "mean", weights=weights, weight_cap=None)
    assert out["w"].item() == pytest.approx(2730)
    for rule in ("median", "trimmed_mean(f=2000)"):
        assert byzccl.aggregate(x, rule) == 2047.5
    report = byzccl.explain(clients[10:], "multi_krum(f=0, m=2, neighbors=4095)")
    assert sorted(x[report.weights > 0, 0].tolist()) == [2047, 2048]
    assert torch.equal(report.distances[::65], (x[::65] - x.T).square())


@pytest.mark.parametrize("rule", ["median", "krum(f=1)", "arc+aksel"])
def test_clients_are_read_in_place(rule):
    """One float32 entry makes the rule run in float32, so a stack would take 160 MB."""
    values = torch.randn(2_000_020, generator=torch.Generator().manual_seed(0)).bfloat16()
    clients = [{"w": values[k : k + 2_000_000], "b": ONES} for k in range(20)]

    def megabytes(field):
        return (
            int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024
        )

    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    before = megabytes("VmRSS")
    byzccl.aggregate(clients, rule)
    byzccl.explain(clients, rule)
    assert megabytes("VmHWM") - before < 40


def test_a_backward_pass_through_clients_that_were_read_in_place_raises():
    rows = [torch.ones(3, requires_grad=True) for _ in range(3)]
    out = byzccl.aggregate(rows, "median") + rows[0]
    with pytest.raises(RuntimeError, match="not implemented"):
        out.sum().backward()


class Wide:
    def __repr__(self) -> str:
        return "9" * 100_000


ROW = {"w": torch.ones(2, 2), "b": torch.ones(2)}
LONG = "k" * 100_000
MISTAKES = [
    (None, r"stack must be .*, got None"),
    (3.0, r"stack must be .*, got float"),
    ("text", r"stack must be .*, got str"),
    (Wide(), r"stack must be .*, got .*Wide"),
    (torch.zeros(5, 3, dtype=torch.int32), "dtype must be"),
    (torch.tensor(1.0), "without dimensions"),
    (torch.zeros(0, 3), "n = 0"),
    (torch.zeros(4097, 3), "n = 4097"),
    (torch.eye(5).to_sparse(), "must be dense, got torch.sparse_coo"),
    (torch.nested.as_nested_tensor([torch.ones(2)], layout=torch.jagged), "dense, got nested"),
    (torch.quantize_per_tensor(torch.ones(5, 3), 0.1, 0, torch.quint8), "quantized"),
    (iter([ONES]), r"stack must be .*, got list_iterator"),
    ([[1.0] * 50_000] * 3, r"stack\[0\]\[0\] must be a tensor or an array, got float"),
    ([[ONES], [ONES, ONES]], r"stack\[1\]\[1\] is an entry that the first list lacks"),
    ([[ONES, ONES], [ONES]], r"stack\[1\]\[1\] is missing"),
    ([[ONES], ROW], r"stack\[1\] must be a list, as stack\[0\] is, got dict"),
    ({"a": ROW, "b": {**ROW, "b": ONES}}, r'stack\["b"\]\["b"\] must have the shape'),
    ([], "at least one vector, got an empty list"),
    ((), "at least one vector, got an empty tuple"),
    ([ONES, None], r"stack\[1\] must be a tensor or an array, got None"),
    ([ONES, 1.0, ONES], r"stack\[1\] must be .* got float"),
    (
        [ONES, ONES, torch.ones(4)],
        r"stack\[2\] must have the shape of stack\[0\], \(3,\), got \(4,",
    ),
    ([ONES, ONES.double()], r"stack\[1\] must have the dtype of stack\[0\], torch.float32"),
    ([ONES, ONES.to("meta")], r"stack\[1\] must have the device of stack\[0\], cpu, got meta"),
    ([ONES, ONES.to_sparse()], r"stack\[1\] must be dense, got torch.sparse_coo"),
    ([ONES, np.ones(4, np.float32)], r"stack\[1\] must have the shape"),
    ([ONES, ROW], r"stack\[1\] must be a tensor or an array, got dict"),
    (np.array([None] * 50_000), "stack must be an array of floats, got object"),
    (np.array(["9" * 9999] * 3), "stack must be an array of floats, got str"),
    (np.ma.masked_array(np.ones(3)), "without a mask"),
    (np.ones(3, np.complex64), "array of floats, got complex64"),
    (np.float32(1), r"stack must be .*, got numpy.float32"),
    ({}, "at least one entry"),
    ([{}, {}], r"stack\[0\] must have at least one entry"),
    ([ROW, ONES], r"stack\[1\] must be a dict, as stack\[0\] is, got torch.Tensor"),
    ([ROW, {"w": ROW["w"]}], r'stack\[1\]\["b"\] is missing'),
    ([ROW, {**ROW, "c": ONES}], r'stack\[1\]\["c"\] is an entry that the first dict lacks'),
    ([ROW, {**ROW, "b": ONES}], r'stack\[1\]\["b"\] must have the shape \(2,\), got \(3,\)'),
    ([ROW, {**ROW, "b": ROW["b"].half()}], r'stack\[1\]\["b"\] must have the dtype torch.float32'),
    ([ROW, {**ROW, "b": ROW["b"].to("meta")}], r'stack\[1\]\["b"\] must be on the device of'),
    ([{**ROW, "b": [1.0] * 50_000}], r'stack\[0\]\["b"\] must be a tensor or an array, got list'),
    ([{**ROW, "b": torch.ones(2).to_sparse()}], r'\["b"\] must be dense'),
    ([{**ROW, "z": torch.tensor(3j)}], r'stack\[0\]\["z"\] must be float32.*, got torch.complex64'),
    ([{"n": torch.tensor(3)}], "must have an entry of floating-point numbers"),
    ([{LONG: torch.tensor(3j)}], r'\["kkkk'),
    ({"w": torch.ones(3, 2), "b": torch.ones(2)}, r'stack\["b"\] must be \[n, ...\]'),
    ({"w": torch.tensor(1.0)}, r'stack\["w"\] must be \[n, ...\]'),
    ({"w": torch.ones(0, 2)}, "n = 0"),
    ({"v": ONES, "w": {"v": ONES}}, r'stack\["w"\] must be a tensor or an array, got dict'),
]


@pytest.mark.parametrize(("given", "message"), MISTAKES)
def test_mistakes_name_the_vector_and_no_value(given, message):
    for call in (byzccl.aggregate, byzccl.explain):
        with pytest.raises(byzccl.InvalidArgument, match=message) as caught:
            call(given, "mean")
        assert len(str(caught.value)) < 400


def test_previous_has_the_form_of_the_vectors():
    rule = "centered_clipping(tau=1)"
    for given, message in [
        (ONES, "previous must be a dict, as the vectors are, got torch.Tensor"),
        ({"w": ROW["w"]}, r'previous\["b"\] is missing'),
        ({**ROW, "b": ONES}, r'previous\["b"\] must have the shape'),
    ]:
        with pytest.raises(byzccl.InvalidArgument, match=message):
            byzccl.aggregate([ROW] * 3, rule, previous=given)
    for given in (ROW, [1.0] * 50_000, "text", 1.0):
        with pytest.raises(byzccl.InvalidArgument, match="previous must be a tensor or an array"):
            byzccl.aggregate([ONES] * 3, rule, previous=given)


def on_two_scales(dtype=torch.float32, n=7):
    """Client 2 is far off in the weights, and ordinary in the much coarser variances."""
    generator = torch.Generator().manual_seed(0)
    states = [
        {
            "weight": (1 + 0.01 * torch.randn(300, generator=generator)).to(dtype),
            "frozen": torch.ones(50, dtype=dtype),
            "running_var": (1000 + 100 * torch.randn(40, generator=generator)).to(dtype),
            "count": torch.tensor(3),
        }
        for _ in range(n)
    ]
    states[2]["weight"] -= 0.2
    return states


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32, torch.float64], ids=str)
@pytest.mark.filterwarnings("error")
def test_rescale_finds_a_client_that_hides_behind_a_coarser_entry(dtype):
    states, rule = on_two_scales(dtype), "guarded_mean(f=1)"
    assert byzccl.explain(states, rule, rescale=False).excluded == ()
    assert byzccl.explain(states, rule, rescale=True).excluded == (2,)
    wanted = byzccl.aggregate(states[:2] + states[3:], "mean")
    stacks = {key: torch.stack([state[key] for state in states]) for key in wanted}
    for given in (states, stacks):
        got = byzccl.aggregate(given, rule, rescale=True)
        torch.testing.assert_close(got, wanted, rtol=0, atol=0)
    mixed = byzccl.pre_aggregate(states, "nnm(f=1)", rescale=True)
    for key in ("weight", "running_var"):
        torch.testing.assert_close(mixed[key][0], wanted[key])
    again = byzccl.aggregate(states, "centered_clipping(tau=1e-9)", previous=got, rescale=True)
    torch.testing.assert_close(again, got)


@pytest.mark.parametrize("key", ["frozen", "running_var"])
def test_rescale_hides_no_fault_in_other_entries(key):
    states = on_two_scales()
    states[2]["weight"] += 0.2
    states[4][key] *= 2
    assert byzccl.explain(states, "guarded_mean(f=1)", rescale=True).excluded == (4,)


@pytest.mark.parametrize("has_decoy", [False, True])
def test_rescale_finds_a_client_that_hides_in_a_small_entry(has_decoy):
    """Client 6 is far off in everything, which must not distract from client 1."""
    x = torch.randn(7, 20_100, generator=torch.Generator().manual_seed(0))
    x[1, :100] += 20
    x[6] *= 1000 if has_decoy else 1
    stacks = {"head": x[:, :100], "body": x[:, 100:]}
    excluded = byzccl.explain(stacks, "guarded_mean(f=2)", rescale=True).excluded
    assert excluded == ((1, 6) if has_decoy else (1,))


@pytest.mark.parametrize("rule", ["guarded_mean(f=2)", "clipped_mean(f=2, centered=1)"])
@pytest.mark.parametrize("has_decoy", [False, True])
def test_rescale_flags_a_client_that_would_be_flagged_in_one_group_alone(rule, has_decoy):
    x = torch.randn(4, 7, 1000, generator=torch.Generator().manual_seed(0))
    x[0, 1] *= 5
    x[3, 6] *= 100 if has_decoy else 1
    stacks = {str(k): 100.0**k * part for k, part in enumerate(x)}
    assert byzccl.explain(x[0], rule).flagged == (1,)
    assert byzccl.explain(stacks, rule, rescale=True, by_client=False).flagged == (
        (1, 6) if has_decoy else (1,)
    )


def test_rescale_does_not_magnify_a_scalar_in_which_most_clients_happen_to_agree():
    """Adam moves a learnt scalar by almost exactly the learning rate, up or down."""
    body = torch.randn(5, 1000, generator=torch.Generator().manual_seed(0))
    stacks = {"body": body, "scalar": torch.tensor([1, 1.0001, 0.9999, 1, -1])}
    assert byzccl.explain(stacks, "guarded_mean(f=1)", rescale=True).excluded == ()


@pytest.mark.parametrize("n", [7, 40])
@pytest.mark.filterwarnings("error")
def test_entries_on_different_scales_are_rescaled_by_default(n):
    states, rule = on_two_scales(n=n), "guarded_mean(f=1)"
    wanted = byzccl.aggregate(states[:2] + states[3:], "mean")
    torch.testing.assert_close(byzccl.aggregate(states, rule), wanted, rtol=0, atol=0)
    assert byzccl.explain([list(state.values()) for state in states], rule).excluded == (2,)
    mixed = byzccl.pre_aggregate(states, "nnm(f=1)")
    torch.testing.assert_close(mixed["weight"][0], wanted["weight"])
    assert byzccl.explain(states, rule, rescale=False).excluded == ()


def test_only_an_explicit_rescale_refuses_a_trace():
    def entries(x, **given):
        return byzccl.aggregate({"a": x, "b": 2 * x[:, 1:]}, "mda(f=1)", **given)

    torch.testing.assert_close(make_fx(lambda x: entries(x))(STACK)(STACK), entries(STACK))
    with pytest.raises(byzccl.InvalidArgument, match="rescale must be True or False"):
        entries(STACK, rescale="yes")
    with pytest.raises(byzccl.InvalidArgument, match="cannot be traced"):
        make_fx(lambda x: entries(x, rescale=True))(STACK)


def test_a_dict_of_arrays_holds_clients_or_stacks_as_the_caller_says():
    clients = {"north": [1.0, 2, 3], "south": [2.0, 3, 4], "attacker": [50.0, 60, 70]}
    clients = {name: np.array(values) for name, values in clients.items()}
    within = {"north": 2, "south": 3, "attacker": 60}
    for given in clients, clients | {"attacker": np.array([50, 60, 70])}:
        for call in byzccl.aggregate, byzccl.explain, byzccl.pre_aggregate:
            with pytest.raises(byzccl.InvalidArgument, match="Pass by_client=True"):
                call(given, "nnm(f=1)" if call is byzccl.pre_aggregate else "median")
    with pytest.raises(byzccl.InvalidArgument, match="Pass by_client=True"):
        byzccl.aggregate(clients, "mean", weights=[1, 1, 1])
    with pytest.raises(byzccl.InvalidArgument, match="Pass by_client=True"):
        make_fx(lambda x: byzccl.aggregate({"a": x, "b": x}, "median"))(STACK)

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert byzccl.aggregate(clients, "median", by_client=False) == within
        assert byzccl.aggregate(clients, "median", by_client=True).tolist() == [2, 3, 4]
        assert byzccl.explain(clients, "mda(f=1)", by_client=True).weights.tolist() == [0.5, 0.5, 0]
        assert byzccl.pre_aggregate(clients, "nnm(f=1)", by_client=True).shape == (3, 3)
        weights = {"attacker": 0, "north": 1, "south": 1}
        mean = byzccl.aggregate(
            clients | {"attacker": None}, "mean", weights=weights, by_client=True
        )
        assert mean.tolist() == [1.5, 2.5, 3.5]
        byzccl.aggregate({"weight": torch.ones(3, 2), "bias": torch.ones(3)}, "median")

    with pytest.raises(byzccl.InvalidArgument, match="pass by_client=True"):
        byzccl.aggregate({"north": np.float32(1), "south": np.float32(2)}, "median")
    with pytest.raises(byzccl.InvalidArgument, match="by_client must be"):
        byzccl.aggregate(clients, "median", by_client="yes")
