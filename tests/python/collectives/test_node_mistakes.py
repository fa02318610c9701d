# SPDX-License-Identifier: MIT
"""Wrong arguments of byzccl.Node, and a node in a copy or a forked child."""

import os

import pytest
import torch

import byzccl
from ranks import on_ranks


@on_ranks(1, fresh=True)
def test_mistakes() -> None:
    for wrong in ({"count": -1}, {"count": 1, "kinds": 0}, {"count": 1, "dtype": torch.int64}):
        with pytest.raises(byzccl.InvalidArgument):
            byzccl.Node(**wrong)
    with pytest.raises(byzccl.InvalidArgument, match=r"dtype must be a torch\.dtype"):
        byzccl.Node(count=1, dtype="float32")
    node = byzccl.Node(count=4, kinds=2)
    x = torch.ones(4)
    for tensor, message in (
        (torch.ones(3), "the node's 4 elements, got 3"),
        (torch.ones(4, dtype=torch.float64), "tensor must be float32"),
        (torch.ones(4, device="meta"), "must be on the CPU"),
        ([1, 2, 3, 4], r"tensor must be a torch\.Tensor"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=message):
            node.publish(0, 0, tensor, [])
    for call, message in (
        (lambda: node.publish(2, 0, x, []), "kinds are 0 to 1"),
        (lambda: node.publish(0, 0, x, [0]), "publishes to other ranks"),
        (lambda: node.publish(0, 0, x, 3), "to must be ranks"),
        (lambda: node.publish("a", 0, x, []), "kind must be an integer"),
        (lambda: node.collect(0, 0, 1), "q must be 1 to 0"),
        (lambda: node.collect(0, 0, 1, sources=[]), "at least one rank"),
        (lambda: node.collect(0, 0, 1, -1.0, own=x), "timeout must not be negative"),
        (lambda: node.collect(0, 0, 1, own=torch.ones(5)), "own must have the node's 4"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=message):
            call()
    assert node.collect(0, 0, 1, own=x).vectors[0].data_ptr() == x.data_ptr()
    with pytest.raises(byzccl.Error, match="cannot be copied"):
        __import__("copy").copy(node)
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            node.late()
        except byzccl.Error:
            code = 0
        finally:
            node.close()
            os._exit(code)
    assert os.waitpid(pid, 0)[1] == 0
