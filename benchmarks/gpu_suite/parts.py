# SPDX-License-Identifier: MIT
"""The steps of each part of the suite. On the emulator they get tiny sizes."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from benchmarks.gpu_suite.runner import Step
from benchmarks.harness.results import ROOT, commit

RULES = "krum", "brute", "bulyan"
MAIN_TESTS = "local", "collectives", "direct_calls", "ddp", "fsdp", "verify", "wrong_sums"
LONG_TESTS = "operators", "launches", "compiled"
KERNEL_TESTS = (
    "aggregate_cuda", "cuda_device", "digest", "fingerprint", "golden_bits", "graph_capture",
    "integrity_kernels", "pairwise_kernels", "result_check_kernels", "sketch_kernels",
    "update_guard",
)  # fmt: skip
FUSED_TESTS = "fused_all_reduce", "fused_measure", "fused_mixes", "fused_processes"
SANITIZED = "norms are*,large tiles*,values that are not finite*,the output may be*"
"""compute-sanitizer slows down every access, so it gets only a few small cases."""
CANNOT_FUSE = "cannot be one kernel: .*(cannot reach device|has no NVLink|peer access is not)"
ONLY_SKIPS = r"^=+ \d+ skipped(, \d+ warnings?)? in"
ONE_GPU = {"CUDA_ON_CPU_DEVICES": "1"}
"""With it, ranks share the emulator's GPU as they share a real one."""
EMULATED = {
    "tests/cuda/gpu/gpu_tests": "tests/cuda_tests",
    "benchmarks/byzccl_gpu_bench": "benchmarks/gpu_bench_on_cpu",
    "benchmarks/byzccl_all_reduce_perf": "benchmarks/all_reduce_perf_on_cpu",
}


@dataclass
class Host:
    """Where the steps run, and the folder of their results."""

    out: Path
    emulator: Path | None = None
    """The build folder that has the emulator, if there are no real GPUs."""
    gpus: int = 1

    @property
    def python(self) -> list[str | Path]:
        emulate = [self.emulator / "tests/emulators/torch_on_cpu/run"] if self.emulator else []
        return [*emulate, sys.executable]

    def program(self, path: str) -> Path:
        return self.emulator / EMULATED.get(path, path) if self.emulator else ROOT / "build" / path

    def sized(self, on_gpus: str, emulated: str) -> list[str]:
        return (emulated if self.emulator else on_gpus).split()

    def torchrun(self, ranks: int) -> list[str | Path]:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            where = f"--master-port={probe.getsockname()[1]}", "--master-addr=127.0.0.1"
        return [*self.python, "-m", "torch.distributed.run", *where, f"--nproc-per-node={ranks}"]


def kernel_tests(host: Host, name: str, processes: int | None) -> Step:
    command = [host.program("tests/cuda/gpu/gpu_tests"), "-#", f"[#{name}_test]~[.]"]
    cases = {} if host.emulator else {"BYZCCL_ALL_CASES": "1"}
    return Step(f"{name}_test", command, 120, processes, cases, shown="^All tests")


def python_tests(host: Host, name: str, seconds: int) -> Step:
    file = f"tests/python/gpu/test_{name}_gpu.py"
    flags = "-v", "-rsP", "--tb=short", "--durations=3", "-p", "no:cacheprovider"
    shown = r"^SKIPPED|^sweep|^launches|^=.* in \d"
    command = [*host.python, "-m", "pytest", *flags, file]
    return Step(f"test_{name}_gpu", command, seconds, 3, shown=shown, unable=ONLY_SKIPS)


def all_reduce(
    host: Host, name: str, flags: str, *more: Path, nvls: int = 2, is_timed: bool = True
) -> Step:
    command = [host.program("benchmarks/byzccl_all_reduce_perf"), *flags.split(), *more]
    command += ["--timeout=40", "--commit", commit()]
    if is_timed:
        command += ["--json", host.out / f"all_reduce_{'_'.join(name.split())}.json"]
    variables = {"NCCL_NVLS_ENABLE": str(nvls)}
    processes = None if is_timed else 4
    return Step(f"all_reduce {name}", command, 120, processes, variables, unable=CANNOT_FUSE)


def with_attacker(host: Host, name: str, flags: str) -> Step:
    """The program compares each result with the CPU's."""
    sizes = host.sized("-b 1M -e 8M -f 8 -n 3 -w 1", "--as-threads -b 16K -e 16K -n 1 -w 0")
    return all_reduce(host, name, f"{flags} --byzantine 1 {' '.join(sizes)}", is_timed=False)


def benchmark(host: Host, name: str, module: str, *flags: str | Path) -> Step:
    return Step(name, [*host.python, "-m", f"benchmarks.{module}", *flags], 100, None, ONE_GPU)


def gpt(host: Host, name: str, flags: str) -> Step:
    tiny = host.sized("", "--layers 1 --width 64 --tokens 4 --vocabulary 8 --turns 1 --profiles 0")
    out = host.out / f"{name}.json"
    return benchmark(host, f"times of {name}", "gpu_steps", *flags.split(), *tiny, "--out", out)


