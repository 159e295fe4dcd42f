"""The part of ``attach`` that ``join=LINE`` asks for, and the answers of its handle in an elastic run."""

from collections.abc import Iterator, Mapping
from typing import Any

import torch.distributed as dist
from torch import nn

from disttrain.core.errors import UserError, users_mistakes
from disttrain.elastic_runs.privacy.guard import Privacy
from disttrain.elastic_runs.sites.shuffling import reseed_samplers
from disttrain.elastic_runs.sites.site import AttachedSite
from disttrain.hub.site_names import check_name
from disttrain.integrations.handle import Handle, Training
from disttrain.integrations.membership import Membership
from disttrain.integrations.request import Request
from disttrain.strategies import OneByteConfig, StrategyConfig


def attach_as_site(model: nn.Module, optimizer: Any, request: Request, scheduler: Any, privacy: Privacy | None) -> Handle:
    """Makes a user's loop one site of the run that ``request`` names."""
    assert request.line is not None
    if scheduler is None:
        _refuse_a_scheduler(optimizer)
    site = AttachedSite(request.line, request.site_name)
    account = site.begin(model, optimizer, request)
    if privacy is not None:
        assert site.member is not None
        site.member.status.sends_metrics = False
    if scheduler is not None:
        site.schedulers = scheduler if isinstance(scheduler, list | tuple) else [scheduler]
    else:
        site.before_first_step = lambda: _refuse_a_scheduler(optimizer)  # it may be built after attach()
    site.reseed()
    if site.is_newcomer:
        reseed_samplers(site.worker, dist.get_world_size() if dist.is_initialized() else 1)
        site.start()
    if privacy is not None:
        privacy.begin((request.steps or 0) - account.step)
    return Handle(Training(account, SiteMembership(site, privacy)))


def _refuse_a_scheduler(optimizer: Any) -> None:
    """Raises a UserError if a scheduler has marked the optimizer, or one of a list."""
    optimizers = optimizer if isinstance(optimizer, list | tuple) else [optimizer]
    if any("initial_lr" in group for each in optimizers for group in getattr(each, "param_groups", ())):
        raise UserError("the optimizer has a scheduler, which would fall behind whenever the run makes steps without this site: "
                        "build it before attach(), and pass it as scheduler=... If the loop does not step it after every step, "
                        "pass scheduler=[], and let it follow exchange.step")  # fmt: skip


def check_for_sites(config: StrategyConfig, site_name: str | None = None) -> None:
    """Raises a UserError if sites could not come and go under a strategy, or the name is not allowed."""
    with users_mistakes("attach(): "):
        check_name(site_name)
    with users_mistakes("join=...: strategy: "):
        config.check_elastic()
        if isinstance(config, OneByteConfig):
            raise ValueError("one_byte needs the same learning rate on all sites in every step: use disttrain.Run")


class SiteMembership(Membership):
    """The membership of a loop whose ``site`` takes part in an elastic run, perhaps under differential ``privacy``."""

    def __init__(self, site: AttachedSite, privacy: Privacy | None = None) -> None:
        self.site = site
        self.privacy = privacy

    @property
    def name(self) -> str:
        return self.site.name

    @property
    def should_stop(self) -> bool:
        return self.site.should_stop or (self.privacy is not None and self.privacy.is_used_up)

    def site_number(self) -> int:
        return self.data_part()[0]

    def data_part(self) -> tuple[int, int]:
        self.site.has_a_part = True
        return self.site.number, self.site.count

    def trains(self) -> bool:
        return self.site.attached.trains(self.site.trains())

    def validated(self, loss: float, samples: int, is_enough: bool) -> None:
        if is_enough and self.privacy is not None:
            raise UserError("a vote would reveal something about this site's data, which privacy=... forbids: remove is_enough")
        self.site.account.note_validation(float(loss), samples)
        self.site.vote(bool(is_enough))

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if self.site.is_newcomer:
            self.site.set_aside(state_dict)
            return
        self.site.attached.load_state_dict(state_dict)
        self.site.start()  # at the step of that state

    def merge_average(self, average: nn.Module) -> None:
        self.site.merge_at_the_end(average)

    def merge(self) -> None:
        self.site.finish()

    def check_result(self) -> None:
        self.site.raise_if_cut_off()

    def summary(self, is_merged: bool, step: int, last: Mapping[str, Any]) -> dict[str, Any]:
        if self.site.was_stopped:
            return self.site.account.summary(False, step, last) | {"cut_off": None}
        return self.site.account.summary(is_merged and not self.site.cut_off, step, last)

    def closing_lines(self, step: int) -> Iterator[str]:
        if self.privacy is not None:
            yield f"privacy budget   {self.privacy}"
        if self.site.was_stopped:
            yield f"to continue      make a new join line, and start first a site that resumes its state of step {step}"
