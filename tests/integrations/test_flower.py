# SPDX-License-Identifier: MIT
"""RobustStrategy in Flower's own loop of rounds, and in a deployment on the loopback interface."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import timm
import torch
from flwr.app import Array, ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp import strategy as strategies
from flwr.serverapp.strategy import FedAvg
from flwr.supercore.task_identity import TaskIdentity

import byzccl
from byzccl.integrations.flower import RobustStrategy
from ranks import free_port
from torchrun import EXAMPLES

NODES = [2**63 + 5, *range(10, 16)]
BAD = NODES[0]
GUARDED = "guarded_mean(f=1)"
START = {
    "w": np.arange(12, dtype=np.float32).reshape(3, 4).T + 100,
    "half": np.ones(3, np.float16),
    "scalar": np.array(2, np.float32),
    "empty": np.ones((0, 2), np.float32),
}


@pytest.fixture(autouse=True)
def identity():
    """Flower's runtime sets these before it starts a ServerApp."""
    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1


def record(arrays):
    return ArrayRecord({key: Array(np.asarray(value)) for key, value in arrays.items()})


def arrays_of(content):
    return {key: array.numpy() for key, array in content.items()}


def trained(node, model):
    """The bad node moves 1,000 times as far as the others."""
    noise, scale = np.random.default_rng(node), 100 if node == BAD else 0.1
    return {
        key: np.array(old + scale * noise.standard_normal(old.shape), old.dtype, order="C")
        for key, old in model.items()
    }


def reply(node, model):
    metrics = MetricRecord({"num-examples": 1 + node % 7 * 10, "loss": 1e6 if node == BAD else 1.0})
    return RecordDict({"arrays": record(trained(node, model)), "metrics": metrics})


class LocalGrid:
    """A node whose answer is None stays silent."""

    def __init__(self, answer, nodes=NODES):
        self.answer, self.nodes = answer, nodes

    def get_node_ids(self):
        return self.nodes

    def push_messages(self, messages):
        """Flower waits only for the messages whose ids it gets, so a silent node costs no time."""
        self.replies = []
        for m in messages:
            m.metadata.__dict__["_message_id"] = str(m.metadata.dst_node_id)
            answer = self.answer(m.metadata.dst_node_id, arrays_of(m.content["arrays"]))
            if answer is not None:
                self.replies.append(Message(answer, reply_to=m))
        return [each.metadata.reply_to_message_id for each in self.replies]

    def pull_messages(self, message_ids):
        return self.replies


def rounds(strategy, count=1, answer=reply, start=START, nodes=NODES):
    """Returns the final model, and the last round's training metrics."""
    result = strategy.start(LocalGrid(answer, nodes), record(start), count)
    return arrays_of(result.arrays), result.train_metrics_clientapp[count]


def test_mean_without_a_cap_is_fedavg():
    start = {"w": START["w"]}
    got, metrics = rounds(RobustStrategy("mean", weight_cap=None), 3, start=start)
    wanted, their_metrics = rounds(FedAvg(), 3, start=start)
    np.testing.assert_allclose(got["w"], wanted["w"], atol=2e-4)
    assert dict(metrics) == {"loss": pytest.approx(their_metrics["loss"]), "excluded-node-ids": []}


def test_a_float16_model_keeps_the_small_updates_of_float32_clients():
    def answer(node, model):
        arrays = record({"w": model["w"].astype(np.float32) + np.float32(1e-4)})
        return RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})})

    got, _ = rounds(RobustStrategy(GUARDED), 3, answer, {"w": np.ones(4, np.float16)})
    np.testing.assert_allclose(got["w"], np.full(4, 1.0003, np.float32), atol=1e-6, strict=True)


def simplest(info):
    given = [f"{one.name}=1" for one in info.parameters if one.name in ("f", "tau")]
    return f"{info.name}({', '.join(given)})"


RULES = [simplest(info) for info in byzccl.rules() if info.name != "monna"]


