# SPDX-License-Identifier: MIT
"""pip installs byzccl from a source distribution and from a git URL, and keeps the user's torch.

Each test compiles everything, and pip downloads its build tools. So only `make nightly` runs them.
"""

from pathlib import Path

from installed import (
    BUILD_LIMIT,
    ROOT,
    build_sdist,
    cached,
    check_installation,
    new_environment,
    pip_settings,
    run,
)


def check_install(folder: Path, *what: str | Path) -> None:
    python = new_environment(folder / "environment")
    command = [python, "-m", "pip", "install", "--no-cache-dir", *pip_settings("build"), *what]
    # With these, ccache finds the objects of the default build. pip builds below TMPDIR.
    reuse = {
        "CXX": cached("CMAKE_CXX_COMPILER"),
        "TMPDIR": str(folder),
        "CCACHE_BASEDIR": str(folder),
    }
    run(*command, cwd=folder, limit=BUILD_LIMIT, PYTHONPATH="", **reuse)
    check_installation(python)


def test_from_a_source_distribution(tmp_path: Path) -> None:
    check_install(tmp_path, build_sdist(tmp_path))


def test_from_a_git_url_with_the_demo(tmp_path: Path) -> None:
    """This installs the last commit, without the changes of the working tree."""
    check_install(tmp_path, f"byzccl[demo] @ git+file://localhost{ROOT}")
