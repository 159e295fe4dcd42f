"""An optimizer that keeps a copy of the weights."""

import torch


class Lookahead(torch.optim.Optimizer):
    """SGD whose weights go back half way to the slow ones after every third step (arXiv 1907.08610)."""

    def __init__(self, parameters, lr=0.1):
        super().__init__(parameters, {"lr": lr, "k": 0})

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        group["k"] += 1
        for fast in group["params"]:
            slow = self.state[fast].setdefault("slow", fast.detach().clone())
            fast.sub_(fast.grad, alpha=group["lr"])
            if group["k"] % 3 == 0:
                fast.copy_(slow.lerp_(fast, 0.5))
