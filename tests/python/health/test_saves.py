# SPDX-License-Identifier: MIT
"""By default, a damaged model replaces no checkpoint, and a healthy one is saved as without us."""

import copy
import io
import shutil
import time

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._base.arguments import to_local
from byzccl._monitor.sources.finite_values import FiniteValues
from ranks import await_events, listen, mark, on_ranks
from views import entries_of

N = 3


class Job:
    """It is also a Stateful of torch.distributed.checkpoint."""

    def __init__(self, wrapper="DDP", dtype=torch.float32, **options):
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3)).to(dtype)
        self.net.register_buffer("recall", torch.zeros(3))
        if wrapper == "DDP":
            self.model = DistributedDataParallel(self.net)
        elif wrapper == "FSDP2":
            self.model = fully_shard(self.net, mesh=init_device_mesh("cpu", (N,)))
        else:
            mesh = init_device_mesh("cpu", (N, 1), mesh_dim_names=("replicate", "shard"))
            self.model = fully_shard(self.net, mesh=mesh)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.1, momentum=0.5)
        self.dtype, self.said = dtype, listen()
        self.robust = byzccl.robustify(self.model, **options)
        torch.manual_seed(1 + dist.get_rank())

    def train(self, steps, after_each=lambda: None):
        for _ in range(steps):
            x = torch.randn(64, 6, dtype=self.dtype)
            self.optimizer.zero_grad()
            nn.functional.mse_loss(self.model(x), x[:, :3]).backward()
            self.optimizer.step()
            after_each()
        return self

    def ruin(self, value=torch.nan):
        to_local(self.net[2].weight.data)[0, 0] = value

    def is_finite(self):
        return all(to_local(each).isfinite().all() for each in self.net.parameters())

    def state_dict(self):
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optimizer": optimizer, "byzccl": self.robust.state_dict()}

    def load_state_dict(self, state):
        set_state_dict(
            self.model,
            self.optimizer,
            model_state_dict=state["model"],
            optim_state_dict=state["optimizer"],
        )
        self.robust.load_state_dict(state["byzccl"])


SAVES = {
    "module": lambda job: job.net.state_dict(),
    "wrapper": lambda job: job.model.state_dict(),
    "layer": lambda job: job.net[2].state_dict(),
    "optimizer": lambda job: job.optimizer.state_dict(),
    "byzccl": lambda job: job.robust.state_dict(),
    "pickle": lambda job: torch.save(job.net, io.BytesIO()),
}


@pytest.mark.quick("module")
@pytest.mark.parametrize("save", SAVES)
@on_ranks(N)
def test_a_save_on_rank_0_alone_always_raises_and_waits_for_nobody(rank, save, log):
    job = Job(log=log).train(4)
    if rank == 0:
        SAVES[save](job)
        job.ruin()
        for _ in range(20):
            with pytest.raises(byzccl.DamagedModelError, match=r"(?s)2\.weight.*allow_damage"):
                SAVES[save](job)
        entries = entries_of(log)
        found = [(x["step"], x["failed"]) for x in entries if x.get("code") == "non-finite-model"]
        assert found == [(4, True)]
        with job.robust.allow_damage():
            SAVES[save](job)
            assert job.net.state_dict()["2.weight"].isnan().any()
        mark("saved")
    await_events("saved")
    assert job.robust.check_model() and job.is_finite()  # The majority has repaired rank 0.
    job.train(1).robust.watch.close()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2", "HSDP"])
@on_ranks(N)
def test_a_save_refuses_a_weight_that_has_jumped(wrapper, dtype):
    job = Job(wrapper, dtype).train(3)
    job.ruin(1.37e35 + 1e34 * dist.get_rank())
    with pytest.raises(byzccl.DamagedModelError, match="parameter-jumped"):
        job.state_dict()
    with pytest.raises(byzccl.DamagedModelError):  # A loop that catches that must not succeed.
        job.robust.watch.close()


@on_ranks(N)
def test_a_save_after_the_stop_raises_too():
    job = Job().train(2)
    job.ruin()
    with pytest.raises(byzccl.DamagedModelError):
        job.train(12)
    with pytest.raises(byzccl.DamagedModelError):
        job.net.state_dict()
    job.robust.watch.close()


