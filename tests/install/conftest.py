# SPDX-License-Identifier: MIT
"""What all tests share: the installed default build, and a Slurm cluster."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from installed import BUILD, run
from slurm_cluster import Cluster, slurm_cluster


@pytest.fixture(scope="session")
def prefix(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The default build, installed as C++ projects use it."""
    assert BUILD.is_dir(), "run `make build` first"
    folder = tmp_path_factory.mktemp("prefix")
    run("cmake", "--install", BUILD, "--prefix", folder)
    return folder


@pytest.fixture(scope="session")
def slurm() -> Iterator[Cluster]:
    with slurm_cluster() as cluster:
        yield cluster
