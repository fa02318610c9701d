# SPDX-License-Identifier: MIT
"""integrity="checked" and "audited" detect altered messages and malicious ranks."""

import hashlib
import logging
import struct
import time
from typing import Any

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import inject
from liar import DIGESTS, ECHOES, PAYLOAD, Liar
from lied_to import BAD, HONEST, TIMEOUT, N, Outcome, outcome_of
from message_digest import Digester
from ranks import on_ranks, run

COLUMNS = N * 4096


def bits(tensor: torch.Tensor) -> str:
    return hashlib.sha256(tensor.numpy().tobytes()).hexdigest()


def vector(rank: int) -> torch.Tensor:
    return torch.randn(COLUMNS, generator=torch.Generator().manual_seed(rank))


def reduced(rank: int, rule: str, algorithm: str, **options: Any) -> Outcome:
    communicator = byzccl.Communicator(None, algorithm, TIMEOUT, integrity="checked", **options)
    x = vector(rank)
    healed = []

    def call() -> torch.Tensor:
        pending = communicator.all_reduce(x, rule)
        pending.wait()
        healed.extend(pending.report().healed)
        return x

    return outcome_of(call) | {"healed": healed}


@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@on_ranks(N)
def test_the_bits_are_those_without_checks(rank, algorithm):
    for rule in ("mean", "mda(f=1)", "median"):
        expected = byzccl.aggregate(torch.stack([vector(r) for r in range(N)]), rule)
        assert reduced(rank, rule, algorithm, chunk_bytes=5000)["bits"] == bits(expected), rule


def test_results_that_are_altered_on_their_way_to_all_ranks_name_the_sender():
    def body(rank):
        with inject(deceit="tamper" if rank == BAD else "none"):
            return reduced(rank, "mean", "sharded")

    results = run(N, body)
    for found in results:
        assert found["is"] == "lost", results
        assert list(found["suspects"]) == [BAD], results
        assert f"the link from rank {BAD} to rank " in found["says"], results
        assert "alters messages: in 3 tries no digest fitted" in found["says"], results


def test_vectors_that_a_relay_alters_come_from_their_ranks(caplog):
    def body(rank):
        with inject(deceit="tamper" if rank == BAD else "none"), caplog.at_level(logging.WARNING):
            found = reduced(rank, "mda(f=1)", "ring")
        return found["bits"], caplog.text

    expected = bits(byzccl.aggregate(torch.stack([vector(r) for r in range(N)]), "mda(f=1)"))
    results = run(N, body)
    assert [found for found, _ in results] == [expected] * N
    # Rank 2 relays the vectors of ranks 0 and 1 to rank 3.
    for rank in (0, 1):
        assert "the link from rank 2 to rank 3 has altered a message" in results[rank][1], results


def sha256(data: bytes) -> bytes:
    """Returns the SHA-256 hash with its 32-bit words in little-endian order."""
    return struct.pack("<8I", *struct.unpack(">8I", hashlib.sha256(data).digest()))