@pytest.mark.parametrize("rule", [*RULES, "clip(tau=1)+mean", "bucketing(s=2)+median"])
def test_every_rule_combines_the_differences(rule):
    got, metrics = rounds(RobustStrategy(rule))
    nodes = sorted(NODES)
    updates = [
        {key: np.subtract(new, START[key], dtype="f4") for key, new in trained(node, START).items()}
        for node in nodes
    ]
    options = {"step": 1, "weights": [1 + node % 7 * 10 for node in nodes]}
    try:
        report = byzccl.explain(updates, rule, **options)
    except byzccl.InvalidArgument:  # The rule takes no weights.
        del options["weights"]
        report = byzccl.explain(updates, rule, **options)
    for key, update in byzccl.aggregate(updates, rule, **options).items():
        wanted = (START[key] + update.numpy()).astype(START[key].dtype)
        np.testing.assert_allclose(got[key], wanted, rtol=3e-7, strict=True)
    assert metrics["excluded-node-ids"] == [nodes[row] for row in report.excluded]


def test_a_bad_client_is_named_and_a_resumed_run_has_the_same_bits():
    whole, metrics = rounds(RobustStrategy(GUARDED), 3)
    assert dict(metrics) == {"loss": pytest.approx(1), "excluded-node-ids": [BAD]}
    assert np.abs(whole["w"] - START["w"]).max() < 1
    resumed, _ = rounds(RobustStrategy(GUARDED), 2, start=rounds(RobustStrategy(GUARDED))[0])
    np.testing.assert_equal(resumed, whole)


@pytest.mark.parametrize("rule", ["median", "mda(f=1)"])
def test_counters_and_masks(rule):
    fixed = {
        "mask": np.array([0, -np.inf], np.float32),
        "count": np.array(5),
        "on": np.array([True]),
    }

    def answer(node, model):
        content = reply(node, {"w": model["w"]})
        honest = fixed | {"count": model["count"] + 3}
        lies = {"mask": np.zeros(2, np.float32), "count": np.array(-9), "on": np.array([False])}
        content["arrays"].update(record(lies if node == BAD else honest))
        return content

    got, _ = rounds(RobustStrategy(rule), 2, answer, fixed | {"w": START["w"]})
    wanted, _ = rounds(RobustStrategy(rule), 2, start={"w": START["w"]})
    np.testing.assert_equal(got, wanted | fixed | {"count": 11})
    assert got["count"].dtype == np.int64 and got["on"].dtype == bool


@pytest.mark.parametrize("rule", ["mean", "median", "bulyan(f=1)", "geometric_median"])
def test_a_frozen_layer_keeps_its_bits(rule):
    frozen = {"frozen": np.random.default_rng(0).standard_normal(100, np.float32)}

    def answer(node, model):
        content = reply(node, model)
        content["arrays"].update(record(frozen))
        return content

    got, _ = rounds(RobustStrategy(rule), 1, answer, START | frozen)
    np.testing.assert_array_equal(got["frozen"], frozen["frozen"])


def test_another_layout_or_precision_is_converted():
    def answer(node, model):
        content = reply(node, model)
        content["arrays"]["w"] = Array(
            np.asfortranarray(content["arrays"]["w"].numpy(), np.float64)
        )
        return content

    np.testing.assert_equal(
        rounds(RobustStrategy(GUARDED), 1, answer)[0], rounds(RobustStrategy(GUARDED))[0]
    )


DAMAGE = {
    "no arrays": lambda content: content.pop("arrays"),
    "missing array": lambda content: content["arrays"].pop("w"),
    "wrong shape": lambda content: content["arrays"].update(w=Array(np.ones((3, 4), np.float32))),
    "text": lambda content: content["arrays"].update(w=Array(np.full((4, 3), "x"))),
    "cut off": lambda content: setattr(content["arrays"]["w"], "data", b"\x93NUM"),
    "no metrics": lambda content: content.pop("metrics"),
    "negative weight": lambda content: content["metrics"].update({"num-examples": -1}),
    "NaN weight": lambda content: content["metrics"].update({"num-examples": float("nan")}),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_malformed_reply_is_dropped_and_named(damage, caplog):
    def answer(node, model):
        content = reply(node, model)
        if node == BAD:
            DAMAGE[damage](content)
        return content

    got, metrics = rounds(RobustStrategy("mean"), 1, answer)
    assert metrics["excluded-node-ids"] == [BAD] and f"round 1: node {BAD}: " in caplog.text
    assert np.abs(got["w"] - START["w"]).max() < 1


def test_metrics_of_an_unusual_form_are_left_out():
    def answer(node, model):
        content = reply(node, model)
        content["metrics"]["loss"] = [5.0] if node == NODES[1] else 1.0
        return content

    assert rounds(RobustStrategy("median"), 1, answer)[1]["loss"] == pytest.approx(1)


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        ("mda(f=1)", "too many"),
        ("trimmed_mean(f=1)", "too many"),
        ("mean", 'the result of mean for "half" is not finite'),
    ],
)
def test_a_round_without_a_result_keeps_the_model(rule, reason, caplog):
    def answer(node, model):
        np.testing.assert_equal(model, START)
        return reply(node, model | ({"half": model["half"] * np.nan} if node < 12 else {}))

    got, metrics = rounds(RobustStrategy(rule), 2, answer)
    np.testing.assert_equal(got, START)
    assert metrics["excluded-node-ids"] == []
    assert f"round 2 leaves the model unchanged: {reason}" in caplog.text


