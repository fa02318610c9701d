# SPDX-License-Identifier: MIT
"""The setup that both engines share: the system, the data, the model and the nodes' learners."""

from __future__ import annotations

import numpy as np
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
        self.dataset = data.load(e.data)
        form = self.dataset
        self.task = Task(model.build(e.model, form.shape, e.seed, form.classes))
        self.start = self.task.start()
        self.parts = partition.split(form.train_labels, e.shares, e.partition, e.seed)
        self.system = system_of(e, self.task.module_at)
        self.nodes = self.system.nodes
        # The nodes whose models are evaluated. Where there are servers, workers hold no model.
        self.observed = self.nodes.honest_servers or self.nodes.honest_workers

    def notes(self) -> list[str]:
        """Facts that a reader of the result should know."""
        notes, labels = self.system.notes(), self.dataset.train_labels
        held = labels[np.concatenate(self.parts[: len(self.nodes.honest_workers)])]
        if self.e.attack != "none" and (lost := np.setdiff1d(labels, held).tolist()):
            notes.append(
                f"only Byzantine workers hold the labels {lost}; split_among = honest gives all "
                "data to the honest workers"
            )
        return notes

    def node(self, number: int) -> Role:
        """The node's role, wrapped in its fault if it has one: slow, silent or crash."""
        role, attack = self.system.node(number, self.start), self.nodes.attack_of(number)
        return faulty(role, attack) if is_fault(attack) else role

    def learner(self, number: int) -> Learner:
        """Builds the learner of the worker with this node number."""
        worker = self.nodes.worker_number(number)
        # An attacker without a share draws from all data, as in the code of arXiv 2006.09365.
        part = self.parts[worker] if worker < len(self.parts) else slice(None)
        images = torch.from_numpy(self.dataset.train_images[part])
        labels = torch.from_numpy(self.dataset.train_labels[part])
        if self.nodes.attack_of(number) == LABEL_FLIP:
            labels = self.dataset.classes - 1 - labels
        return Learner(self.e, self.task, worker, images, labels)
