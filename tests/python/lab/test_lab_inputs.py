# SPDX-License-Identifier: MIT
"""Tests the lab's parsing of text and files as users type and save them."""

import gzip
import json

import pytest

from byzccl.lab import fields, graph
from byzccl.lab.checks import checked
from byzccl.lab.experiment import Experiment
from byzccl.lab.store import Store
from lab_flags import QUICK
from lab_results import add


@pytest.mark.parametrize(
    ("field", "typed", "value"),
    [
        ("attack", "none ", "none"),
        ("attack", "None()", "none"),
        ("attack", "ALIE( z = 1.50 )", "alie(z=1.5)"),
        ("attack", "Label-Flip()", "label_flip"),
        ("attack", "uniform(seed=9007199254740993)", "uniform(seed=9007199254740993)"),
        ("server_attack", " crash(step=10,)", "crash(step=10)"),
        ("rule", "NNM + Multi-Krum", "nnm+multi_krum"),
        ("rule", "Krum(neighbors=3, F=2)", "krum(f=2,neighbors=3)"),
        ("rule", "clip(tau=1e+3)+TrimmedMean", "clip(tau=1000)+trimmed_mean"),
        ("rule", "Self-Clip (tau=.5)", "self_clip(tau=0.5)"),
        ("rule", "krum(f=1, f=2)", "krum(f=1, f=2)"),
        ("partition", "Dirichlet(alpha = 1.0)", "dirichlet(alpha=1)"),
        ("graph", "random(seed=0, degree=4)", "random(degree=4,seed=0)"),
        ("graph", "File:My Edges.txt", "file:My Edges.txt"),
        ("system", "Parameter-Server", "parameter_server"),
        ("data", "FashionMNIST", "fashion-mnist"),
        ("data", "CIFAR-10:/Data", "cifar10:/Data"),
        ("data", "fashion_mnist:load", "fashion_mnist:load"),
        ("model", "Nets:ResNet", "Nets:ResNet"),
        ("exact", "True", True),
        ("quorum", "all", None),
        ("steps", "1e3", 1000),
        ("seed", "9007199254740993", 9007199254740993),
    ],
)
def test_a_value_has_one_spelling(field, typed, value):
    assert fields.value_of(field, typed) == value


def test_spellings_of_one_attack_are_one_run(call, out):
    attacks = ["none", "none ", "None()", "alie(z=1.5)", "alie(z = 1.5)"]
    _, text, _ = call("plan", *QUICK, "--attack", *attacks, "--out", out, "--json")
    assert [run["settings"]["attack"] for run in json.loads(text)["runs"]] == [
        "none", "alie(z=1.5)"
    ]  # fmt: skip


def test_the_later_value_wins_however_the_keys_are_spelled():
    config = {"local-steps": 3, "gather-every": 7, "runs": [{"gather_every": [1, 2]}]}
    assert fields.tables(config, {"local_steps": "5"}) == [
        {"local_steps": "5", "gather_every": [1, 2]}
    ]
    with pytest.raises(ValueError, match="local_steps is given twice"):
        fields.tables({"local-steps": 3, "local_steps": 4}, {})


@pytest.mark.parametrize("end", ["\r", "\r\n"])
def test_a_toml_file_reads_as_editors_save_it(tmp_path, end):
    path = tmp_path / "sweep.toml"
    path.write_bytes(f"# café{end}steps = 3{end}lr = 0.5{end}".encode("utf-8-sig"))
    assert fields.read_toml(path) == {"steps": 3, "lr": 0.5}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("steps = 3\n# café".encode("cp1252"), "line 2: this is not UTF-8"),
        ("steps = 3".encode("utf-16"), "line 1: this is not UTF-8"),
        ("steps\xa0= 3".encode(), r"'steps\\xa0= 3'"),
        (b"#" * (5 << 20), "limit of 4 MiB"),
    ],
    ids=["cp1252", "UTF-16", "no-break space", "too large"],
)
def test_a_toml_file_is_refused_with_the_cause(tmp_path, content, message):
    path = tmp_path / "sweep.toml"
    path.write_bytes(content)
    with pytest.raises(ValueError, match=message):
        fields.read_toml(path)


@pytest.mark.parametrize(
    ("head", "line"),
    [
        ("", "{} {} {{}}\n"),  # networkx
        ("", "{} {} 1.0\n"),
        ("", "{:.18e} {:.18e}\n"),  # numpy
        ("\ufeff", "{},{}\r\n"),
        ("source;target\r", '"{}";"{}"\r'),
        ("% a ring\n", "{}\t{}\n"),
    ],
)
@pytest.mark.parametrize(("name", "pack"), [("edges", bytes), ("edges.gz", gzip.compress)])
def test_an_edge_list_reads_as_programs_write_it(tmp_path, monkeypatch, head, line, name, pack):
    text = head + "".join(line.format(k, (k + 1) % 6) for k in range(6))
    (tmp_path / name).write_bytes(pack(text.encode()))
    monkeypatch.setenv("HOME", str(tmp_path))
    assert graph.parse(f"file:~/{name}", 6).neighbours == graph.parse("ring", 6).neighbours


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 2\n2 3\n", "line 2: two nodes below 3 are wanted, numbered from 0"),
        ("O 1\n1 2\n2 0\n", "line 1: two nodes"),
        ("0 1\n1.5 2\n", "line 2: two nodes"),
        ("0 1\nfrom to\n1 2\n", "line 2: two nodes"),
        ("#DIV/0!,1\n1,2\n2,0\n", "line 1: two nodes"),
        ("0 1 0.5\n", "without a weight"),
        ("0 1 {'weight': 2}\n", "without a weight"),
        ("0 1\n", "node 2 of the 3 workers has no edge"),
        ("", "node 0 of the 3 workers has no edge"),
    ],
)
def test_an_ambiguous_edge_list_is_refused(tmp_path, text, message):
    (tmp_path / "edges").write_text(text)
    with pytest.raises(ValueError, match=message):
        graph.parse(f"file:{tmp_path}/edges", 3)


def test_results_go_to_the_home_folder(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert call("run", *QUICK, "--out=~/results", "--json")[0] == 0
    assert (tmp_path / "home/results/results.sqlite").is_file()


def test_names_stay_text_in_the_list_and_the_report(call, out):
    out.mkdir()
    with Store(out / "results.sqlite") as store:
        for attack in ("none", "a$_$"):
            add(store, 0.5, graph="file:g[old][/b]:smile:$_$\x1b", attack=attack)
            add(store, 0.6, graph="ring", attack=attack)
    assert r"file:g[old][/b]:smile:$_$\x1b" in call("list", "--out", out)[1]
    assert call("report", "--out", out)[0] == 0


def test_a_message_is_one_short_line_whatever_it_quotes(call):
    code, _, errors = call("plan", "--system", "\x1b[2J\n" + "x" * 4000)
    assert code == 2 and errors.count("\n") == 1 and len(errors) < 1100
    assert r'unknown system "\x1b[2J' in errors and "known: parameter_server" in errors


def test_an_unknown_graph_is_refused_by_a_system_that_uses_none():
    with pytest.raises(ValueError, match='unknown graph "nonsense"'):
        checked(Experiment(system="ring", graph="nonsense"))
