# SPDX-License-Identifier: MIT
"""Tests the demo and rules commands end to end, with settings that take seconds."""

import base64
import io
import json
import re
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

import pytest

import byzccl
from byzccl.__main__ import main
from byzccl.lab.demo import command
from byzccl.lab.demo.options import RULES as DEFAULT_RULES
from byzccl.lab.demo.options import TOUR
from byzccl.lab.demo.runs import DemoSettings, fit
from ranks import on_ranks

RULES = ["mean", "krum", "median(f=1)"]
ATTACKS = ["none", "stale(age=2)", "label_flip", "tamper(scale=5)"]
WORKERS, BYZANTINE, STEPS = 5, 1, 4
FLAGS = [
    "--workers", str(WORKERS), "--byzantine", str(BYZANTINE), "--steps", str(STEPS), "--batch", "8",
    "--data", "synthetic", "--model", "mlp", "--algorithm", "ring", "--json",
]  # fmt: skip


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Forks the workers from this process, because a new interpreter takes seconds to start."""
    folder = tmp_path_factory.mktemp("demo") / "out"
    words = ["byzccl", "demo", *FLAGS, "--rules", *RULES, "--attack", *ATTACKS, f"--out={folder}"]
    stdout, stderr = io.StringIO(), io.StringIO()
    with patch.object(sys, "argv", words), redirect_stdout(stdout), redirect_stderr(stderr):
        code = main()
    told = " ".join(stderr.getvalue().split())  # Lines are wrapped.
    assert code == 0, told
    assert "Test accuracy after the last step" in told
    assert f"{len(RULES) * len(ATTACKS)} runs" in told
    assert "honest ranks ended with different models in" in told
    assert json.loads(stdout.getvalue()) == json.loads((folder / "results.json").read_text())
    return folder


@pytest.fixture(scope="module")
def content(out: Path) -> dict:
    return json.loads((out / "results.json").read_text())


def test_the_demo_in_a_new_interpreter_prints_json_alone(tmp_path):
    """This is how a user starts it. The workers' own output would show here too."""
    flags = [*FLAGS, "--rules", "mean", "krum", "--attack", "nan", "--out", tmp_path]
    done = subprocess.run(
        [sys.executable, "-m", "byzccl", "demo", *flags],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout) == json.loads((tmp_path / "results.json").read_text())


def test_every_run_is_in_the_results(content):
    assert content["settings"]["steps"] == STEPS
    assert content["versions"]["byzccl"] == byzccl.__version__
    runs = [(run["rule"], run["attack"]) for run in content["runs"]]
    texts = ["mean", "krum(f=1)", "median(f=1)"]
    assert all(run["byzantine"] == [4] for run in content["runs"])
    assert runs == [(rule, attack) for attack in ATTACKS for rule in texts]


def test_the_results_agree_with_themselves(content):
    for run in content["runs"]:
        steps = [step for step, _ in run["curve"]]
        assert steps == sorted(steps)
        assert steps[0] == 0
        assert steps[-1] == STEPS
        assert run["curve"][-1][1] == run["accuracy"]
        assert all(0 <= accuracy <= 1 for _, accuracy in run["curve"])
        assert len(run["losses"]) == STEPS
        if run["attack"] != "tamper(scale=5)":
            assert run["replicas_identical"]
        elif run["rule"] == "mean":  # A malicious relay gives ranks different vectors.
            assert not run["replicas_identical"]
        if run["rule"].startswith(("mean", "median")):
            assert run["weights"] == []
            assert run["excluded"] == []
            continue
        assert len(run["weights"]) == STEPS
        for step in run["weights"]:
            assert len(step) == WORKERS
            assert abs(sum(step) - 1) < 1e-6
        counts = [sum(step[rank] == 0 for step in run["weights"]) for rank in range(WORKERS)]
        assert run["excluded"] == counts
        assert sum(counts) == STEPS * (WORKERS - 1)


def test_the_tour_withstands_an_attacker_and_names_the_faulty_device(cli, tmp_path):
    flags = "--workers 3 --steps 24 --data synthetic --model mlp --rules mean attackers"
    code, text, _ = cli("demo", "--tour", *flags.split(), "--attack=nan", "--out", tmp_path)
    assert code == 0 and "rank 1 has a faulty device" in " ".join(text.split())
    assert re.search(r"plain DDP\W+nan\W+0 %\W+0 %\W+33 %", text)
    assert re.search(r"attackers\W+nan\W+100 %\W+0 %\W+0 %", text)
    content = json.loads((tmp_path / "results.json").read_text())
    mean, recipe = content["runs"]
    assert recipe["excluded"] == [0, 0, 24] and recipe["accuracy"] > mean["accuracy"] + 0.3
    device = content["device"]
    [verdict] = device["named"]
    assert verdict["rank"] == 1 and 8 <= device["wrong_steps"][0] <= verdict["step"]
    assert device["weights"][0][1] > 0 and device["weights"][-1][1] == 0
    plain, checked = content["link"]
    assert plain["wrong_steps"] == checked["wrong_steps"] == checked["discarded_steps"] == [15]
    assert checked["replicas_identical"] and checked["accuracy"] > plain["accuracy"] + 0.3
    png = base64.b64encode((tmp_path / "summary.png").read_bytes()).decode()
    assert png in (tmp_path / "index.html").read_text()


