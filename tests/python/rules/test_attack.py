# SPDX-License-Identifier: MIT
"""byzccl.attack: the list of attacks, stateful adversaries, and ranks that corrupt messages."""

import pytest
import torch

import byzccl
from byzccl.attack import Adversary, attacks, canonical, craft, inject
from ranks import on_ranks, run

N, D, LIAR = 5, 10_240, 3


def test_every_attack_is_listed_and_reads_its_own_defaults():
    listed = {info.name: info for info in attacks()}
    assert len(listed) == len(attacks())
    assert {"min_max", "min_sum", "uniform", "stale", "bit_flip", "drift"} < set(listed)
    assert listed["uniform"].signature == "uniform(scale=1,seed=0)"
    assert listed["min_max"].signature == "min_max(perturbation=std)"
    assert listed["bit_flip"].signature == "bit_flip(bit=<drawn>,count=1,seed=0)"
    assert [name for name, info in listed.items() if info.on_messages] == ["equivocate", "tamper"]
    assert [n for n, info in listed.items() if info.asks_rule] == ["optimal_alie", "optimal_ipm"]
    honest = torch.randn(5, 40)
    for name, info in listed.items():
        assert info.description
        assert canonical(name) == name
        if info.on_messages or name in ("stale", "alie"):
            continue
        given = [p for p in info.parameters if not p.default.startswith("<")]
        text = f"{name}({','.join(f'{p.name}={p.default}' for p in given)})"
        given = {"n": 7, "f": 2, "rank": 5, "step": 3, "rule": "median"}
        by_default, written = (craft(honest, attack, **given) for attack in (name, text))
        assert torch.equal(by_default, written) or name == "nan"


