# SPDX-License-Identifier: MIT
"""An ordinary Flower client, which does not need byzccl. The true weights are all 1."""

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

BYZANTINE = 3

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    partition = context.node_config["partition-id"]
    x = np.random.default_rng(partition).standard_normal((64, 8), np.float32)
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    for _ in range(20):
        weights -= 0.2 * x.T @ (x @ weights - x.sum(1)) / len(x)
    if partition == BYZANTINE:
        weights *= -100
    content = {"arrays": ArrayRecord([weights]), "metrics": MetricRecord({"num-examples": len(x)})}
    return Message(RecordDict(content), reply_to=message)
