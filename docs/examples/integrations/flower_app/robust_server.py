# SPDX-License-Identifier: MIT
"""The server of a Flower app that survives one bad client among four.

Start a SuperLink with --disable-runtime-dependency-installation where byzccl is installed, and four
SuperNodes with --node-config partition-id=K for K from 0 to 3. Then:

flwr run docs/examples/integrations/flower_app YOUR_SUPERLINK --stream
"""

import numpy as np
from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp

from byzccl.integrations.flower import RobustStrategy

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    initial = ArrayRecord([np.zeros(8, np.float32)])
    strategy = RobustStrategy(against="attackers", min_train_nodes=4, fraction_evaluate=0.0)
    result = strategy.start(grid, initial, num_rounds=2)
    for server_round, metrics in result.train_metrics_clientapp.items():
        print(f"round {server_round} excluded {metrics['excluded-node-ids']}")
    (weights,) = result.arrays.to_numpy_ndarrays()
    print(f"largest error: {np.abs(weights - 1).max():.3f}")
