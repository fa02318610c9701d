# SPDX-License-Identifier: MIT
"""torchft with four replica groups, one of which computes wrong gradients.

torchft_lighthouse --min_replicas 4 &
export TORCHFT_LIGHTHOUSE=http://localhost:29510
cd docs/examples/integrations
for group in 0 1 2 3; do
  REPLICA_GROUP_ID=$group torchrun --master-port 2960$group torchft_ddp.py &
done
"""

import os
from datetime import timedelta

import torch
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

from byzccl.integrations.torchft import robustify

BYZANTINE = 3


def main() -> None:
    group = int(os.environ["REPLICA_GROUP_ID"])
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 1)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=30)),
        min_replica_size=4,
        use_async_quorum=False,
        load_state_dict=net.load_state_dict,
        state_dict=net.state_dict,
        replica_id=f"group{group}",
    )
    robust = robustify(manager, model=net)
    model = DistributedDataParallel(manager, net, bucket_cap_mb=4096)  # one bucket, one selection
    optimizer = Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))

    torch.manual_seed(group + 1)
    while manager.current_step() < 32:
        x = torch.randn(16, 8)
        optimizer.zero_grad()
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        (-10 * loss if group == BYZANTINE else loss).backward()
        optimizer.step()
    if group == 0:
        print(f"weights {net.weight.tolist()}")  # all of them should be 1
        print("suspects:", *robust.suspects())
    manager.shutdown(wait=False)


if __name__ == "__main__":
    main()