def test_more_than_256_clients(monkeypatch):
    monkeypatch.setattr(LocalGrid, "get_node_ids", lambda self: [BAD, *range(10, 309)])
    assert rounds(RobustStrategy(GUARDED, fraction_evaluate=0))[1]["excluded-node-ids"] == [BAD]
    with pytest.raises(byzccl.InvalidArgument, match="medoid takes at most 256 clients, got 300"):
        rounds(RobustStrategy("medoid"))


def sent(arrays, examples=1):
    metrics = MetricRecord({"num-examples": examples})
    return RecordDict({"arrays": record(arrays), "metrics": metrics})


def test_a_client_cannot_hide_behind_the_statistics_of_a_pretrained_resnet():
    torch.manual_seed(0)
    net = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)
    start = {key: value.numpy().copy() for key, value in net.state_dict().items()}
    patterns, honest = torch.randn(10, 3, 32, 32), {}
    for node in NODES:
        net.load_state_dict({key: torch.tensor(value) for key, value in start.items()})
        optimizer = torch.optim.SGD(net.parameters(), 0.01)
        for labels in torch.randint(10, (2, 8)):
            optimizer.zero_grad()
            images = patterns[labels] + torch.randn(8, 3, 32, 32)
            torch.nn.functional.cross_entropy(net(images), labels).backward()
            optimizer.step()
        honest[node] = {key: value.numpy().copy() for key, value in net.state_dict().items()}

    def one_round(attacked, rule="guarded_mean(f=1)", bad=BAD, factor=-20, **options):
        wrong = {key: start[key] + factor * (honest[bad][key] - start[key]) for key in attacked}

        def answer(node, _):  # The keys are those of a list, so no name can give BatchNorm away.
            return sent(numbered(honest[node] | (wrong if node == bad else {})))

        strategy = RobustStrategy(rule, fraction_evaluate=0, **options)
        got, metrics = rounds(strategy, 1, answer, numbered(start))
        return dict(zip(start, got.values(), strict=True)), metrics["excluded-node-ids"]

    def numbered(arrays):
        return {str(k): value for k, value in enumerate(arrays.values())}

    weights = [key for key, _ in net.named_parameters()]
    assert one_round([])[1] == one_round(weights, rescale=False)[1] == []
    assert one_round(weights, "mda(f=1)")[1] == [BAD]
    wanted = byzccl.aggregate([honest[node] for node in NODES if node != BAD], "mean")
    for attacked in (weights, ["fc.weight"], ["layer1.0.bn2.running_var"]):
        got, excluded = one_round(attacked)
        assert excluded == [BAD]
        for key, value in got.items():
            np.testing.assert_allclose(value, wanted[key], rtol=1e-5, atol=1e-6, err_msg=key)

    # The statistics must not raise the tolerance: on the weights alone, the rule would flag these.
    updates = torch.tensor(
        np.stack(
            [np.concatenate([(h[k] - start[k]).ravel() for k in weights]) for h in honest.values()]
        )
    )
    flagged = []
    for row, node in enumerate(NODES):
        updates[row] *= -5
        flagged += [node] * len(byzccl.explain(updates, "guarded_mean(f=1)").flagged)
        updates[row] /= -5
    assert len(flagged) > 1
    for node in flagged:
        assert one_round(weights, bad=node, factor=-5)[1] == [node]


