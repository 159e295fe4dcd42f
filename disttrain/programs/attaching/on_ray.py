"""Brings ``disttrain attach`` into the workers of a Ray program, and their closing lines back to its driver.

Ray starts its workers outside the command, so the instructions travel in the job's ``runtime_env``. It ends them without notice,
so they leave their lines in Ray's key-value store after every step. This file does not import torch, which a driver may lack.
"""

import os
import shlex
import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.log import at_any_level, logger
from disttrain.programs.attaching.instructions import Instructions
from disttrain.programs.attaching.startup import sitecustomize

NAMESPACE = "disttrain"
RAYS_OWN = "_ray_internal"
"""Begins the namespace of the drivers that Ray starts for itself."""
UNREACHED = (
    "Ray's actor {actor} on {host} runs without disttrain, so nothing that it trains gets a strategy. Install disttrain in that "
    "actor's environment, and on its host as {package}; or put the same `disttrain attach` before that host's `ray start`"
)
UNTIL_RAY_STOPS = (
    "all Ray programs on this host get the strategy until `ray stop`. For the closing lines, put the same command before the "
    "program's driver too, or submit that as a job"
)


class OnRay:
    """The wrappers of Ray's functions. Each gets the original first. `startup/` installs them."""

    def __init__(self, instructions: Instructions) -> None:
        self._instructions = instructions
        self._job: str | None = None  # if this process is a program's driver
        self._has_warned = False

    def start_ray_node(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """A node's workers inherit the instructions. Under ``ray start``, they outlive the command."""
        if "ray.scripts.scripts" in sys.modules:
            logger.info(UNTIL_RAY_STOPS)
            self._instructions.leave_a_receipt()
        return original(*args, **kwargs)

    def submit_ray_job(self, original: Callable[..., str], client: Any, /, *, entrypoint: str, **options: Any) -> str:
        """Moves the command onto the cluster, where disttrain may lie in another folder."""
        if self._instructions.joins:
            raise UserError("--join does not reach a job of Ray: put `disttrain attach` into the job, after `ray job submit --`")
        command = shlex.join(["disttrain", "attach", *self._instructions.overrides, "sh", "-c", entrypoint])
        self._instructions.leave_a_receipt()
        return original(client, entrypoint=f'PATH="$PATH":{shlex.quote(os.path.dirname(sys.executable))} {command}', **options)

    def connect_to_ray(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Runs when Ray has merged the ``runtime_env`` of ``ray.init`` with that of a submitted job, which may not overlap."""
        import ray
        from ray.experimental.internal_kv import _internal_kv_put

        if kwargs.get("mode") != ray.SCRIPT_MODE or (kwargs.get("namespace") or "").startswith(RAYS_OWN):
            original(*args, **kwargs)
            return
        config = kwargs["job_config"] = kwargs.get("job_config") or ray.job_config.JobConfig()
        config.set_runtime_env(self._with_instructions(config.runtime_env or {}))
        original(*args, **kwargs)
        self._job = ray.get_runtime_context().get_job_id()
        _internal_kv_put(self._job, "", namespace=NAMESPACE)

    def create_ray_actor(self, original: Callable[..., Any], kind: Any, /, *args: Any, **options: Any) -> Any:
        """An actor's own ``PYTHONPATH`` would replace the job's. Its first task asks whether disttrain has arrived."""
        if "PYTHONPATH" in ((options.get("runtime_env") or {}).get("env_vars") or {}):
            options["runtime_env"] = self._with_instructions(options["runtime_env"])
        actor = original(kind, *args, **options)
        described = kind.__ray_metadata__
        is_rays_own = described.actor_creation_function_descriptor.module_name.startswith("ray.")
        if not is_rays_own and hasattr(actor, "__ray_call__"):  # Ray Client's handles lack it
            answer = actor.__ray_call__.remote(_question()).future()
            answer.add_done_callback(partial(self._warn_if_unreached, described.class_name))
        return actor

    def _with_instructions(self, runtime_env: dict[str, Any]) -> dict[str, Any]:
        variables = dict(runtime_env.get("env_vars") or {})
        variables["PYTHONPATH"] = self._instructions.before(variables.get("PYTHONPATH", "${PYTHONPATH}"))  # the node's own
        return type(runtime_env)(**{**runtime_env, "env_vars": variables})  # a dict, or Ray's RuntimeEnv

    def _warn_if_unreached(self, actor: str, answer: Future[str | None]) -> None:
        """Runs in a thread of Ray. The program itself learns of an actor that has died."""
        if not self._has_warned and answer.exception() is None and (host := answer.result()):
            self._has_warned = True
            logger.warning(UNREACHED.format(actor=actor, host=host, package=disttrain.__path__[0]))

    def leave_ray(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Prints the workers' closing lines, after Ray has passed on the last of their output."""
        from ray.experimental.internal_kv import _internal_kv_del, _internal_kv_get, _internal_kv_list

        job, self._job = self._job, None
        texts = []
        if job is not None:
            texts = [
                _internal_kv_get(key, namespace=NAMESPACE) for key in sorted(_internal_kv_list(f"{job}/", namespace=NAMESPACE))
            ]
            _internal_kv_del(job, del_by_prefix=True, namespace=NAMESPACE)
        original(*args, **kwargs)
        with at_any_level():
            for line in b"\n".join(texts).decode().splitlines():
                logger.info("%s", line)
        if texts:
            self._instructions.leave_a_receipt()


def _question() -> Callable[[Any], str | None]:
    """Returns a function that travels as code, because its actor may lack disttrain. It then answers with its host's name."""
    mark = sitecustomize.MARK

    def host_if_unreached(_: Any) -> str | None:
        import socket
        import sys

        startup: Any = sys.modules.get("sitecustomize")
        has_arrived = getattr(startup, "MARK", None) == mark and startup._has_disttrain()
        return None if has_arrived else socket.gethostname()

    return host_if_unreached


def driver_of_this_worker() -> Callable[[list[str]], None] | None:
    """Returns a function that replaces this Ray worker's closing lines; None unless its driver will print them."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return None
    from ray.experimental.internal_kv import _internal_kv_exists, _internal_kv_put

    context = ray.get_runtime_context()
    job = context.get_job_id()
    if not _internal_kv_exists(job, namespace=NAMESPACE):
        return None
    name = (
        f"Ray's actor {context.current_actor._ray_actor_creation_function_descriptor.class_name}"
        if context.get_actor_id()
        else "a task of Ray"
    )
    key = f"{job}/{name}/{context.get_worker_id()}"

    def leave(lines: list[str]) -> None:
        _internal_kv_put(key, "\n".join([f"in {name}:", *lines]), namespace=NAMESPACE)

    return leave