@pytest.mark.parametrize("step", [0, 1, 4, 5, 999])
def test_the_attacks_on_the_filter_follow_their_formulas(step):
    honest = torch.randn(3, 5000, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    mean, sigma = honest.mean(0), honest.std(0)

    def deviation(attack, at=step):
        return (craft(honest, attack, n=4, f=1, rank=3, step=at) - mean) / torch.pdist(honest).max()

    p, close = -sigma / sigma.norm(), torch.testing.assert_close
    close(deviation("erase"), (0.75 if step % 5 else -30) * p)
    close(deviation("burst"), -3.8 * (step % 5 == 4) * mean / mean.norm())
    before, after = (sum(0.98 ** (2 * k) for k in range(t)) ** 0.5 for t in (step, step + 1))
    q = deviation("adaptive(scale=0)", 0).sign() / 5000**0.5
    close(deviation("adaptive"), 1.5 * (after - 0.98 * before) * p + 1.3 * (-1) ** step * q)
    assert abs(q.sum()) < 4
    assert craft(torch.ones(3, 2), "adaptive", n=4, f=1, rank=3, step=step).tolist() == [1, 1]
    with pytest.raises(byzccl.InvalidArgument, match="needs step >= 0"):
        deviation("adaptive", -1)


def test_an_adversary_remembers():
    adversary = Adversary("stale(age=2)")
    honest = [torch.full((3, 2, 2), float(step)) for step in range(5)]
    sent = [adversary.craft(x, n=4, f=1, rank=3, step=k) for k, x in enumerate(honest)]
    assert [float(x[0, 0]) for x in sent] == [0, 0, 0, 1, 2]
    assert sent[0].shape == (2, 2)
    plain = Adversary("min_sum").craft(torch.randn(4, 9, dtype=torch.bfloat16), n=5, f=1, rank=4)
    assert plain.dtype == torch.bfloat16


def test_a_rule_is_asked():
    honest = torch.randn(6, 3, 5, generator=torch.Generator().manual_seed(3))
    who = {"n": 8, "f": 2, "rank": 7}

    def harm(sent, rule):
        out = byzccl.aggregate(torch.cat([honest, sent[None], sent[None]]), rule)
        return float((out - honest.mean(0)).norm())

    for rule in (byzccl.Nnm() + byzccl.TrimmedMean(f=2), "mda(f=2)"):
        best = craft(honest, "optimal_alie", rule=rule, **who)
        assert best.shape == (3, 5)
        assert torch.equal(Adversary("optimal_alie").craft(honest, rule=rule, **who), best)
        for z in (0, 0.5, 1, 2, 8):
            assert harm(best, rule) >= harm(craft(honest, f"alie(z={z})", **who), rule) * 0.999
    for call in (
        Adversary("optimal_ipm").craft,
        lambda x, **given: craft(x, "optimal_ipm", **given),
    ):
        assert torch.equal(call(honest, **who), call(honest, rule="guarded_mean(f=2)", **who))
        with pytest.raises(
            byzccl.InvalidArgument, match=r"krum needs n >= 2 f \+ 3, got n = 8, f ="
        ):
            call(honest, rule="krum(f=3)", **who)
        with pytest.raises(byzccl.InvalidArgument, match="did you mean krum"):
            call(honest, rule="kurm(f=1)", **who)
        with pytest.raises(byzccl.InvalidArgument, match="rule must be text or a"):
            call(honest, rule=2, **who)


def test_dissensus_stops_the_step_of_gossip():
    """Mixing with the receiver's weights then leaves the receiver's vector unchanged."""
    rows = torch.randn(4, 9, dtype=torch.float64)
    # The weights of 4 honest rows and 2 Byzantine neighbours.
    mixing = [0.1, 0.3, 0.2, 0.1, 0.2, 0.1]
    who = {"n": 6, "f": 2, "rank": 4, "receiver": 1}
    for weights in (mixing, tuple(mixing), torch.tensor(mixing, dtype=torch.float64)):
        sent = craft(rows, "dissensus", weights=weights, **who)
        everybody = torch.cat([rows, sent[None], sent[None]])
        torch.testing.assert_close(torch.tensor(mixing, dtype=torch.float64) @ everybody, rows[1])
        again = Adversary("dissensus(scale=1)").craft(rows, weights=weights, **who)
        assert torch.equal(again, sent)
    for weights in (mixing[:5], [0.2] * 4 + [0, 0], [-1.0] * 6, [float("nan")] * 6):
        with pytest.raises(byzccl.InvalidArgument, match="dissensus needs"):
            craft(rows, "dissensus", weights=weights, **who)


@pytest.mark.quick
def test_what_acts_otherwise_is_refused():
    honest = torch.zeros(3, 4)
    with pytest.raises(ValueError, match="use an Adversary"):
        craft(honest, "stale", n=4, f=1, rank=3)
    with pytest.raises(ValueError, match="acts on messages"):
        craft(honest, "tamper", n=4, f=1, rank=3)
    with pytest.raises(byzccl.InvalidArgument, match="acts on messages"):
        Adversary("equivocate(scale=2)")
    with pytest.raises(byzccl.InvalidArgument, match="bit_flip needs bit < 32"):
        Adversary("bit_flip(bit=32)").craft(honest, n=4, f=1, rank=3)

    def body(rank):
        with (
            pytest.raises(byzccl.InvalidArgument, match="does not act on messages"),
            inject(deceit="nan"),
        ):
            byzccl.Communicator(None, "ring")

    run(1, body)


@pytest.mark.quick
@on_ranks(N)
def test_equivocation_goes_unnoticed_without_integrity(rank):
    """attack_transport_test checks both attacks on messages bit for bit, under both algorithms."""
    with inject(deceit="equivocate" if rank == LIAR else "none"):
        communicator = byzccl.Communicator(None, "sharded")
    mine = torch.full((D,), float(rank + 1))
    communicator.all_reduce(mine, "mean").wait()
    # Shards 4 and 1 are the first and third after the malicious rank.
    flipped = 3.0 - 2 * (LIAR + 1) / N
    assert mine[:: D // N].tolist() == pytest.approx([3.0, flipped, 3.0, 3.0, flipped])
