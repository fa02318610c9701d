# SPDX-License-Identifier: MIT
"""The wheel: its contents, its libraries' dependencies, and that it works without the sources."""

import platform
import re
import shutil
import sys
import zipfile
from pathlib import Path

import pytest
import torch

from installed import (
    BUILD,
    BUILD_LIMIT,
    ROOT,
    cached,
    check_installation,
    dynamic_section,
    extension_has_cuda,
    new_environment,
    pip_settings,
    run,
)


def project_version() -> str:
    text = (ROOT / "include" / "byzccl" / "version.hpp").read_text()
    return re.findall(r'BYZCCL_VERSION "(.+)"', text)[0]


SO = "so." + project_version().rpartition(".")[0]
LIBRARIES = {"_C.so", f"libbyzccl.{SO}", "libbyzccl_torch.so"}
if extension_has_cuda():
    LIBRARIES |= {f"libbyzccl_cuda.{SO}", "libbyzccl_torch_cuda.so"}
# Libraries that every Linux system has, or that `import torch` loads before ours.
FROM_SYSTEM = {"libc.so.6", "libm.so.6", "libstdc++.so.6", "libgcc_s.so.1", "libz.so.1"}
FROM_SYSTEM |= {"ld-linux-x86-64.so.2", "ld-linux-aarch64.so.1"}
FROM_TORCH = {"libc10.so", "libtorch_cpu.so", "libtorch_python.so"}
# The libraries that are linked to CUDA, and loaded only with a CUDA tensor.
ON_CUDA = {f"libbyzccl_cuda.{SO}", "libbyzccl_torch_cuda.so"}
FROM_TORCH_WITH_CUDA = re.compile(r"libc10_cuda\.so|libcudart\.so\.\d+|libnccl\.so\.2")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Builds the wheel as `make wheel` does, in a copy of the default build to reuse its objects.

    The copy is next to the original and uses the same flags, so that ninja sees it as up to date.
    """
    folder = tmp_path_factory.mktemp("dist")
    build = ROOT / "build-wheel"
    shutil.rmtree(build, ignore_errors=True)
    shutil.copytree(BUILD, build, symlinks=True, ignore=shutil.ignore_patterns("tests", "examples"))
    (build / "CMakeCache.txt").unlink()
    variables = {"CXX": cached("CMAKE_CXX_COMPILER"), "BYZCCL_VENV": sys.prefix, "FOR_PYTHON": ""}
    try:
        run(ROOT / ".ci/wheel", folder, *pip_settings(build.name), limit=BUILD_LIMIT, **variables)
    finally:
        shutil.rmtree(build)
    [path] = folder.glob("*.whl")
    return path


@pytest.fixture(scope="module")
def site(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A site-packages folder whose only byzccl files are those of the wheel."""
    folder = tmp_path_factory.mktemp("site")
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--target", folder, wheel)
    return folder


def test_holds_the_package_and_its_libraries(wheel: Path) -> None:
    major, minor = sys.version_info[:2]
    torch_minor = ".".join(torch.__version__.split(".")[:2])
    assert wheel.name.startswith(f"byzccl-{project_version()}+torch{torch_minor}-")
    info = f"{wheel.name.split('-cp')[0]}.dist-info"
    metadata = zipfile.ZipFile(wheel).read(f"{info}/METADATA")
    assert f"\nRequires-Dist: torch=={torch_minor}.*\n" in metadata.decode()
    entry_points = zipfile.ZipFile(wheel).read(f"{info}/entry_points.txt").decode()
    assert "[torch.distributed.backends]\nbyzccl = byzccl.backend:register" in entry_points
    python = f"cp{major}{minor}"
    assert re.search(rf"-{python}-{python}-manylinux_2_\d+_{platform.machine()}\.", wheel.name)
    names = zipfile.ZipFile(wheel).namelist()
    tracked = run("git", "ls-files", "torch_ext/byzccl", cwd=ROOT).split()
    assert {name.removeprefix("torch_ext/") for name in tracked} <= set(names)
    assert {f"byzccl/{name}" for name in LIBRARIES} <= set(names)
    for library in ("highway", "nlohmann-json", "openssl"):
        assert f"{info}/licenses/cmake/{library}-license.txt" in names
    assert not any(name.endswith((".cpp", ".pyc")) for name in names)


def test_asks_for_nothing_that_it_does_not_bring(site: Path) -> None:
    libraries = [path for path in (site / "byzccl").iterdir() if ".so" in path.name]
    brought = {path.name for path in libraries}
    for library in libraries:
        section = dynamic_section(library)
        asked = {name for name in section["NEEDED"] if not FROM_TORCH_WITH_CUDA.fullmatch(name)}
        assert asked <= brought | FROM_SYSTEM | FROM_TORCH, library.name
        if library.name not in ON_CUDA:  # imported also where there is no CUDA
            assert asked == set(section["NEEDED"]) and not asked & ON_CUDA, library.name
        if library.name in LIBRARIES:
            assert set(section["RUNPATH"]) <= {"$ORIGIN", "$ORIGIN/../torch/lib"}, library.name


def test_shares_no_symbol_with_pythons_openssl(site: Path) -> None:
    symbols = run("nm", "--dynamic", site / "byzccl" / f"libbyzccl.{SO}")
    assert not re.findall(r" (?:SHA|OPENSSL_|CRYPTO_)\w+", symbols)


