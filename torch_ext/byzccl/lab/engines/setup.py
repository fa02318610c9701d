# SPDX-License-Identifier: MIT
"""The setup that both engines share: the system, the data, the model and the nodes' learners."""

from __future__ import annotations

import torch

from byzccl.lab import data, model, partition
from byzccl.lab.adversary import LABEL_FLIP
from byzccl.lab.experiment import Experiment
from byzccl.lab.learner import Learner, Task
from byzccl.lab.systems import system_of
from byzccl.lab.systems.fault import faulty, is_fault
from byzccl.lab.systems.requests import Role


class Setup:
    def __init__(self, e: Experiment) -> None:
        self.e = e
        self.system = system_of(e)
        self.nodes = self.system.nodes
        # The nodes whose models are evaluated. Where there are servers, workers hold no model.
        self.observed = self.nodes.honest_servers or self.nodes.honest_workers
        self.dataset = data.load(e.data)
        form = self.dataset
        self.task = Task(model.build(e.model, form.side, e.seed, form.channels, form.classes))
        self.start = self.task.start()
        self.parts = partition.split(form.train_labels, e.workers, e.partition, e.seed)

    def node(self, number: int) -> Role:
        """The node's role, wrapped in its fault if it has one: slow, silent or crash."""
        role, attack = self.system.node(number, self.start), self.nodes.attack_of(number)
        return faulty(role, attack) if is_fault(attack) else role

    def learner(self, number: int) -> Learner:
        """Builds the learner of the worker with this node number."""
        worker = self.nodes.worker_number(number)
        images = torch.from_numpy(self.dataset.train_images[self.parts[worker]])
        labels = torch.from_numpy(self.dataset.train_labels[self.parts[worker]])
        if self.nodes.attack_of(number) == LABEL_FLIP:
            labels = self.dataset.classes - 1 - labels
        return Learner(self.e, self.task, worker, images, labels)
