# SPDX-License-Identifier: MIT
"""Which C++ module may include which. In the core, indirect includes count too."""

import re
from functools import cache

from pages import ROOT

# The modules of the core that each one may include besides "base". Every module must be listed.
MAY_INCLUDE = {
    "base": "",
    "scheduler": "",
    "rule": "",
    "kernels": "rule kernels/device",
    "kernels/device": "rule",
    "kernels/distances": "rule kernels kernels/device",
    "kernels/combine": "rule kernels kernels/device",
    "kernels/fused": "rule kernels kernels/device kernels/distances kernels/combine",
    "kernels/integrity": "rule kernels/device",
    "device": "rule",
    "device/cpu": "rule device",
    "device/cuda": "rule device kernels kernels/distances kernels/fused kernels/integrity",
    "path": "rule device",
    "pipeline": "rule device device/cpu",
    "pipeline/cuda": "rule device device/cuda kernels kernels/distances kernels/fused pipeline",
    "integrity": "rule device/cpu",
    "transport": "scheduler",
    "transport/nccl": "scheduler path transport faults device/cuda",
    "store": "transport",
    "faults": "scheduler path transport store",
    "collective": "scheduler rule device path pipeline transport faults integrity",
    "communicator": "scheduler rule device path pipeline transport faults integrity collective",
    "c_api": "scheduler rule device device/cuda path transport transport/nccl communicator",
    "watch": "",
    "health": "transport store health/history",
    "health/history": "transport store health",
    "health/inspections": "transport store health",
    "health/suspects": "rule transport store watch health",
    "attack": "rule device device/cpu pipeline transport communicator",
    "node": "scheduler transport device/cpu",
    "recovery": "scheduler rule path transport store faults communicator",
}

# The folders of torch_ext/csrc that each of them may include directly. The installed headers are in
# no folder, and include no private header.
EXTENSION_MAY_INCLUDE = {
    "": "",
    "common": "",
    "store": "common",
    "tensor": "common",
    "verify": "common store tensor transport backend",
    "replicas": "common store tensor elastic verify ddp",
    "ddp": "common tensor rendezvous",
    "transport": "common store",
    "rendezvous": "common store tensor transport",
    "elastic": "common store tensor rendezvous",
    "backend": "common tensor transport rendezvous",
    "loop": "common store tensor rendezvous elastic ddp replicas",
    "bindings": "common store tensor transport rendezvous elastic ddp backend verify replicas",
}

# The modules of public headers. All others belong to "base".
PUBLIC_MODULES = {
    "aggregate.hpp": "pipeline",
    "attack.hpp": "attack",
    "attack_transport.hpp": "attack",
    "byzccl.h": "c_api",
    "byzccl.hpp": "",  # everything
    "communicator.hpp": "communicator",
    "cuda.hpp": "pipeline/cuda",
    "cuda_device.hpp": "device/cuda",
    "fingerprint.hpp": "rule",
    "health.hpp": "health",
    "limits.hpp": "rule",
    "local_transport.hpp": "transport",
    "meeting_failure.hpp": "faults",
    "nccl.hpp": "transport/nccl",
    "node.hpp": "node",
    "order_test.hpp": "watch",
    "register_rule.hpp": "rule",
    "rule.hpp": "rule",
    "segments.hpp": "pipeline",
    "sights.hpp": "watch",
    "threat.hpp": "rule",
    "transport.hpp": "transport",
}

CORE = ("include/", "csrc/", "kernels/")
TORCH = ("torch/", "ATen/", "c10/", "c10d/", "torch_ext/", "pybind11/")
CUDA = ("cuda", "nccl", "cub/", "cooperative_groups")


@cache
def sources(*folders: str) -> dict[str, str]:
    """Returns the text of each C++ file below `folders`, by its path in the repository."""
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*"))
    endings = {".h", ".hpp", ".cuh", ".cu", ".cpp"}
    return {str(p.relative_to(ROOT)): p.read_text() for p in paths if p.suffix in endings}


@cache
def includes(*folders: str) -> dict[str, set[str]]:
    """Returns each file's includes: ours by their paths in the repository, others as written."""
    line = re.compile(r'^\s*#\s*include\s*[<"]([^>"]+)[>"]', re.MULTILINE)
    return {
        file: {re.sub("^byzccl/", "include/byzccl/", name) for name in line.findall(text)}
        for file, text in sources(*folders).items()
    }


def direct(*folders: str) -> list[tuple[str, str]]:
    """Returns each file below `folders` with each header that it names."""
    return [(file, header) for file, headers in includes(*folders).items() for header in headers]


@cache
def reached() -> list[tuple[str, str]]:
    """Returns each file of the core with each header that it includes, directly or indirectly."""
    core, pairs = includes(*CORE), []
    for file, new in core.items():
        headers: set[str] = set()
        while new:
            headers |= new
            new = {other for header in new for other in core.get(header, ())} - headers
        pairs += [(file, header) for header in headers]
    return pairs


def matching(pattern: str, *folders: str) -> set[str]:
    """Returns the files below `folders` that contain `pattern`."""
    return {f for f, text in sources(*folders).items() if re.search(pattern, text, re.MULTILINE)}