def test_works_without_the_sources(site: Path, tmp_path: Path) -> None:
    program = """
import sys, torch, byzccl
print(byzccl.__file__)
print(byzccl.aggregate(torch.tensor([[1.0], [2.0], [2.0], [3.0], [9.0]]), "krum(f=1)").item())
sources = sys.argv[1]
maps = open("/proc/self/maps").read()
loaded = {line.split("/")[-1] for line in maps.splitlines() if "libbyzccl" in line}
print(sorted(loaded))
assert sources + "/torch_ext" not in maps and sources + "/build" not in maps
"""
    run_there = {"cwd": tmp_path, "PYTHONPATH": str(site)}
    said = run(sys.executable, "-c", program, ROOT, **run_there).splitlines()
    assert said == [
        str(site / "byzccl" / "__init__.py"),
        "2.0",
        str(sorted(LIBRARIES - ON_CUDA - {"_C.so"})),
    ]


def test_needs_only_the_libstdcxx_of_gcc_12(site: Path, prefix: Path, tmp_path: Path) -> None:
    """The versions are those of manylinux_2_35. The import runs beside Debian's own library."""
    built = [*site.glob("byzccl/*.so*"), *prefix.glob("lib*/*.so"), *prefix.glob("bin/*")]
    symbols = run("nm", "--dynamic", "--undefined-only", *built)
    assert not re.findall(r"\S+@(?:GLIBCXX_3\.4\.3[1-9]|CXXABI_1\.3\.1[4-9])", symbols)
    oldest = min(Path(f"/usr/lib/{platform.machine()}-linux-gnu").glob("libstdc++.so.6.0.??"))
    (tmp_path / "libstdc++.so.6").symlink_to(oldest)
    program = """
import sys, torch, byzccl
assert sys.argv[1] in open("/proc/self/maps").read()
torch.set_num_threads(2)  # The kernels then start a std::jthread.
print(byzccl.aggregate(torch.ones(5, 1 << 22), "krum(f=1)").mean().item())
"""
    there = {"cwd": tmp_path, "PYTHONPATH": str(site), "LD_LIBRARY_PATH": str(tmp_path)}
    assert run(sys.executable, "-c", program, oldest, **there) == "1.0\n"


@pytest.mark.skipif(torch.__version__ < "2.14", reason="older torch looks for no backends")
def test_torch_finds_the_backend_by_its_name(site: Path, tmp_path: Path) -> None:
    program = f"""
import torch.distributed as dist
try:
    dist.init_process_group("byzccl", init_method="file://{tmp_path}/store", rank=0, world_size=1)
except ValueError as error:
    print(error)
"""
    said = run(sys.executable, "-c", program, cwd=tmp_path, PYTHONPATH=str(site))
    assert said == "guarded_mean needs n >= 2 f + 1, got n = 1, f = 1\n"


def test_runs_the_example_of_the_readme(wheel: Path, tmp_path: Path) -> None:
    python = new_environment(tmp_path)
    run(python, "-m", "pip", "install", "--no-index", wheel, PYTHONPATH="")
    check_installation(python)


def hide_cuda_from(library: Path) -> None:
    """Renames the library's CUDA dependencies to a name that no machine has.

    Otherwise the loader would find torch's CUDA libraries, which are already loaded.
    """
    content = library.read_bytes()
    for name in dynamic_section(library)["NEEDED"]:
        if FROM_TORCH_WITH_CUDA.fullmatch(name):
            hidden = b"hidden".ljust(len(name), b"_")
            content = content.replace(b"\0%s\0" % name.encode(), b"\0%s\0" % hidden)
    library.unlink()  # a running process keeps the old file
    library.write_bytes(content)
    assert not any(map(FROM_TORCH_WITH_CUDA.fullmatch, dynamic_section(library)["NEEDED"]))


@pytest.mark.skipif(not extension_has_cuda(), reason="the default build has no CUDA")
def test_a_wheel_with_cuda_works_without_cudas_libraries(site: Path, tmp_path: Path) -> None:
    """As with a CPU-only torch, everything that takes no CUDA tensor must work."""
    without = tmp_path / "site"
    shutil.copytree(site, without)
    for name in ON_CUDA:
        hide_cuda_from(without / "byzccl" / name)
    program = """
import torch, byzccl
x = torch.tensor([[1.0], [2.0], [2.0], [3.0], [9.0]])
print(byzccl.aggregate(x, "krum(f=1)").item(), byzccl._C.build_info()["cuda"])
storage = torch._C._construct_storage_from_data_pointer(x.data_ptr(), torch.device("cuda", 0), 20)
on_cuda = torch._C._construct_CUDA_Tensor_From_Storage_And_Metadata(
    {"nbytes": 20, "data_ptr": x.data_ptr(), "size": (5, 1), "stride": (1, 1), "dtype": x.dtype,
     "device": torch.device("cuda", 0), "storage_offset": 0}, storage)
for call in (byzccl.aggregate, byzccl.explain):
    try:
        call(on_cuda, "median")
    except RuntimeError as error:
        print(error)
"""
    said = run(sys.executable, "-c", program, cwd=tmp_path, PYTHONPATH=str(without)).splitlines()
    assert said[0] == "2.0 0"
    assert len(said) == 3
    for line in said[1:]:
        assert "built with CUDA, which cannot be loaded here: hidden" in line