@pytest.mark.parametrize("noticed_by", ["byzccl", "the program"])
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
@on_ranks(N)
def test_a_rollback_may_read_the_damaged_state_into_which_it_loads(wrapper, noticed_by, tmp_path):
    job = Job(wrapper, verify_every=4).train(3)
    dcp.save({"job": job}, checkpoint_id=tmp_path)
    job.ruin()
    if noticed_by == "byzccl":
        with pytest.raises(byzccl.DamagedModelError):
            job.train(10)
    with job.robust.allow_damage():
        dcp.load({"job": job}, checkpoint_id=tmp_path)
    assert job.train(8).is_finite()
    job.state_dict()
    job.robust.watch.close()


@pytest.mark.parametrize("options", [{"on_fault": "warn"}, {"enforce": False}])
@on_ranks(N)
def test_a_job_that_stops_for_nothing_saves_with_a_warning(rank, options):
    job = Job(**options).train(2)
    job.ruin()
    assert not job.robust.check_model()
    assert job.net.state_dict()["2.weight"].isnan().any()
    assert any("[saving-after-fault]" in line for line in job.said) == (rank == 0)


@on_ranks(N)
def test_a_function_as_on_fault_does_not_keep_damage_from_stopping_the_job():
    job = Job(on_fault=pytest.fail).train(2)
    job.ruin()
    with pytest.raises(byzccl.DamagedModelError):
        job.train(12)
    job.robust.watch.close()


@on_ranks(N)
def test_memory_that_awaits_a_checkpoint_is_not_searched():
    job = Job()
    sound = copy.deepcopy(job.net.state_dict())
    job.ruin()
    job.state_dict()
    job.net.load_state_dict(sound)
    assert job.train(2).robust.check_model()


@on_ranks(N)
def test_nan_in_a_buffer_of_metrics_stops_nothing_and_hides_no_damage(rank):
    job = Job(verify_every=3).train(2)
    job.net.recall[1] = torch.nan
    job.train(8, after_each=job.state_dict)
    assert not job.robust.check_model()
    assert sum("does not train these tensors" in line for line in job.said) == (rank == 0)
    if rank == 1:
        job.ruin()
    assert job.train(8).is_finite()
    job.ruin()
    with pytest.raises(byzccl.DamagedModelError, match=r"2\.weight"):
        job.net.state_dict()
    with pytest.raises(byzccl.DamagedModelError):
        job.robust.watch.close()


@on_ranks(N, fresh=True)
def test_a_loop_that_reads_its_state_in_each_step_is_searched_once_for_each_update():
    searches, search = [], FiniteValues.search

    def slow_search(values, monitor, **options):
        searches.append(time.sleep(0.01))
        return search(values, monitor, **options)

    FiniteValues.search = slow_search
    job = Job()
    for _ in range(40):
        job.train(2).net.state_dict()
    assert len(searches) == 40
    searches.clear()
    start = time.monotonic()
    job.train(100, after_each=lambda: [job.net.state_dict() for _ in range(3)])
    assert 100 <= len(searches) <= 100 + (time.monotonic() - start)  # A second precedes any more.
    job.train(1)
    job.ruin()
    with pytest.raises(byzccl.DamagedModelError):
        job.optimizer.state_dict()
    with pytest.raises(byzccl.DamagedModelError):
        job.robust.watch.close()


@on_ranks(N)
def test_a_safe_save_keeps_the_checkpoint_after_damage_and_errors(rank, tmp_path):
    folder = tmp_path / f"rank{rank}"
    job, path = Job(log=folder / "run.jsonl").train(3), folder / "last.pt"

    def save(write):
        with job.robust.saving(path) as new:
            write(new)

    def fail(new):
        new.write_text("half")
        raise OSError("the disk is full")

    save(lambda new: torch.save(job.net, new))
    good = path.read_bytes()
    with pytest.raises(OSError, match="full"):
        save(fail)
    with pytest.raises(byzccl.InvalidArgument, match="nothing was written"):
        save(print)
    with pytest.raises(byzccl.InvalidArgument, match="another process is saving"):
        save(lambda new: save(print))
    with (
        pytest.raises(byzccl.InvalidArgument, match="holds the run log"),
        job.robust.saving(folder),
    ):
        pass
    job.train(1).ruin()
    with pytest.raises(byzccl.DamagedModelError):
        save(lambda new: torch.save(dict(job.net.named_parameters()), new))
    assert path.read_bytes() == good
    assert {each.name for each in folder.iterdir()} <= {"last.pt", "run.jsonl"}
    with pytest.raises(byzccl.DamagedModelError):
        job.robust.watch.close()


