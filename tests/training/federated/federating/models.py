"""Models for the images of `sites.py`, whose training changes more than their trained parameters."""

import copy

import torch
import torch.nn.functional as F
from torch import nn


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.student = nn.Linear(16, 3)

    def forward(self, images):
        return self.student(images.flatten(1))


class Normalizing(Plain):
    """ActNorm: sets a trained shift from the first batch, and notes that in a flag."""

    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(4, 4))
        self.register_buffer("initialized", torch.tensor(0, dtype=torch.uint8))
        self.starts = 0

    def forward(self, images):
        if self.training and not self.initialized:
            self.shift.data.copy_(-images.mean((0, 1)))
            self.initialized.fill_(1)
            self.starts += 1
        return super().forward(images + self.shift)


class Taught(Plain):
    """A frozen teacher follows the student through ``.data``, after ``waits`` passes. A frozen base never moves."""

    def __init__(self, waits=0):
        super().__init__()
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.teacher.weight.data.mul_(0.5)
        self.teacher.bias.data.mul_(0.5)
        self.waits = waits

    def forward(self, images):
        if self.training:
            self.catch_up()
        return super().forward(self.base(images))

    def catch_up(self):
        self.waits -= 1
        if self.waits < 0:
            for own, students in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
                own.data.lerp_(students.data, 0.1)


def taught(model, batch):
    logits = model(batch[0])
    return F.cross_entropy(logits, batch[1]) + 0.1 * F.mse_loss(logits, model.teacher(batch[0].flatten(1)))


class Smoothing(Plain):
    """Subtracts a running level of its inputs, which is in a non-persistent buffer."""

    def __init__(self):
        super().__init__()
        self.register_buffer("level", torch.zeros(()), persistent=False)

    def forward(self, images):
        if self.training:
            self.level = 0.8 * self.level + 0.2 * images.mean()
        return super().forward(images - self.level)


class Queueing(Plain):
    """Has BatchNorm, and keeps something of its latest rows in two queues."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm2d(1)
        self.register_buffer("features", torch.zeros(16))
        self.register_buffer("labels", torch.full((16,), -1))

    def forward(self, images):
        if self.training:
            self.features.copy_(torch.cat([images[:, 0, 0, 0], self.features])[:16])
            self.labels.copy_(torch.cat([images[:, 0].sum(2).argmax(1), self.labels])[:16])
        return super().forward(self.norm(images))


class Everything(Taught):
    """Has a teacher, BatchNorm, a counter beyond float32's integers, a table, a late flag, and two running levels."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm2d(1, momentum=None)
        self.register_buffer("passes", torch.tensor(2**40))
        self.register_buffer("order", torch.arange(4).flip(0))
        self.register_buffer("is_warm", torch.tensor(False))
        self.register_buffer("center", torch.zeros(()))
        self.register_buffer("level", torch.zeros(()), persistent=False)

    def forward(self, images):
        if self.training:
            self.passes += 1
            self.order = images.sum((0, 1, 2)).argsort()
            self.is_warm |= self.passes > 2**40 + 3
            self.center.lerp_(images.mean(), 0.1)
            self.level.lerp_(images.std(), 0.1)
        return super().forward(self.norm(images[..., self.order]) + self.level - self.center * self.is_warm)
