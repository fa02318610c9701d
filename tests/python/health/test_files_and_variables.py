# SPDX-License-Identifier: MIT
"""Exclude files as people save them, and environment variables as launchers pass them on."""

import json
import os
from contextlib import closing

import pytest
import torch
import torch.distributed as dist
from monitors import Scripted, list_hosts, listed_hosts

import byzccl
from bad_link import FAULTS, wrapped
from byzccl._base.machine import Machine
from ranks import listen, on_ranks, run

TEXT = "# uzel č. 1, 节点\nnode-01\nnode-[02-03]\n"
SAVED = {
    "UTF-8": TEXT.encode(),
    "byte order mark": TEXT.encode("utf-8-sig"),
    "CR": TEXT.replace("\n", "\r").encode(),
    "Notepad": TEXT.replace("\n", "\r\n").partition("\n")[2].rstrip().encode("utf-8-sig"),
    "Latin-1": "node-[01-03]  # défaut\n".encode("latin-1"),
    "quotes": b"\"node-01\", 'node-02' node-03",
    "semicolons": b"  node-01;node-02; node-03;\n",
}


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
def test_an_exclude_file_is_read_and_extended_as_it_was_saved(tmp_path, caplog, content):
    path = tmp_path / "bad_hosts"
    path.write_bytes(content)
    assert listed_hosts(path) == {"node-01", "node-02", "node-03"}
    list_hosts(path, "node-02", "node-17")
    assert listed_hosts(path) == {"node-01", "node-02", "node-03", "node-17"}
    assert path.read_bytes().startswith(content) and not caplog.records


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "latin-1"])
def test_a_file_that_is_not_utf8_is_named_and_not_extended(tmp_path, caplog, cli, encoding):
    path = tmp_path / "bad_hosts"
    # Releases before 0.8.0 appended such a line to a file of any encoding.
    path.write_bytes(content := "nöde-01\n".encode(encoding) + b"\nnode-02\n")
    assert listed_hosts(path) == {"node-02"}
    list_hosts(path, "node-17")
    assert path.read_bytes() == content
    assert {each.code for each in caplog.records} == {"exclude-file-unusable", "host-not-listed"}
    assert all("line 1 is not UTF-8 text" in each for each in caplog.messages)
    code, hosts, said = cli("excluded-hosts", path)
    assert (code, hosts) == (2, "node-02\n") and "line 1 is not UTF-8 text" in said


def test_a_name_beyond_ascii_is_a_host_but_typographic_quotes_are_named(tmp_path, caplog):
    list_hosts(path := tmp_path / "bad_hosts", "节点-1", "nöde-2")
    assert listed_hosts(path) == {"节点-1", "nöde-2"} and not caplog.records
    path.write_text("\u201cnode-3\u201d\nnode-4\xa0node-5\n", "utf-8")
    assert not listed_hosts(path)
    assert [each.code for each in caplog.records] == ["host-list-invalid"] * 2


@pytest.mark.parametrize(
    "entry", ["node-{02..03}", "node-*", "hosts=node-02", "node-[3-2]", "node-3: ECC errors"]
)
def test_an_entry_that_is_no_host_list_is_named(tmp_path, caplog, entry):
    path = tmp_path / "bad_hosts"
    path.write_text(f"node-01\n{entry}\n")
    assert listed_hosts(path) == {"node-01"}
    assert "[host-list-invalid]" in caplog.text and entry in caplog.text


@pytest.mark.parametrize(
    ("entry", "host", "code"),
    [
        ("node-3.cluster.local", "node-3", "host-nearly-listed"),
        ("node-3", "node-3.cluster.local", "host-nearly-listed"),
        ("NODE-3", "node-3", "host-nearly-listed"),
        ("node-30", "node-3", None),
        ("10.0.0.1", "10.0.0.2", None),
        ("repaired: node-3", "node-3", "excluded-host-present"),
    ],
)
def test_an_entry_that_nearly_names_a_host_of_the_job_is_named(tmp_path, caplog, entry, host, code):
    (path := tmp_path / "bad_hosts").write_text(entry)
    Scripted([Machine("other"), Machine(host)], exclude_file=path).close()
    assert [each.code for each in caplog.records[-1:]] == ([code] if code else [])
    assert code is None or entry in caplog.text


@pytest.mark.parametrize("name", ["node-1#b", '"node-1"', "node-[1]", "node-1,2", "unknown host"])
def test_a_name_that_would_be_read_as_another_is_not_written(tmp_path, caplog, name):
    path = tmp_path / "bad_hosts"
    Scripted([Machine("other"), Machine(name)], exclude_file=path).close()
    list_hosts(path, name, "node-17")
    assert path.read_text() == "node-17\n"
    assert [each.code for each in caplog.records] == ["node-name-invalid", "host-not-listable"]


def test_the_command_prints_the_hosts_for_slurm(tmp_path, cli):
    path = tmp_path / "bad_hosts"
    assert cli("excluded-hosts", path) == (0, "\n", "")
    path.write_text("  node-[01-02], node-07 node-09  # and not node-10\n", "utf-8-sig")
    assert cli("excluded-hosts", path) == (0, "node-01,node-02,node-07,node-09\n", "")
    path.write_text("node-01 node-{2..3}\n")
    code, hosts, said = cli("excluded-hosts", path, "--json")
    assert code == 2 and "node-{2..3}" in said
    assert json.loads(hosts) == {"hosts": ["node-01"], "invalid": ["node-{2..3}"]}
    code, hosts, said = cli("excluded-hosts", tmp_path)
    assert code == 2 and not hosts and "Is a directory" in said


def train(entry):
    model = wrapped("ddp")
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    torch.manual_seed(dist.get_rank())
    watcher = byzccl.verify() if entry == "verify" else byzccl.robustify(model, **FAULTS).watch
    with closing(watcher):
        for _ in range(3):
            model(torch.randn(8, model.module[0].in_features)).square().mean().backward()
            optimizer.step()
        dist.barrier()


@pytest.mark.parametrize("entry", ["robustify", "verify"])
@on_ranks(3, fresh=True)
def test_white_space_is_ignored_and_the_folder_of_the_log_is_created(tmp_path, entry):
    log = tmp_path / "new" / "folder" / "run.jsonl"
    end = "\r" if dist.get_rank() == 0 else " "
    values = {"LOG": log, "VERIFY_EVERY": 7, "ON_FAULT": "raise", "ALGORITHM": "ring", "FUSED": 0}
    values |= {"SHM": 0, "TRUST_CUDA_LAUNCHES": 1, "SUBGROUP_VOTERS": 64}
    os.environ.update({f"BYZCCL_{name}": f" {value}{end}" for name, value in values.items()})
    said = listen()
    train(entry)
    assert not said
    dist.barrier()
    assert json.loads(log.read_text().splitlines()[0])["event"] == "start"
    assert byzccl.Communicator().algorithm == "ring"


@pytest.mark.parametrize("entry", ["robustify", "verify"])
@pytest.mark.parametrize(("name", "value"), [("VERIFY_EVERY", "50"), ("ON_FAULT", "raise")])
def test_a_variable_that_differs_between_the_ranks_is_named_once(entry, name, value):
    def body(rank):
        if rank == 1:
            os.environ[f"BYZCCL_{name}"] = value
        said = listen()
        train(entry)
        return [line for line in said if line.startswith("[variable-differs]")]

    [line] = (line for lines in run(3, body, fresh=True) for line in lines)
    assert f"BYZCCL_{name} is" in line and f"'{value}' on rank 1" in line and "not set on" in line