def test_arrays_that_start_infinite_are_updated():
    start = {"least": np.float32([np.inf] * 2), "bias": np.float32([-np.inf, 1]), "w": START["w"]}

    def answer(node, model):
        least = np.inf if node == 10 else -1e6 if node == BAD else -3  # Node 10 has seen no data.
        arrays = {"least": np.float32([least, np.inf]), "bias": model["bias"] + 1}
        return sent(arrays | trained(node, {"w": model["w"]}))

    got, metrics = rounds(RobustStrategy(GUARDED), 1, answer, start)
    assert got["least"].tolist() == [-3, np.inf] and got["bias"].tolist() == [-np.inf, 2]
    assert metrics["excluded-node-ids"] == [BAD]


FAULTS = {
    "wrong shape": lambda: sent({"w": np.zeros(3)}),
    "no examples": lambda: sent({"w": START["w"]}, 0),
    "failed": lambda: Error(2, "out of memory"),
    "silent": lambda: None,
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("rule", "n"),
    [
        ("guarded_mean(f=1)", 3),
        ("trimmed_mean(f=1)", 3),
        ("nnm(f=1)+median", 3),
        ("krum(f=1)", 5),
        ("bucketing(s=2)+mda(f=1)", 5),
        ("bulyan(f=1)", 7),
    ],
)
def test_a_missing_client_counts_against_f(rule, n, fault, caplog):
    def answer(node, model):
        return FAULTS[fault]() if node == BAD else sent({"w": model["w"] + 1})

    got, metrics = rounds(RobustStrategy(rule), 2, answer, {"w": START["w"]}, NODES[:n])
    np.testing.assert_array_equal(got["w"], START["w"] + 2)
    assert BAD in metrics["excluded-node-ids"] and f"round 2: node {BAD}: " in caplog.text


def test_f_is_lowered_only_as_far_as_needed_and_never_below_zero(caplog):
    def answer(node, model):
        return None if node in silent else reply(node, model)

    for rule, silent in [("guarded_mean(f=1)", [10, 11]), ("guarded_mean(f=3)", [10])]:
        _, metrics = rounds(RobustStrategy(rule), 1, answer)
        assert metrics["excluded-node-ids"] == [*silent, BAD]
    assert "the 6 others are combined by guarded_mean(f=2)" in caplog.text
    silent = [10, 11]
    np.testing.assert_equal(rounds(RobustStrategy(GUARDED), 1, answer, nodes=NODES[:3])[0], START)
    assert "needs 3 clients, and only 1 are left" in caplog.text


def test_enough_clients_are_sampled_but_none_that_has_left_is_awaited():
    nodes, asked = NODES[1:], []

    def answer(node, model):
        asked.append(node)
        del nodes[4:]
        return reply(node, model)

    strategy = RobustStrategy("krum(f=1)", fraction_train=0.1, fraction_evaluate=0)
    assert rounds(strategy, 2, answer, nodes=nodes)[0] and len(asked) == 5 + 4


def test_a_run_that_cannot_produce_a_model_fails_in_its_first_round(monkeypatch):
    monkeypatch.setattr(time, "sleep", lambda _: None)
    for rule, answer, cause in [
        ("krum(f=3)", reply, "needs 9 clients, but only 7 are connected"),
        ("median", lambda *_: Error(2, "no module named torch"), "7 of its 7 .* named torch"),
        ("median", lambda *_: RecordDict({"arrays": record(START)}), '"num-examples"'),
        ("median", lambda node, model: sent({str(node): model["w"]}), "the array"),
    ]:
        with pytest.raises(byzccl.InvalidArgument, match=cause):
            rounds(RobustStrategy(rule), 1, answer)


