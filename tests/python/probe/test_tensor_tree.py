# SPDX-License-Identifier: MIT
"""The arguments of a forward pass reach the other ranks as tensors and JSON."""

import collections
import dataclasses
import enum

import numpy as np
import pytest
import torch
from torch import nn

import byzccl
from byzccl._monitor.probe.tensor_tree import TensorTree
from byzccl._monitor.replicas.checksums import digests

CPU = torch.device("cpu")


def sent(value, own=None):
    return TensorTree(own).read(TensorTree(value).to_bytes(10_000), CPU)


def test_a_batch_keeps_its_types_values_and_memory_format():
    image = torch.randn(2, 3, 4, 5).to(torch.bfloat16, memory_format=torch.channels_last)
    tensors = [torch.tensor([True]), image, torch.tensor(7), torch.empty(0, 2), torch.eye(3)[:, 1]]
    rest = {3: (None, "tensor", ["tensor", 0], 1.5, True), "more": {slice(1, 2).stop, torch.half}}
    got, got_rest, alias = sent([tensors, rest, image])
    torch.testing.assert_close(got, tensors, rtol=0, atol=0)
    assert got_rest == rest and got[1].stride() == image.stride() and alias is got[1]


class Mode(enum.Enum):
    FAST, EXACT = 1, 2


class Boxes(torch.Tensor):
    pass


@dataclasses.dataclass(frozen=True, slots=True)
class Sample:
    values: object
    mode: Mode


def test_objects_are_rebuilt_from_the_receivers_classes_and_code_stays_its_own():
    def batch(size, mode):
        packed = nn.utils.rnn.pack_sequence([torch.ones(size)])
        return collections.UserDict(
            sample=Sample(np.arange(size), mode),
            lists=collections.defaultdict(list, packed=packed),
            boxes=torch.ones(size).as_subclass(Boxes),
            input=torch.ones(size, requires_grad=True) * 2,
            function=lambda: size,
            module=nn.Identity(),
        )

    own = batch(2, Mode.FAST)
    got = sent(batch(3, Mode.EXACT), own)
    assert type(got) is collections.UserDict and got["sample"].mode is Mode.EXACT
    assert got["sample"].values.tolist() == [0, 1, 2] and got["lists"]["absent"] == []
    assert got["lists"]["packed"].batch_sizes.tolist() == [1, 1, 1]
    assert type(got["boxes"]) is Boxes and len(got["boxes"]) == 3
    assert got["input"].relu_().requires_grad
    assert got["function"] is own["function"] and got["module"] is own["module"]


def test_bytes_and_the_strings_of_numpy_are_the_senders():
    task, names, data = sent([np.str_("long"), np.array([["a", "bc"]]), b"\xff"], [np.str_("a")])
    assert type(task) is np.str_ and task == "long"
    assert names.tolist() == [["a", "bc"]] and data == b"\xff"


def test_a_function_is_never_replaced_by_another():
    functions = [torch.relu, torch.tanh, nn.ReLU, nn.Tanh]
    functions.append(lambda x: x)
    functions.append(lambda x: -x)
    for function in functions:
        assert sent(function, functions) is function
        with pytest.raises(byzccl.InvalidArgument, match="unlike that of this rank"):
            sent(function, [other for other in functions if other is not function])


def test_what_cannot_be_sent_is_refused():
    for value, message in [
        (Sample(1, Mode.FAST), "Sample, unlike that of this rank"),
        (torch.ones(10_000), "max_bytes is 10,000"),
        (torch.eye(2).to_sparse(), "not dense"),
    ]:
        with pytest.raises(byzccl.InvalidArgument, match=message):
            sent(value)


@pytest.mark.parametrize("dtype", [torch.bool, torch.int16, torch.int64, torch.complex128])
def test_digests_see_every_element_of_any_dtype(dtype):
    rows = torch.cat([torch.zeros(1, 5), torch.eye(5)]).to(dtype)
    assert len(set(digests([row.clone() for row in rows]))) == 6
    assert digests(list(rows)) == digests([row.clone() for row in rows])
