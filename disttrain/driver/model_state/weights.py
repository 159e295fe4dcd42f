"""The interface between the driver and a model's weights, which lie in place, in a strategy's vector, or in FSDP's shards.

A strategy sees the trained parameters as the flat vector ``strategy.x [1, d]``. A strategy that only averages gradients never
reads it, and gets one without memory.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.driver.model_state.buffers import finalize_buffers
from disttrain.driver.model_state.copies import merge_average
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.worlds.world import CPU, World

LOADED_IN_THE_MIDDLE = (
    "weights were loaded in the middle of an elastic run, whose other workers would not have them: "
    "load them before attach() or prepare(), or after the last step"
)
NO_MORE_PARAMETERS = "an elastic run cannot train more parameters later: let all of them require gradients from the start"

Overwrite = Callable[[Callable[[], Tensor]], None]
"""The driver's ``overwrite_weights``, which writes a vector into the parameters."""


class ModelWeights:
    """The weights of ``module``, with which ``strategy`` has begun. The base class watches nothing, as after ``detach()``.

    In each step, the driver calls :meth:`begin_step`, :meth:`restore_memory`, :meth:`widen_if_needed`, :meth:`before_step`, the
    optimizer, and :meth:`after_step`. All methods run in the loop's thread, except those around an exchange. With shards, all
    processes of the worker must make the same calls.

    Attributes:
        parameters: the trained parameters, by name.
        ignored: the parameters that DDP was told to ignore. They stay each worker's own.
        world: the world for exchanges that do not enter the model.
        undo: removes all hooks, when :meth:`close` closes it.
    """

    is_whole = True
    """Whether this process holds the whole model."""

    def __init__(self, module: nn.Module, strategy: Strategy) -> None:
        self.module = module
        self.strategy = strategy
        self.world = strategy.world.side
        self.parameters: Mapping[str, nn.Parameter] = {}
        self.ignored: Sequence[Tensor] = ()
        self.undo = ExitStack()

    def register_optimizer(self, optimizer: Optimizer, wrappers: Collection[Optimizer]) -> None:
        """Begins to watch the ``optimizer``, and ``wrappers`` around it that may keep copies of the weights."""
        self.optimizer = optimizer

    def serve_a_script(self, also_exchanges: Callable[[int], bool]) -> bool:
        """Prepares for a user's loop, which may load weights, or end early. Returns whether such a worker makes further steps.

        ``also_exchanges`` returns for a step whether anything besides the strategy exchanges in it.
        """
        return False

    def close(self) -> "ModelWeights":
        """Removes all hooks. Returns the object that stands for the weights from now on."""
        self.undo.close()
        return self

    @property
    def worker(self) -> list[int]:
        """The rank and the number of workers, which a saved state must match."""
        return [int(self.world.positions[0]), self.world.size]

    @property
    def data_part(self) -> tuple[int, int]:
        """This process's index and the number of processes, for dividing one data set among fixed workers."""
        return self.world.rank, self.world.size

    @property
    def inside(self) -> World | None:
        """The world of this worker's processes, if it has several."""
        return None

    # --- passes and steps ----------------------------------------------------------------------------------------------------

    def accumulating(self) -> AbstractContextManager[None]:
        """Context in which backward does not reduce gradients among the processes that share these weights."""
        return nullcontext()

    def norm(self, gradients: list[Tensor]) -> Tensor:
        """Returns the Euclidean norm of the whole model's gradients; ``gradients`` are this process's."""
        return nn.utils.get_total_norm(gradients)

    def live(self) -> AbstractContextManager[None]:
        """Context in which the vector is up to date with the parameters. Its changes reach them at the end."""
        return nullcontext()

    def reshard(self) -> None:
        """Frees the whole parameters that a pass has left in a sharded module."""

    def loss_at_the_vector(self, closure: Callable[[], Tensor]) -> Tensor:
        """Returns this worker's loss with the weights in the vector, for a strategy that needs no gradients."""
        return closure()

    def begin_step(self, steps_made: int) -> None:
        """Raises a UserError if the script has done to the weights what this run cannot follow."""

    def restore_memory(self, has_ended: bool = False) -> None:
        """Notices what the script has done to the parameters. ``has_ended`` says that the loop has made its last step."""

    def widen_if_needed(self, step: int) -> bool:
        """Takes in the parameters that the optimizer has begun to train, or refuses them. Returns whether there were any."""
        return False

    def before_exchange(self, step: int) -> None:
        """Runs before the gradients of ``step`` leave, in backward or in the step, and perhaps in both."""

    def before_another_exchange(self) -> None:
        """Runs before a further backward pass of the same step sends, unless :meth:`have_some_ended`."""

    def have_some_ended(self) -> bool:
        """Returns whether a worker whose loop has ended takes part in this step. Ask after its first exchange."""
        return False

    def before_step(self, step: int) -> bool:
        """Calls the strategy's ``before_step``, and returns whether that lets the optimizer step."""
        return self.strategy.before_step()

    def after_step(self, step: int, advance: Callable[[], None]) -> None:
        """Calls ``advance``, in which the strategy may change its vector."""
        advance()

    def checks_drift_in(self, step: int) -> bool:
        return False

    def check_drift(self, step: int) -> None:
        """Checks that replicas are still equal, and waits for all workers."""

    def renew_copies(self) -> None:
        """Gives the optimizer's copies of the weights the present values."""

    # --- evaluating and ending -----------------------------------------------------------------------------------------------

    def are_the_result(self, has_all_steps: bool) -> bool:
        """Returns whether the module's own weights are to be exported, and not the strategy's, as after a load."""
        return False

    def holding(self, parameters: Tensor) -> AbstractContextManager[None]:
        """Context in which the module holds other ``parameters [1, d]``. What the script writes or loads inside it stays."""
        return nullcontext()

    def exporting(self) -> AbstractContextManager[None]:
        """Context inside :meth:`holding`, in which a ``state_dict()`` keeps the held weights after the module's own are back."""
        return nullcontext()

    def saving(self) -> AbstractContextManager[None]:
        """Context in which the module's ``state_dict()`` is only written to a file, and so needs no memory of a GPU."""
        return nullcontext()

    def overwriting(self) -> AbstractContextManager[None]:
        """Context in which the caller writes into the vector, between steps. The parameters follow."""
        return self.live()

    def keeping_loaded_weights(self) -> AbstractContextManager[None]:
        """Context around the last overwriting, after which weights that the script has loaded since its last step are back."""
        return nullcontext()

    def catch_up(self, steps: Callable[[], int], skip_step: Callable[[], None]) -> None:
        """Makes steps without gradients by ``skip_step``, until all workers have ended. ``steps`` counts the steps so far."""

    def merge(self, catch_up: Callable[[], None], overwrite_weights: Overwrite) -> None:
        """Gives the parameters the result: the strategy's, or weights that the script has loaded after its last step."""
        with self.keeping_loaded_weights():
            overwrite_weights(self.strategy.finish)

    def merge_in_a_step(self, overwrite_weights: Overwrite) -> None:
        """Gives the parameters and their copies the strategy's result, from which training may go on. All must call it."""
        self._write_result(overwrite_weights)
        with self.live():
            self.strategy.restart(self.strategy.x)
        self.merge_copies(self.world)

    def _write_result(self, overwrite_weights: Overwrite) -> None:
        overwrite_weights(self.strategy.finish)

    def undo_drift(self) -> None:
        """Gives replicas worker 0's parameters, if they differ."""

    def merge_buffers(self) -> None:
        """Gives all workers the same buffers, at the end."""
        own = {name: buffer[None] for name, buffer in self.module.named_buffers()}
        finalize_buffers(buffer_policy(self.strategy), self.module, own, self.world, None, on_all=True)

    def merge_copies(self, world: World, average: bool = True) -> None:
        """Gives the copies of the weights their mean over the workers of ``world``, or else the first worker's values."""

    def merge_average(self, average: nn.Module) -> None:
        """Makes a copy of the model, such as an average of its weights, equal on all workers."""
        merge_average(average, self.world, buffer_policy(self.strategy) == "average")

    def copy(self) -> Tensor:
        """Returns this process's trained weights in the host's memory, for :meth:`put_back`. Only elastic runs need that."""
        with self.live():
            return self.strategy.x.to(CPU, copy=True)

    def put_back(self, copy: Tensor, overwrite_weights: Overwrite) -> None:
        overwrite_weights(lambda: copy)

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def flushing(self) -> AbstractContextManager[None]:
        """Context in which the strategy brings its exchanges in flight into its state."""
        return nullcontext()

    def state(self) -> dict[str, Any]:
        """Returns the weights' entries in the driver's state."""
        return {}

    def prepare_restore(self, saved: dict[str, Any]) -> bool:
        """Trains the parameters and groups that the saved run has added. Returns whether there are more parameters now."""
        return False

    def restore(self, saved: dict[str, Any]) -> None:
        """Restores :meth:`state`, after the parameters. The restored weights do not count as a load by the script."""

    def completed(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Returns a ``state_dict`` of ``attach`` with what only another process of this worker has saved."""
        return state_dict

    def as_reals(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Converts the complex vectors that release 0.3.0 has saved."""
        return dict(states)

    def load_vector(self, parameters: Tensor) -> None:
        """Gives the module the saved ``parameters [1, d]``."""
        with self.live():
            self.strategy.x.copy_(parameters)

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Returns the optimizer's state dict, with plain tensors."""
        return optimizer.state_dict()

    def load_optimizer_state(self, optimizer: Optimizer, saved: dict[str, Any]) -> None:
        optimizer.load_state_dict(saved)
