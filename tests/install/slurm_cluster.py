# SPDX-License-Identifier: MIT
"""A real Slurm cluster with two nodes on this machine, for tests of programs under its launchers.

`make slurm-test` installs what it needs. The daemons trust every client, so they run in a network
namespace that has only a loopback interface. They also have their own process IDs, so that every
job ends with the cluster.
"""

import getpass
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

NODES = ("node1", "node2")
GPUS_PER_NODE = 4
_LAUNCHERS = re.compile(
    r"(LOCAL_|GROUP_)?(RANK|WORLD_SIZE)|(MASTER|SLURMD?|SRUN|SALLOC|SBATCH|TORCHELASTIC)_.*"
)

_FILES = {
    "hosts": "127.0.0.1 localhost login node1 node2\n",
    "gres.conf": "Name=gpu File={folder}/gpu[0-{last_gpu}]\n",
    "slurm.conf": """
ClusterName=test
SlurmctldHost=login
SlurmUser={user}
SlurmdUser={user}
AuthType=auth/none
CredType=cred/none
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0
SlurmdParameters=config_overrides
LaunchParameters=use_interactive_step
GresTypes=gpu
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
TmpFS={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
NodeName=node1 Port=6821 CPUs=8 Gres=gpu:{gpus}
NodeName=node2 Port=6822 CPUs=8 Gres=gpu:{gpus}
PartitionName=all Nodes=ALL Default=YES
""",
    # The second address lets getaddrinfo() with AI_ADDRCONFIG return those of IPv4.
    "start": """
set -e
hostname login
mount --bind hosts /etc/hosts
ip link set lo up
ip address add 127.0.0.2/8 dev lo
slurmctld -D &
for node in node1 node2; do
  unshare --uts sh -c "hostname $node && exec slurmd -D -N $node" &
done
echo started
read -r until_the_input_ends
""",
}


@dataclass(frozen=True)
class Cluster:
    enter: list[str]
    """The words before a command that runs on the login node, in the current directory."""
    environment: dict[str, str]
    """The variables that such a command needs. Slurm passes them on to the tasks."""

    def run(
        self, *command: object, limit: int = 600, **variables: object
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command such as srun on the login node. `stdout` also has its errors."""
        return subprocess.run(
            [*self.enter, *map(str, command)],
            env=self.environment | {name: str(value) for name, value in variables.items()},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=limit,
            check=False,
        )


def _wait_for_nodes(cluster: Cluster, log: Path) -> None:
    deadline = time.monotonic() + 120
    while cluster.run("sinfo", "-hN", "-o%t").stdout.split() != ["idle"] * len(NODES):
        assert time.monotonic() < deadline, f"Slurm's nodes are not ready:\n{log.read_text()}"
        time.sleep(0.2)


@contextmanager
def slurm_cluster() -> Iterator[Cluster]:
    """Each node has its own host name, 8 CPUs, and GPUs that only set CUDA_VISIBLE_DEVICES."""
    # The paths of the daemons' sockets must be short.
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder, gpus = Path(name), GPUS_PER_NODE
        values = {"folder": folder, "user": getpass.getuser(), "gpus": gpus, "last_gpu": gpus - 1}
        for file, text in _FILES.items():
            (folder / file).write_text(text.format(**values))
        for gpu in range(gpus):
            (folder / f"gpu{gpu}").symlink_to("/dev/null")
        environment = {k: v for k, v in os.environ.items() if not _LAUNCHERS.fullmatch(k)}
        environment["SLURM_CONF"] = str(folder / "slurm.conf")
        environment["PATH"] += ":/usr/sbin"
        environment |= {f"OMPI_MCA_{part}_tcp_if_include": "lo" for part in ("oob", "btl")}
        # As root, Slurm sets the groups of its tasks, which a user namespace would forbid.
        is_root = os.geteuid() == 0
        spaces = ["--net", "--uts", "--mount"]
        unshare = ["unshare", *([] if is_root else ["--map-current-user", "--keep-caps"]), *spaces]
        log = folder / "log"
        with (
            log.open("w") as errors,
            subprocess.Popen(
                [*unshare, "--pid", "--kill-child", "--mount-proc", "sh", "start"],
                cwd=folder,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
            ) as holder,
        ):
            assert holder.stdout.readline(), f"the cluster has not started:\n{log.read_text()}"
            enter = ["nsenter", f"--target={holder.pid}", *spaces, f"--wd={Path.cwd()}"]
            enter += [f"--pid=/proc/{holder.pid}/ns/pid_for_children"]
            enter += [] if is_root else ["--user", "--preserve-credentials"]
            cluster = Cluster(enter, environment)
            _wait_for_nodes(cluster, log)
            yield cluster