def training(host: Host) -> Iterator[Step]:
    """Seven ranks learn Fashion-MNIST beside an attacker, over NCCL's ring."""
    data = ROOT / "data" if (ROOT / "data").is_dir() else "/usr/share/datasets/fashion-mnist"
    demo = [*host.python, "-m", "byzccl", "demo", "--tour", "--device=cuda", "--data-folder", data]
    demo += [
        *host.sized("--steps=30", "--steps=3 --model=logistic --rules krum"),
        "--out",
        host.out / "demo",
    ]
    yield Step("demo", demo, 240, 7, ONE_GPU, modules=("matplotlib", "numpy", "rich"))
    # A C++ program needs one more library of the emulator.
    preload = 'LD_PRELOAD=$LD_PRELOAD:$TORCH_ON_CPU_WITHOUT_PYTHON exec "$@"'
    start = ["sh", "-c", preload, "sh"] if host.emulator else []
    for rule in RULES:
        loop = [host.program("cpp_loop/cpp_loop"), rule, "cuda", f"--data={data}"]
        loop += host.sized("--steps=100", "--steps=2")
        command = [*host.torchrun(7), "--no-python", *start, *loop]
        learns = "on cuda" if host.emulator else r"accuracy after 100 steps: 0\.[6-9]"
        yield Step(f"cpp_loop {rule}", command, 120, 7, ONE_GPU, expected=learns)


def times(host: Host) -> Iterator[Step]:
    """The times of the kernels and the rules, and what byzccl adds to a step of GPT-2."""
    sizes = host.sized("", "--vectors 8 --elements 300 --seconds 0")
    program, out = host.program("benchmarks/byzccl_gpu_bench"), host.out / "kernels.json"
    command = [sys.executable, "-m", "benchmarks.gpu_kernels", program, *sizes, "--out", out]
    yield Step("times of kernels", command, 100)
    sizes, out = host.sized("", "--vectors 7 --elements 300 --turns 1"), host.out / "rules.json"
    yield benchmark(host, "times of rules", "gpu_rules", *sizes, "--out", out)
    yield gpt(host, "one_rank", "--ranks 1")
    yield gpt(host, "three_ranks", "--ranks 3 --batch 1 --tokens 256 --turns 3")


def kernels(host: Host) -> Iterator[Step]:
    """The kernels against their references, and under compute-sanitizer."""
    if not host.emulator:
        program = host.program("tests/cuda/gpu/gpu_tests")
        for tool in "memcheck", "racecheck", "initcheck", "synccheck":
            command = ["compute-sanitizer", "--tool", tool, "--error-exitcode=86", program]
            yield Step(f"compute-sanitizer {tool}", [*command, SANITIZED], 120, 1, shown="SUMMARY")
    yield from (kernel_tests(host, name, 1) for name in KERNEL_TESTS)


def first(host: Host) -> Iterator[Step]:
    """Times; the kernels; training over the ring; the main Python tests."""
    yield from times(host)
    yield from kernels(host)
    yield from training(host)
    yield with_attacker(host, "ring of 7", "-g 7 --algorithm ring --rule bulyan(f=1)")
    yield from (python_tests(host, name, 300) for name in MAIN_TESTS)
    # The kernels of several ranks wait for each other, so they need the whole GPU.
    yield from (kernel_tests(host, name, None) for name in FUSED_TESTS)


def python(host: Host) -> Iterator[Step]:
    """The other Python tests, and the rounding of healthy sums."""
    sizes = host.sized("", "--kibibytes 8")
    yield Step("rounding of sums", [*host.python, "-m", "benchmarks.gpu_sums", *sizes], 200, 3)
    for file in sorted(ROOT.glob("tests/python/gpu/test_*_gpu.py")):
        name = file.stem.removeprefix("test_").removesuffix("_gpu")
        if name not in MAIN_TESTS + LONG_TESTS:
            yield python_tests(host, name, 300)


def operators(host: Host) -> Iterator[Step]:
    """Verification of torch's operators, and torch.compile, which needs a C compiler."""
    yield from (python_tests(host, name, 530) for name in LONG_TESTS)


def collectives(host: Host) -> Iterator[Step]:
    """Each algorithm and recipe. With several GPUs, also their times beside NCCL's."""
    ranks = f"-g {max(4, host.gpus)}"
    for algorithm in "sharded", "ring", "sketched":
        yield with_attacker(host, algorithm, f"{ranks} --algorithm {algorithm}")
    for threat in "faults", "attackers":
        yield with_attacker(host, threat, f"{ranks} --against {threat}")
        yield with_attacker(
            host, f"{threat} scatter", f"{ranks} --against {threat} --reduce-scatter"
        )
    yield benchmark(host, "times of launches", "gpu_overheads", *host.sized("", "--turns 3"))
    if host.gpus == 1:
        return
    sweep = f"-g {host.gpus} -b 1M -e 256M -f 4"
    for algorithm in "sharded", "ring", "fused":
        flags = f"{sweep} --algorithm {algorithm}"
        # NVLink switches can reduce for NCCL's sum (NVLS), but not for a robust rule.
        yield all_reduce(host, f"{algorithm} with NVLS", flags)
        yield all_reduce(host, f"{algorithm} without NVLS", flags, nvls=0)
    yield all_reduce(host, "fused ring", f"{sweep} --algorithm ring --fused require", nvls=0)
    yield all_reduce(host, "graphs", f"{sweep} -G 10", nvls=0)
    tuning = f"-g {host.gpus} -b 4K -e 256M -f 4 --tune"
    yield all_reduce(host, "tuning", tuning, host.out / "paths.txt", nvls=0)
    if host.gpus >= 3:
        yield gpt(host, "all_gpus", "--variants plain faults attackers")
    selftest = [*host.python, "-m", "byzccl", "doctor", "--selftest"]
    yield Step("selftest", [*selftest, "--out", host.out / "selftest.json"], 300)


PARTS: dict[str, Callable[[Host], Iterator[Step]]] = {
    part.__name__: part for part in (first, python, operators, collectives)
}