def test_the_first_round_waits_while_nodes_keep_connecting(monkeypatch):
    nodes, seconds = [], []

    def sleep(_):
        seconds.append(1)
        nodes[:] = NODES[: max(0, len(seconds) - 30) // 8]

    monkeypatch.setattr(time, "sleep", sleep)
    assert rounds(RobustStrategy("krum(f=1)"), nodes=nodes)[0] and len(nodes) == 5


@pytest.mark.parametrize(
    "start",
    [
        {"0": np.zeros(4, "f4"), "1": np.zeros(2, "f4"), "head": np.ones(3, "f4")},
        {"0": np.zeros(4, "f4")},
        {"0": np.zeros(4, int), "1": np.zeros(2, int)},
        {"body": np.zeros(4, "f4"), "bias": np.zeros(2, "f4")},
        {},
    ],
    ids=["shared layers", "one more array", "integer start", "keys of a list", "empty start"],
)
def test_clients_may_agree_on_other_arrays_as_under_fedavg(start):
    def answer(node, _):
        arrays = trained(node, {"0": np.ones(4, "f4"), "1": np.ones(2, "f4")})
        return sent(dict(reversed(arrays.items())) if node == BAD else arrays)

    got, metrics = rounds(RobustStrategy(GUARDED), 1, answer, start)
    wanted, _ = rounds(FedAvg(), 1, answer, start, NODES[1:])
    assert list(got) == list(wanted) and metrics["excluded-node-ids"] == [BAD]
    for key, value in wanted.items():
        np.testing.assert_allclose(got[key], value, rtol=1e-6, strict=True)


@pytest.mark.parametrize(
    "rule",
    ["clipped_mean(f=1)", "centered_clipping(tau=2)", "clip(tau=2)+median", "arc+meamed(f=1)"],
)
def test_a_clipped_client_is_named(rule):
    assert rounds(RobustStrategy(rule))[1]["clipped-node-ids"] == [BAD]
    if not rule.startswith("arc"):  # It always clips the longest.
        assert rounds(RobustStrategy(rule), nodes=NODES[1:])[1]["clipped-node-ids"] == []


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("FedAdam", {"eta": 0.01}),
        ("FedYogi", {}),
        ("FedAdagrad", {}),
        ("FedAvgM", {"server_momentum": 0.9}),
        ("FedProx", {"proximal_mu": 0.1}),
    ],
)
def test_a_server_optimizer_steps_with_the_aggregate(name, options):
    base, start = getattr(strategies, name), {"w": START["w"] - 100}

    class Robust(RobustStrategy, base):
        pass

    got, metrics = rounds(Robust("mda(f=1)", weight_cap=None, **options), 3, start=start)
    wanted, _ = rounds(base(**options), 3, start=start, nodes=NODES[1:])
    np.testing.assert_allclose(got["w"], wanted["w"], atol=1e-4)
    assert dict(metrics) == {"loss": pytest.approx(1), "excluded-node-ids": [BAD]}


@pytest.mark.parametrize("against", ["faults", "attackers"])
@pytest.mark.parametrize("n", [3, 12])
def test_against_uses_the_rule_of_the_core_for_the_sampled_clients(against, n, caplog):
    caplog.set_level("INFO", "byzccl")
    nodes, rule = [BAD, *range(10, 9 + n)], byzccl._C.rule_against(against, n)
    got, metrics = rounds(RobustStrategy(against=against), 2, nodes=nodes)
    np.testing.assert_equal(got, rounds(RobustStrategy(rule), 2, nodes=nodes)[0])
    assert np.abs(got["w"] - START["w"]).max() < 1
    assert BAD in metrics["clipped-node-ids"] + metrics["excluded-node-ids"]
    assert caplog.text.count(f"with {n} sampled clients uses {rule}") == 1
    given, _ = rounds(RobustStrategy("guarded_mean(f=1)", against=against), nodes=nodes)
    np.testing.assert_equal(given, rounds(RobustStrategy(GUARDED), nodes=nodes)[0])


def test_against_faults_too_few_clients_give_their_mean(caplog, monkeypatch):
    def answer(node, model):
        return reply(node, model) if node in (10, 11) else None

    wanted, _ = rounds(RobustStrategy("mean"), 2, nodes=[10, 11])
    for nodes in ([10, 11], range(10, 22)):
        got, _ = rounds(RobustStrategy(against="faults"), 2, answer, nodes=nodes)
        np.testing.assert_equal(got, wanted)
    assert caplog.text.count("[too-few-voters]") == 1
    monkeypatch.setattr(time, "sleep", lambda _: None)
    with pytest.raises(byzccl.InvalidArgument, match="needs 3 clients, but only 2"):
        rounds(RobustStrategy(against="attackers"), nodes=[10, 11])