@cache
def module_of(file: str) -> str:
    folder, _, name = file.rpartition("/")
    if folder == "include/byzccl":
        return PUBLIC_MODULES.get(name, "base")
    if folder == "include/byzccl/rules":
        # team.hpp defines loops for host and device, which the dtypes need too.
        return "base" if name == "team.hpp" else "rule"
    if folder.startswith("csrc/collective/"):
        return "collective"
    return folder.removeprefix("csrc/")


def test_each_module_of_the_core_includes_only_the_modules_below_it() -> None:
    assert len(sources(*CORE)) > 150
    assert set(map(module_of, sources(*CORE))) - {""} == set(MAY_INCLUDE)
    for file, header in reached():
        if (module := module_of(file)) and header.startswith(CORE):
            allowed = ["base", module, *MAY_INCLUDE[module].split()]
            assert module_of(header) in allowed, (file, header)


def test_the_agreement_on_a_call_knows_no_algorithm_and_no_check() -> None:
    headers = {h for file, h in reached() if file.startswith("csrc/collective/agreement/")}
    assert headers and [h for h in headers if re.search("/(algorithms|checks)/", h)] == []


def test_cuda_and_nccl_are_known_where_they_are_used_and_torch_nowhere() -> None:
    assert [(file, header) for file, header in reached() if header.startswith(TORCH)] == []
    with_cuda = {file for file, header in reached() if header.startswith(CUDA)}
    may_know = re.compile("kernels.*|.*/cuda|.*/nccl|c_api")
    assert with_cuda and [f for f in with_cuda if not may_know.fullmatch(module_of(f))] == []


def test_public_headers_include_only_themselves_and_the_standard_library() -> None:
    assert len(sources("include")) > 40
    c_api = "include/byzccl/byzccl.h"  # It has NCCL's types.
    assert includes("include")[c_api] == {"nccl.h", "stddef.h", "stdint.h"}
    for file, header in direct("include"):
        is_standard = not re.search("[/.]", header)  # <vector>
        assert file == c_api or is_standard or header.startswith("include/byzccl/"), (file, header)


def test_host_code_includes_the_kernels_only_through_their_launch_headers() -> None:
    entry = re.compile(r"kernels/(\w+|fused/launch_fused|integrity/launch_integrity)\.hpp")
    for file, header in direct("csrc"):
        assert entry.fullmatch(header) or not header.startswith("kernels/"), (file, header)


def test_inline_ptx_is_in_one_file() -> None:
    assert matching(r"\basm\b", "kernels") == {"kernels/device/ptx.cuh"}


def test_code_that_talks_to_other_ranks_has_time_waits_and_threads_from_the_scheduler() -> None:
    others = (
        r"std::(condition_variable|j?thread\b|async|future|promise|latch|barrier|random|mt19937"
        r"|this_thread::sleep|chrono::(steady|system|high_resolution)_clock)|<random>"
    )
    assert re.search(others, "std::this_thread::sleep_for(pause);")
    names = ("transport", "store", "faults", "collective", "communicator", "node", "recovery")
    folders = [f"csrc/{name}" for name in names]
    assert len(sources(*folders)) > 50
    assert matching(others, *folders) == set()


def test_code_below_a_path_reads_no_option() -> None:
    folders = ("csrc/collective", "csrc/communicator", "csrc/faults", "csrc/recovery")
    readers = matching(r"^[^/\n]*\bCommunicatorOptions\b", *folders)
    assert readers == {"csrc/communicator/communicator.cpp"}  # It calls resolve().


def test_the_extension_includes_only_public_headers_and_the_modules_that_serve_it() -> None:
    assert len(sources("torch_ext")) > 10
    # Both libraries read variables, name ranks, advise and choose defaults in the same way.
    names = ("environment", "host_name", "job_ranks", "rank_lists", "advisable_error")
    shared = [*(f"csrc/base/{name}.hpp" for name in names), "csrc/rule/job_setting.hpp"]
    serving = ("path", "store", "recovery", "health")
    serving += ("health/history", "health/inspections", "health/suspects")
    for file, header in direct("torch_ext"):
        is_private = header.startswith(("csrc/", "kernels/")) and header not in shared
        assert not is_private or module_of(header) in serving, (file, header)


def test_each_folder_of_the_extension_includes_only_the_folders_below_it() -> None:
    def folder_of(file: str) -> str:
        found = re.match(r"torch_ext/csrc/(\w+)/", file)
        return found[1] if found else ""

    assert set(map(folder_of, sources("torch_ext/csrc"))) == set(EXTENSION_MAY_INCLUDE)
    for file, header in direct("torch_ext/csrc"):
        folder = folder_of(file)
        allowed = ["", folder, *EXTENSION_MAY_INCLUDE[folder].split()]
        assert folder_of(header) in allowed, (file, header)


def test_nothing_includes_tests_or_benchmarks() -> None:
    apparatus = ("tests/", "benchmarks/", "support/", "catch2/")
    assert [pair for pair in direct(*CORE, "torch_ext") if pair[1].startswith(apparatus)] == []