class Owner:
    """A malicious shard owner that follows a checked mean's protocol but sends wrong results."""

    def __init__(self, liar: Liar) -> None:
        self.liar = liar
        self.digest = Digester(0)
        self.deliveries = 0
        self.nonces: dict[int, int] = {}

    def meet(self) -> None:
        headers = self.liar.headers()
        mine = headers[0] | {"rank": BAD}
        self.nonces = {peer: header["nonce"] for peer, header in (headers | {BAD: mine}).items()}
        self.liar.tell_all(mine)
        self.liar.send_all(bytes(N), ECHOES)
        self.liar.take_echoes()

    def next_numbers(self) -> dict[int, int]:
        """Returns each rank's number for the next delivery."""
        first = self.deliveries * N
        self.deliveries += 1
        return {r: (nonce + first + r) % 2**64 for r, nonce in self.nonces.items()}

    def deliver(self, out: dict[int, bytes], sizes: dict[int, int]) -> dict[int, bytes]:
        """Sends a message to each peer in `out`, and receives one from each peer in `sizes`."""
        liar, number = self.liar, self.next_numbers()
        for peer, data in out.items():
            liar.send(peer, data, PAYLOAD)
            liar.send(peer, self.digest(number[BAD], data), DIGESTS)
        came = {peer: liar.receive(peer, size, PAYLOAD) for peer, size in sizes.items()}
        for peer, data in came.items():
            assert liar.receive(peer, 16, DIGESTS) == self.digest(number[peer], data)
        says = struct.pack("<2Q", 1, 1)
        for peer in came:
            liar.send(peer, self.digest(number[peer], says), DIGESTS)
        for peer in out:
            assert liar.receive(peer, 16, DIGESTS) == self.digest(number[BAD], says)
        return came

    def gather(self, row: bytes, objects: bool) -> list[bytes]:
        """Exchanges sealed rows and their receipts, and returns every rank's row."""
        liar, number = self.liar, self.next_numbers()

        def sealed(sender: int, data: bytes) -> bytes:
            return data + self.digest(number[sender], data)

        def receipt(sender: int, to: int) -> bytes:
            return sealed(sender, struct.pack("<Q2H3I", number[to] + 1, 0, 0, 1, objects, 0))

        liar.send_all(sealed(BAD, row), PAYLOAD)
        came = {peer: liar.receive(peer, len(row) + 16, PAYLOAD)[:-16] for peer in liar.peers}
        for peer in liar.peers:
            liar.send(peer, receipt(BAD, peer), DIGESTS)
        for peer in liar.peers:
            assert liar.receive(peer, 40, DIGESTS) == receipt(peer, BAD)
        return [came.get(rank, row) for rank in range(N)]

    def compare(self, result: list[bytes], objects: bool) -> list[bytes]:
        """Takes part in the comparison of checksums, and returns the rows of its table."""
        self.liar.send_all(bytes(32), DIGESTS)
        words = {peer: self.liar.receive(peer, 32, DIGESTS) for peer in self.liar.peers}
        all_words = [words.get(rank, bytes(32)) for rank in range(N)]
        told = [sha256(bytes(16) + word)[:16] for word in all_words]
        first, second = struct.unpack("<2I", sha256(b"".join(all_words))[:8])
        digest = Digester(first << 32 | second)
        digests = [digest(0, digest(0, shard)) for shard in result]
        return self.gather(b"".join(told + digests), objects)

    def mislead(self, victim: int, lie: bytes, truth: bytes) -> None:
        """Sends `lie` as its result to `victim`, and then `truth` when it is asked again."""
        liar, size = self.liar, len(truth)
        self.meet()
        self.deliver(dict.fromkeys(liar.peers, bytes(size)), dict.fromkeys(liar.peers, size))
        for peer in liar.peers:
            liar.send(peer, lie if peer == victim else truth, PAYLOAD)
        came = {peer: liar.receive(peer, size, PAYLOAD) for peer in liar.peers}
        result = [came.get(rank, truth) for rank in range(N)]
        table = sha256(b"".join(self.compare(result, objects=True)))
        self.deliver(dict.fromkeys(liar.peers, table), dict.fromkeys(liar.peers, len(table)))
        self.deliver({victim: truth}, {})
        self.compare(result, objects=False)


@pytest.mark.quick
def test_rank_that_got_another_result_is_healed():
    truth, lie = bytes(COLUMNS // N * 4), b"\1" * (COLUMNS // N * 4)

    def body(rank):
        if rank != BAD:
            return reduced(rank, "mean", "sharded")
        Owner(Liar(TIMEOUT)).mislead(0, lie, truth)
        time.sleep(60)

    results = run(N, body, lost={BAD}, limit=40)
    assert results[0]["is"] == "done" and results[0]["healed"] == [(BAD, (0,))], results
    assert all(results[rank] == results[0] for rank in HONEST), results


@on_ranks(N)
def test_ddp_and_all_reduce_take_the_option(rank):
    torch.manual_seed(0)
    gradients = []
    for integrity in ("none", "checked", "audited"):
        model = DistributedDataParallel(torch.nn.Linear(100, 10))
        byzccl.robustify(model, "mda(f=1)", integrity=integrity)
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.fill_(0.5)
        model(vector(rank)[:500].view(5, 100)).square().sum().backward()
        gradients.append([parameter.grad for parameter in model.parameters()])
        x = vector(rank)
        byzccl.all_reduce(x, "median", integrity=integrity)
        gradients[-1].append(x)
    plain, *others = gradients
    assert all(all(map(torch.equal, plain, other)) for other in others)
