# SPDX-License-Identifier: MIT
"""Small jobs for Inductor, and a defect inside the machine code of its C++ kernels."""

import copy
import functools
import os
from unittest.mock import patch

import torch
import torch.nn.functional as F
from torch import nn
from torch._dynamo.utils import counters
from torch._inductor import config
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import byzccl
from verified import state_of

_DEFECT = """
template <class T> bool flip(T x) {
    if constexpr (std::is_same_v<T, float*>) {
        *reinterpret_cast<unsigned*>(x) ^= 1u << std::atoi(std::getenv("DEFECT_BIT"));
    }
    return std::is_same_v<T, float*>;
}
template <class... Types, class... Args> void defective(void (*f)(Types...), Args... args) {
    f(args...);
    const char* period = std::getenv("DEFECT_PERIOD");
    static int launches = 0;
    if (period && ++launches % std::atoi(period) == 0) (void)(flip<Types>(args) || ...);
}
"""


def use_inductor(threads=1, vectorizes=False):
    """Sets up a forked rank. Kernels without vector types compile several times faster."""
    from torch._inductor.codecache import CppPythonBindingsCodeCache as Bindings

    torch.set_num_threads(threads)
    config.compile_threads = 1
    config.cpp.vec_isa_ok = vectorizes  # This skips slow trial compilations.
    if threads > 1:
        config.cpp.min_chunk_size = 1  # Small kernels would otherwise use one thread.
    Bindings.extra_parse_arg = _DEFECT.replace("{", "{{").replace("}", "}}")
    Bindings.call_entry_function = "defective(kernel, {}); Py_RETURN_NONE;"


def defect(bit, period=2):
    """Flips that bit of one written float in every `period`-th launch of each kernel."""
    return patch.dict(os.environ, DEFECT_BIT=str(bit), DEFECT_PERIOD=str(period))


def launches(calls):
    """Returns the launches among `calls`, by the name of the kernel."""
    return {name.partition("::")[2]: n for name, n in calls.items() if name.startswith("byzccl_")}


def compilations():
    return counters["frames"]["total"], counters["stats"]["unique_graphs"]


class Net(nn.Module):
    """Its loss is `f(self, x)`."""

    def __init__(self, f, **parts):
        super().__init__()
        self.f, self.a, self.b = f, nn.Linear(16, 16, False), nn.Linear(16, 16, False)
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x):
        return self.f(self, x)


def plain(m, x):
    return m.b(m.a(x).sigmoid())


def _dropped(m, x):
    return m.b(F.dropout(m.a(x).sigmoid(), 0.3)).sin()


def _attention(m, x):
    q = m.norm(m.a(x)).view(2, 2, -1, 16)
    return F.gelu(_dropped(m, F.scaled_dot_product_attention(q, q, q, is_causal=True)) + q)


def _broken(m, x):
    x = m.a(x).sigmoid()
    torch._dynamo.graph_break()
    return m.b(x * 2)


def _overlapping(m, x):
    """It updates overlapping views of a buffer, and writes a concatenation in parts."""
    y = m.a(x).sigmoid()
    with torch.no_grad():
        m.seen[:, :8].mul_(0.9).add_(y[:, 8:])
        m.seen[1:].add_(m.seen[:-1].clone() * 0.1)
    return m.b(torch.cat([y[:, :5].sin(), (y * m.seen.clone())[:, 5:].cos()], 1))


def _selective(m, x):
    """An eager dispatch mode surrounds a compiled region, as in torchtitan."""
    saved = functools.partial(create_selective_checkpoint_contexts, [torch.ops.aten.mm.default])
    return checkpoint(m.inner, x, use_reentrant=False, context_fn=saved)


class Job:
    """Each call of train() starts from the same state, and returns the bits of the last one."""

    def __init__(self, model, *, autocast=False, dynamic=False, compiles="model", loss=None):
        self.model, self.autocast, self.dynamic = model, autocast, dynamic
        self.device = next(model.parameters()).device
        self.first, self.loss = copy.deepcopy(model.state_dict()), loss or self._loss
        self.call = torch.compile(model, dynamic=dynamic) if compiles == "model" else model
        self.optimizer = torch.optim.AdamW(model.parameters())
        self.update = self.optimizer.step
        if compiles == "optimizer":
            self.update = torch.compile(lambda: self.optimizer.step())

    def _loss(self, call):
        rows = int(torch.randint(17, 40, ())) if self.dynamic else 24
        return call(torch.randn(rows, 16, device=self.device)).square().mean()

    def train(self, steps, seed=1):
        self.model.load_state_dict(self.first)
        for state in self.optimizer.state.values():
            for x in state.values():
                x.zero_()
        torch.manual_seed(seed)
        for _ in range(steps):
            self.optimizer.zero_grad()
            with torch.autocast(self.device.type, torch.bfloat16, self.autocast):
                loss = self.loss(self.call)
            loss.backward()
            self.update()
        return state_of(self.model)

    def check_healthy(self, steps=3, seed=1):
        """Compiles in a verified step, and compares with plain steps. Returns what is verified."""
        with byzccl.verify(1) as verifier:
            first = self.train(steps, seed)
        before = compilations()
        assert self.train(steps, seed) == first
        with byzccl.verify(2) as later:
            assert self.train(steps, seed) == first
        assert compilations() == before
        for found in verifier.verified(), later.verified():
            assert (found.evidence, found.skipped, found.unseen) == ({}, {}, {}), found
            assert launches(found.verified), found
        return verifier.verified()


def job(name, device="cpu"):
    torch.manual_seed(0)
    make, options = JOBS[name]
    return Job(make().to(device), **options)


_REGIONS = {"wrap_inductor_compiled_regions": True}
JOBS = {
    "plain": (lambda: Net(plain), {}),
    "attention": (lambda: Net(_attention, norm=nn.LayerNorm(16)), {}),
    "bfloat16": (lambda: Net(_attention, norm=nn.LayerNorm(16)), {"autocast": True}),
    "batch-norm": (lambda: Net(lambda m, x: m.norm(m.a(x)).relu_(), norm=nn.BatchNorm1d(16)), {}),
    "overlapping": (lambda: Net(_overlapping, seen=nn.Buffer(torch.zeros(24, 16))), {}),
    "checkpoint": (lambda: Net(lambda m, x: checkpoint(_dropped, m, x, use_reentrant=False)), {}),
    "selective": (
        lambda: Net(_selective, inner=torch.compile(Net(plain), options=_REGIONS)),
        {"compiles": "nothing"},
    ),
    "dynamic": (lambda: Net(plain), {"dynamic": True}),
    "graph-break": (lambda: Net(_broken), {}),
    "optimizer": (lambda: Net(plain), {"compiles": "optimizer"}),
}