@on_ranks(N)
def test_a_safe_save_of_any_name_is_found_but_no_file_beside_it(rank, tmp_path):
    job = Job(log=(log := tmp_path / "run.jsonl"))
    for name, suffixes in ("step_3", ("", ".sha256")), ("weights", (".npz",)), ("9.tmp", ("",)):
        with job.train(3).robust.saving(tmp_path / name, all_ranks=True) as new:
            for suffix in suffixes if rank == 0 else ():
                new.with_name(name + suffix).write_text(name)
    job.robust.watch.close()
    found = [each.path.name for each in byzccl.list_checkpoints(tmp_path, log)]
    assert found == ["weights.npz", "step_3"]


@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
@on_ranks(N)
def test_folders_that_all_ranks_save_keep_their_order_in_a_copy(rank, wrapper, tmp_path):
    run, copied = tmp_path / "run", tmp_path / "copy"
    job = Job(wrapper, log=run / "run.jsonl", verify_every=4)
    for name in "step_3", "last", "step_9", "last":
        with job.train(3).robust.saving(run / name, all_ranks=True) as new:
            dcp.save({"job": job}, checkpoint_id=new)
        assert len(list((run / name).glob("*.distcp"))) == N
    with pytest.raises(byzccl.Error, match="holds the run log"):
        job.robust.saving(run, all_ranks=True).__enter__()
    with (
        pytest.raises(byzccl.Error if rank else OSError, match="No such file"),
        job.robust.saving(run / "last", all_ranks=True) as new,
    ):
        (new / "missing" / "file" if rank == 0 else new.parent / str(rank)).touch()
    job.robust.watch.close()
    if rank == 0:
        (run / "step_3" / "__0_0.distcp").unlink()
        (run / "step_3" / "scores.json").write_text("0.8")
        shutil.copytree(run, copied, copy_function=shutil.copy)
        found = byzccl.list_checkpoints(copied, copied / "run.jsonl", pattern="[ls]*")
        statuses = [(each.path.name, each.status) for each in found]
        assert statuses == [("last", "unchecked"), ("step_9", "unchecked"), ("step_3", "clean")]


@pytest.mark.parametrize("saver", [None, 0, 2])
@on_ranks(N)
def test_a_run_without_an_end_offers_its_last_checkpoint_only_if_a_save_was_seen(
    rank, saver, tmp_path
):
    log, path = tmp_path / "run.jsonl", tmp_path / "last.pt"
    job = Job(log=log).train(5)
    if rank == (saver or 0):
        state = dict(job.net.named_parameters()) if saver is None else job.net.state_dict()
        torch.save(state, path)
    job.train(5, lambda: time.sleep(0.5 if saver else 0))  # Rank 0 reads its mail once a second.
    dist.barrier()
    chosen = byzccl.newest_clean_checkpoint(tmp_path, log, allow_unchecked=True)
    dist.barrier()
    assert chosen == (None if saver is None else path)


@on_ranks(1)
def test_a_save_in_the_handler_of_an_exception_that_has_ended_the_log_is_seen(tmp_path):
    log, net = tmp_path / "run.jsonl", nn.Linear(3, 3)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    try:
        with (verifier := byzccl.verify(log=log, on_fault="raise_if_damaged")):
            for _ in range(5):
                net(torch.ones(3)).sum().backward()
                optimizer.step()
            raise KeyError
    except KeyError:
        torch.save((net.state_dict(), verifier.state_dict()), tmp_path / "last.pt")
    assert byzccl.list_checkpoints(tmp_path, log)[0].status == "unchecked"


@on_ranks(N)
def test_the_counters_of_a_checkpoint_continue():
    job = Job().train(1)
    state = job.robust.state_dict()
    counters = dict(state["counters"]) | {"wrong_sums": 3}
    job.robust.load_state_dict(state | {"counters": tuple(counters.items())})
    assert job.robust.metrics()["byzccl/wrong_sums"] == 3
    assert dict(job.robust.state_dict()["counters"]) == counters
