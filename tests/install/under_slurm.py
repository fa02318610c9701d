# SPDX-License-Identifier: MIT
"""Runs byzccl's programs under the launchers of a real Slurm cluster, for `make slurm-test`."""


def test_the_cluster_has_two_hosts_and_no_network(slurm):
    assert sorted(slurm.run("srun", "-N2", "hostname").stdout.split()) == ["node1", "node2"]
    links = slurm.run("ip", "-brief", "link", "show", "up").stdout.splitlines()
    assert [line.split()[0] for line in links] == ["lo"]
