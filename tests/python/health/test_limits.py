# SPDX-License-Identifier: MIT
"""An exclude file or a state that is too large is refused, with little memory."""

import os
import resource
from pathlib import Path

import pytest
from monitors import Scripted, list_hosts, listed_hosts

import byzccl
from bad_link import wrapped
from byzccl._base.machine import Machine
from ranks import listen, on_ranks


def cap_memory():
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + (200 << 20),) * 2)


@on_ranks(1, fresh=True)
def test_a_job_starts_although_its_exclude_file_is_too_large(tmp_path):
    cap_memory()
    path, said = tmp_path / "bad_hosts", listen()
    for text, size, problem in (
        ("".join(f"rack{k}-[1-260000]\n" for k in range(60)), None, "more than 262144 hosts"),
        ("node-1\n", 3 << 30, "more than 1048576 bytes"),
        ("n" * 100_000 + "[1-260000]", None, "no valid list of hosts"),
    ):
        path.write_text(text)
        os.truncate(path, size or len(text))
        said.clear()
        Scripted([Machine("node-2")], exclude_file=path).close()
        assert len(said) == 1 and problem in said[0]


def test_no_host_takes_an_exclude_file_beyond_its_limit(tmp_path, caplog, cli):
    (path := tmp_path / "bad_hosts").write_text(full := "node-1\n#".ljust(1 << 20, "-"))
    list_hosts(path, "node-2")
    assert "[host-not-listed]" in caplog.text and listed_hosts(path) == {"node-1"}
    path.write_text(full + "-")
    code, hosts, said = cli("excluded-hosts", path)
    assert code == 2 and not hosts and "more than 1048576 bytes" in said


@on_ranks(3, fresh=True)
def test_a_state_whose_tuples_share_their_elements_is_refused():
    robust = byzccl.robustify(_model := wrapped("ddp"))
    state, wide, cycle = robust.state_dict(), (), []
    for _ in range(50):
        wide = (wide, wide)
    cycle.append(cycle)
    cap_memory()
    for name, value, problem in (
        ("faulty_devices", wide, "more than 1048576 values"),
        ("counters", [("x" * 10_000, 1)] * 100_000, "more than 1048576 values"),
        ("counters", range(10**12), "counters must hold"),
        ("counters", cycle, "more than 64 deep"),
        ("histories", [(wide, ())], "more than 16777216 values"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=problem):
            robust.load_state_dict(state | {name: value})
    robust.load_state_dict(state)