def test_the_default_is_the_recipe_against_faults():
    def answer(node, model):
        noise = 0.01 * np.random.default_rng(node).standard_normal(50, np.float32)
        return sent({"w": model["w"] + noise + (-100 if node < 12 else 0.1)})

    job = {"answer": answer, "start": {"w": np.zeros(50, np.float32)}, "nodes": range(10, 50)}
    got, metrics = rounds(RobustStrategy(), **job)
    np.testing.assert_allclose(got["w"], 0.1, atol=0.01)
    assert sorted(metrics["clipped-node-ids"] + metrics["excluded-node-ids"]) == [10, 11]
    np.testing.assert_equal(got, rounds(RobustStrategy(against="faults"), **job)[0])
    assert rounds(RobustStrategy(), nodes=[10, 11])[0]


@pytest.mark.parametrize("side", ["Server", "Client"])
@pytest.mark.parametrize("clipping", ["Fixed", "Adaptive"])
def test_central_differential_privacy_is_refused_before_a_client_trains(side, clipping):
    kind = getattr(strategies, f"DifferentialPrivacy{side}Side{clipping}Clipping")
    options = {"noise_multiplier": 0.1, "num_sampled_clients": len(NODES)}
    options |= {"clipping_norm": 1} if clipping == "Fixed" else {}
    for given in {}, {"against": "attackers"}, {"rule": "krum(f=1)"}, {"rule": "nnm+mean"}:
        wrapper = type("Private", (kind,), {})(RobustStrategy(**given), **options)
        with pytest.raises(byzccl.InvalidArgument, match="Private sizes its noise for a mean"):
            rounds(wrapper, answer=lambda *_: pytest.fail("a client has trained"))
    if side == "Server":  # The other wrappers need Flower's code in the clients.
        assert rounds(kind(RobustStrategy("mean"), **options), start={"w": START["w"]})[0]


def test_mistakes():
    with pytest.raises(byzccl.InvalidArgument, match="needs Flower's Message API"):
        RobustStrategy(GUARDED).initialize_parameters(None)
    with pytest.raises(byzccl.InvalidArgument, match="QFedAvg"):
        type("Both", (RobustStrategy, strategies.QFedAvg), {})(client_learning_rate=0.1)
    for options, message in [
        ({"rule": "monna(f=1)"}, "a server has none"),
        ({"rule": "kurm"}, "did you mean krum"),
        ({"against": "bugs"}, "faults"),
        ({"weight_cap": 0.5}, "at least 1"),
    ]:
        with pytest.raises(byzccl.InvalidArgument, match=message):
            RobustStrategy(**options)


def test_the_example_with_a_superlink_and_four_supernodes(tmp_path):
    port = free_port()
    (tmp_path / "config.toml").write_text(
        f'[superlink.test]\naddress = "127.0.0.1:{port}"\ninsecure = true\n'
    )
    packages = [str(Path(byzccl.__file__).parents[1]), os.environ.get("PYTHONPATH", "")]
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(filter(None, packages)),
        "FLWR_HOME": str(tmp_path),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "no_proxy": "127.0.0.1",
    }

    with contextlib.ExitStack() as stack:

        def start(name, program, port, *arguments):
            """Starts a service with its own home and process group, and waits for its port."""
            log = tmp_path / f"{name}.log"
            process = subprocess.Popen(
                [program, "--insecure", "--host=127.0.0.1", f"--port={port}", *arguments],
                env=environment | {"FLWR_HOME": str(tmp_path / name)},
                stdout=stack.enter_context(log.open("w")),
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            stack.callback(process.wait)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
            deadline = time.monotonic() + 120
            while True:
                with socket.socket() as probe:
                    if probe.connect_ex(("127.0.0.1", port)) == 0:
                        return
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)

        start("link", "flower-superlink", port, "--disable-runtime-dependency-installation")
        for k in range(4):
            options = f"--superlink=127.0.0.1:{port}", f"--node-config=partition-id={k}"
            start(f"node{k}", "flower-supernode", free_port(), *options)
        command = ["flwr", "run", str(EXAMPLES / "flower_app"), "test", "--stream"]
        run = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=400, check=False
        )

    said = run.stdout + run.stderr
    bad = re.search(r"SuperNode ID: (\d+)", (tmp_path / "node3.log").read_text())[1]
    assert re.findall(r"round (\d) excluded \[(.*)\]", said) == [("1", bad), ("2", bad)], said
    assert float(re.search(r"largest error: ([\d.]+)", said)[1]) < 0.02
