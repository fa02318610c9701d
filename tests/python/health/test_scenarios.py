# SPDX-License-Identifier: MIT
"""Python and C++ play the table of scenarios, and must judge each of them alike."""

import pytest
import scenario_player
import torch
from scenario import RANKS, Event, Program
from scenario_results import LIMIT, NEEDS_CPP_PLAYER, check_outcomes, play_in_cpp, runs_of
from scenario_table import CHECKS, HEALTHY, TABLE, row, run

import byzccl
import ranks

pytestmark = pytest.mark.slow


def play_in_python(scenarios, folder, is_plain=False):
    def play(_):
        scenario_player.play(scenarios, folder, "cpu", is_plain)

    ranks.run(RANKS, play, limit=LIMIT, fresh=True)
    return folder


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return play_in_python(HEALTHY, tmp_path_factory.mktemp("plain"), is_plain=True)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    return play_in_python(TABLE.values(), tmp_path_factory.mktemp("python"))


@pytest.fixture(scope="module")
def cpp(tmp_path_factory):
    play_in_cpp(TABLE.values(), folder := tmp_path_factory.mktemp("cpp"))
    return folder


@pytest.fixture(params=["python", pytest.param("cpp", marks=NEEDS_CPP_PLAYER)])
def folder(request):
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize("name", TABLE)
def test_a_scenario_has_its_outcome(folder, name):
    check_outcomes(TABLE[name], folder)
    if status := TABLE[name].saved:
        [saved] = byzccl.list_checkpoints(
            folder / name, folder / name / "run.jsonl", pattern="rank0.pt"
        )
        assert saved.status == status


@NEEDS_CPP_PLAYER
@pytest.mark.parametrize("name", TABLE)
def test_both_languages_log_the_same_events_in_the_same_steps(python, cpp, name):
    in_python, in_cpp = ([x.timeline() for x in runs_of(TABLE[name], y)] for y in (python, cpp))
    assert in_cpp == in_python


@pytest.mark.parametrize("scenario", HEALTHY, ids=lambda each: each.name)
def test_a_healthy_job_trains_the_model_of_the_plain_mean(folder, plain, scenario):
    program = scenario.program
    tolerance = 1e-4 if program.dtype == program.autocast == "float32" else 2**-5
    for found, wanted in zip(runs_of(scenario, folder), runs_of(scenario, plain), strict=True):
        torch.testing.assert_close(found.weights(), wanted.weights(), rtol=0, atol=tolerance)


@NEEDS_CPP_PLAYER
def test_the_loss_scale_of_cpp_skips_the_updates_that_a_grad_scaler_skips(tmp_path):
    """The scale grows so quickly that it overflows again and again, often on only some ranks."""
    program = Program(("adam",), autocast="float16", growth_interval=3, max_norm=1)
    scenario = row("growing", CHECKS, run(60), program=program)
    (tmp_path / "cpp").mkdir()
    play_in_cpp([scenario], tmp_path / "cpp")
    [cpp], [python] = (
        runs_of(scenario, each) for each in (tmp_path / "cpp", play_in_python([scenario], tmp_path))
    )
    assert len(cpp.results[0]["skipped"]) > 5
    assert [x["skipped"] for x in cpp.results] == [x["skipped"] for x in python.results]
    assert cpp.timeline() == python.timeline()
    assert (cpp.outcome().clean, cpp.outcome().learns) == (55, True)
    torch.testing.assert_close(cpp.weights(), python.weights(), rtol=0, atol=0.01)


@pytest.mark.parametrize(
    "play", [play_in_python, pytest.param(play_in_cpp, marks=NEEDS_CPP_PLAYER)]
)
def test_a_refused_save_leaves_the_last_checkpoint(play, tmp_path):
    """It is no row of the table, because the ranks race to log what each has seen alone."""
    ruined = run(13, Event("save", 5), Event("nan_weight", 7), Event("save", 7))
    scenario = row("refused", CHECKS, ruined, run(13, Event("load", 5), first=5))
    play([scenario], tmp_path)
    first, resumed = (each.outcome() for each in runs_of(scenario, tmp_path))
    assert (first.stop, first.clean) == (("DamagedModelError", 7), 5)
    assert (resumed.stop, resumed.clean, resumed.learns) == (None, 10, True)


@NEEDS_CPP_PLAYER
def test_a_cpp_program_that_just_ends_with_a_damaged_model_fails(tmp_path):
    ruined = run(13, Event("flip_weight", 12))
    play_in_cpp(
        [row("ends", CHECKS, ruined, program=Program(closes=False))], tmp_path, exit_code=86
    )
