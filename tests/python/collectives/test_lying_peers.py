# SPDX-License-Identifier: MIT
"""The other ranks blame the sender of short, long, out-of-order or contradictory messages.

These tests cover the framing over Gloo. tests/cpp/collective/ has the cases of the protocol itself.
"""

import fcntl
import os

import pytest
import torch
import torch.distributed as dist

import byzccl
from liar import ACCOUNTS, ECHOES, HEADER_BYTES, HEADERS, PAYLOAD, PIECE, Liar, pack
from lied_to import BAD, TIMEOUT, N, check_named, outcomes
from ranks import on_ranks

SIZES = [0, 1, 511, 513, 584, PIECE]


@pytest.mark.parametrize("size", SIZES)
def test_header_of_another_size_is_data(size):
    def lie(liar):
        liar.header()
        liar.send_raw_all(os.urandom(size), HEADERS)

    check_named(outcomes(lie), "rank 2 broke the protocol: it sent ")


def payload_of(liar: Liar, data: bytes, raw: bool) -> None:
    liar.tell_all(liar.header())
    liar.send_all(bytes(N), ECHOES)
    liar.take_echoes()
    (liar.send_raw_all if raw else liar.send_all)(data, PAYLOAD)


@pytest.mark.quick("1-ring")
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@pytest.mark.parametrize("size", [0, 1, 25_001, PIECE])
def test_payload_of_another_size_is_data(size, algorithm):
    results = outcomes(lambda liar: payload_of(liar, os.urandom(size), True), algorithm=algorithm)
    witness = 3 if algorithm == "ring" else None  # Only rank 3 receives its payload.
    check_named(results, "rank 2 broke the protocol: it sent ", witness)


@pytest.mark.parametrize("size", [1, 4096, PIECE - 1])
def test_framed_payload_of_another_size_says_how_many_bytes_came(size):
    results = outcomes(lambda liar: payload_of(liar, os.urandom(size), False))
    check_named(results, f"it sent a message of {size} bytes where ")


@pytest.mark.parametrize("short_by", [1, 15, 16, 17, PIECE - 1, PIECE])
def test_whole_piece_that_comes_short_is_seen(short_by):
    """Rank 2 owes rank 0 a shard of 3 MiB: three whole pieces and a closing one."""
    columns = N * 3 * PIECE // 4

    def lie(liar):
        shard = bytes(3 * PIECE)
        liar.tell_all(liar.header())
        liar.send_all(bytes(N), ECHOES)
        liar.take_echoes()
        for peer in liar.peers:
            for size in (PIECE, PIECE - short_by, PIECE):
                liar.send_raw(peer, shard[:size], PAYLOAD)
            liar.send_raw(peer, liar.closing(peer, shard, PAYLOAD), PAYLOAD)

    check_named(outcomes(lie, columns), "with a piece that is cut short")


@pytest.mark.parametrize("flaw", ["none", "block", "token", "size", "seals"])
def test_message_that_is_not_in_shared_memory_is_seen(flaw):
    """Without a flaw, the ranks read rank 2's summary there, and reject only its next message."""

    def lie(liar):
        name = f"byzccl-{os.stat('/proc/self/ns/net').st_ino}-{BAD}-7"
        segment = os.memfd_create(name, os.MFD_ALLOW_SEALING)
        os.ftruncate(segment, 0 if flaw == "size" else 8 * PIECE + N * 129 * 8)
        fcntl.fcntl(segment, fcntl.F_ADD_SEALS, 0 if flaw == "seals" else 0x17)
        liar.tell_all(liar.header())
        said = {"process": os.getpid(), "descriptor": segment, "token": 7 + (flaw == "token")}
        said |= {"bytes": 8256, "shared": 1, "block": 127 + (flaw == "block")}
        for peer in liar.peers:
            liar.send(peer, b"", PAYLOAD, **said)
            liar.receive(peer, said["bytes"], PAYLOAD)
        liar.send_raw_all(b"x", PAYLOAD)

    results = outcomes(lie, algorithm="sketched")
    if flaw == "none":
        check_named(results, "it sent bytes that are no message", witness=3)
    else:
        check_named(results, "it sent a message that is not in its shared memory")


def call_another_rule(liar):
    """Causes a mismatch, and returns the header with which it did."""
    got = liar.headers()
    mine = got[0] | {"rank": BAD, "rule": b"mean"}
    liar.tell_all(mine)
    for peer in liar.peers:
        liar.give(peer, liar.account(mine, got))
    liar.take_echoes()
    for peer in liar.peers:
        liar.receive(peer, N * HEADER_BYTES, ACCOUNTS)
    return pack(mine)


@on_ranks(N, fresh=True)
def test_header_is_received_before_the_call_that_needs_it(rank):
    """Otherwise Gloo would need a whole round trip for it. The other ranks make no second call."""
    if rank == BAD:
        liar = Liar(TIMEOUT)
        header = call_another_rule(liar)
        for peer in liar.peers:
            liar.send(peer, header, HEADERS)
            liar.await_last_send()
    else:
        communicator = byzccl.Communicator(timeout=TIMEOUT)
        with pytest.raises(byzccl.MismatchError):
            communicator.all_reduce(torch.zeros(8), "median").wait()
    dist.barrier()


def test_header_that_is_cut_short_is_not_completed_by_an_earlier_one():
    def lie(liar):
        for _ in range(4):  # Then every slot for its headers has held one.
            header = call_another_rule(liar)
        liar.headers()
        for peer in liar.peers:
            liar.send_raw(peer, liar.closing(peer, header, HEADERS)[:100], HEADERS)

    check_named(outcomes(lie), "it sent a message that is cut short")


def test_message_that_is_sent_again_does_not_count_twice():
    def lie(liar):
        header = pack(liar.header())
        for peer in liar.peers:
            liar.send(peer, header, HEADERS, number=7)

    check_named(outcomes(lie), "it sent a message that does not belong there")


def test_flood_of_tags():
    def lie(liar):
        for channel in (PAYLOAD, HEADERS, ECHOES, ACCOUNTS):
            for number in range(50):
                for peer in liar.peers:
                    liar.send_raw(peer, bytes(64), channel, (channel << 28) + number)

    check_named(outcomes(lie), "it sent bytes that are no message")


def test_header_of_noise():
    def lie(liar):
        liar.header()
        liar.send_all(os.urandom(512), HEADERS)

    check_named(outcomes(lie), "rank 2 broke the protocol: a header ")


@pytest.mark.parametrize("size", [0, N + 1, PIECE])
@pytest.mark.parametrize("channel", [ECHOES, ACCOUNTS])
def test_echo_or_account_of_another_size_is_data(channel, size):
    def lie(liar):
        liar.tell_all(liar.header())
        if channel == ACCOUNTS:
            liar.send_all(b"\1" + bytes(N - 1), ECHOES)
        liar.send_raw_all(os.urandom(size), channel)

    check_named(outcomes(lie), "rank 2 broke the protocol: it sent ")


def test_rank_that_tells_one_rank_another_rule_is_named_with_it():
    def lie(liar):
        got = liar.headers()
        mine = got[0] | {"rank": BAD}
        told = {peer: mine | {"rule": b"mean"} if peer == 0 else mine for peer in liar.peers}
        for peer, header in told.items():
            liar.send(peer, pack(header), HEADERS)
        for peer, header in told.items():
            liar.give(peer, liar.account(header, got))

    found, *others = outcomes(lie)
    assert others == [found] * len(others)
    assert found["is"] == "lost" and found["suspects"] == [0, BAD], found
    assert "rank 2 told others something else, or ranks 0, 2 do not all say" in found["says"], found