def test_every_rule_of_the_tour_meets_its_attacker():
    settings = DemoSettings(TOUR["workers"], TOUR["byzantine"], algorithm=TOUR["algorithm"])
    runs = command.plan_runs(TOUR["rules"], TOUR["attack"], settings, d=10)
    assert [run.byzantine for run in runs] == [[6]] * 10


def test_fewer_attackers_are_reported():
    """A rule that states its f faces all attackers, even if they are more."""
    settings = DemoSettings(workers=8, byzantine=2)
    runs = command.plan_runs(["bulyan", "krum", "krum(f=1)", "mean"], ["nan"], settings, d=10)
    assert [r.byzantine for r in runs] == [[7], [6, 7], [6, 7], [6, 7]]
    assert command.fewer_attackers(runs, settings) == [
        "bulyan(f=1) faces only 1 of the 2 attackers, because it cannot tolerate more "
        "among 8 ranks."
    ]


def test_every_part_of_a_bound_limits_f() -> None:
    runs = command.plan_runs([*DEFAULT_RULES, "smea"], ["nan"], DemoSettings(workers=4), d=10)
    assert {"mda(f=1)", "smea(f=1)", "bulyan(f=0)"} <= {run.rule for run in runs}
    assert fit("mda", 100, 40) == ("mda(f=31)", 31)
    assert fit("smea", 100, 40) == ("smea(f=1)", 1)


@pytest.mark.parametrize(
    ("package", "arguments", "message"),
    [
        ("sklearn", ["--data", "digits"], "pip install scikit-learn"),
        ("matplotlib", [], 'matplotlib is missing: pip install "byzccl[demo]"'),
        ("rich", [], 'rich is missing: pip install "byzccl[demo]"'),
    ],
)
@on_ranks(1, init=False)
def test_a_missing_package_is_named(package, arguments, message, cli, tmp_path):
    """The test hides the package, and unloads the lab so that it imports the package again."""
    for name in [name for name in sys.modules if name.startswith(("byzccl.lab", f"{package}."))]:
        del sys.modules[name]
    sys.modules[package] = None
    code, *texts = cli("demo", *arguments, "--out", tmp_path / "out")
    assert code == 2 and message in " ".join("".join(texts).split())


def test_the_page_shows_what_is_there(out):
    page = (out / "index.html").read_text()
    shown = [
        base64.b64decode(png) for png in re.findall(r'src="data:image/png;base64,(.*?)"', page)
    ]
    assert shown == [
        (out / f"{name}.png").read_bytes() for name in ("accuracy", "weights", "systems")
    ]
    for text in ("krum(f=1)", "mean (plain DDP)", "label_flip", "ByzSGD"):
        assert text in page
    systems = json.loads((out / "results.json").read_text())["systems"]
    assert {outcome["system"] for outcome in systems.values()} == {
        "ring", "sharded", "parameter_server", "gossip", "byzsgd"
    }  # fmt: skip


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--rules", "kurm"], "kurm"),
        (["--rules", "krum", "--workers", "2", "--byzantine", "1"], "krum needs n >= 2 f + 3"),
        (["--rules", "krum(f=4)"], "krum needs n >= 2 f + 3, got n = 8, f = 4"),
        (["--attack", "sing_flip"], "sing_flip"),
        (["--attack", "bit_flip(bit=32)"], "bit_flip needs bit < 32 in float32"),
        (
            ["--attack", "fang_krum", "--rules", "median", "--workers", "6"],
            "krum needs n >= 2 f + 3, got n = 6, f = 2",
        ),
        (["--attack", "tamper(scale=x)"], "scale must be a finite number"),
        (["--workers", "3", "--byzantine", "3"], "byzantine < workers"),
        (["--rules", "attackers", "--workers", "2", "--byzantine", "1"], "at least 3 ranks"),
        (["--rules", "attackers", "--attack", "tamper(scale=5)"], "would detect tamper"),
        (["--data", "cifar"], "cifar"),
        (["--workers", "257", "--rules", "kurm"], "workers must be at most 256"),
        (["--steps", "1000001", "--rules", "kurm"], "steps must be at most 1000000"),
        (["--algorithm", "sketched", "--rules", "median"], "sketched cannot run median"),
    ],
)
def test_mistakes_are_reported_before_anything_starts(cli, arguments, message, tmp_path):
    code, *texts = cli("demo", "--data", "synthetic", *arguments, "--out", str(tmp_path / "out"))
    assert code == 2
    assert message in "".join(texts)
    assert not (tmp_path / "out").exists()


def test_help_lists_the_attacks(cli):
    code, text, _ = cli("demo", "--help")
    assert code == 0
    for info in byzccl.attack.attacks():
        assert f"  {info.signature} " in text
        assert info.description in text
    assert "label_flip" in text


def test_rules_as_json(cli):
    code, text, _ = cli("rules", "--json")
    assert code == 0
    found = json.loads(text)
    assert [rule["name"] for rule in found["rules"]] == [rule.name for rule in byzccl.rules()]
    assert [step["name"] for step in found["steps"]] == [step.name for step in byzccl.steps()]
    (krum,) = [rule for rule in found["rules"] if rule["name"] == "krum"]
    assert krum["bound"] == "n >= 2 f + 3"
    assert krum["parameters"][0] | {"name": "f", "type": "int"} == krum["parameters"][0]
