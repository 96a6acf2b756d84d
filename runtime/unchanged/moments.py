"""Gives an unchanged script's ``state_dict()`` the state of DDP, under AsGrad or MoTEF."""

from collections.abc import Callable, Mapping

from torch import Tensor
from torch.optim import SGD, Optimizer

from offbeat.runtime.distributed.steppers.changed_steps import ChangedSteps
from offbeat.workers.work.optimizers.moments import DDP, State, convert_states


class MomentScale:
    """Keeps an ``optimizer`` in its method's scale until ``close``, and its state dicts in DDP's.

    Args:
        optimizer: The script's optimiser, whose state is DDP's.
        steps: Takes its steps for the method.
        read_momenta: Returns MoTEF's average of the gradients by parameter; nothing for AsGrad.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        steps: ChangedSteps,
        read_momenta: Callable[[], Mapping[Tensor, Tensor]],
    ) -> None:
        self._optimizer = optimizer
        self._steps = steps
        self._read_momenta = read_momenta
        steps.adopt_ddp_state(optimizer)
        self._hooks = [
            optimizer.register_state_dict_post_hook(self._write_ddp_state),
            optimizer.register_load_state_dict_post_hook(steps.adopt_ddp_state),
        ]

    def _write_ddp_state(self, optimizer: Optimizer, state_dict: State) -> None:
        states = self._convert_to_ddp()
        for group, saved in zip(optimizer.param_groups, state_dict["param_groups"], strict=True):
            pairs = zip(group["params"], saved["params"], strict=True)
            state_dict["state"].update({index: states[p] for p, index in pairs if p in states})

    def close(self) -> None:
        """Leave the optimiser with DDP's state."""
        self._optimizer.state.update(self._convert_to_ddp())
        for hook in self._hooks:
            hook.remove()

    def _convert_to_ddp(self) -> dict[Tensor, State]:
        optimizer = self._optimizer
        states = convert_states(optimizer, self._steps.find_changes(optimizer), DDP)
        momenta = self._read_momenta() if isinstance(optimizer, SGD) else {}
        for group in optimizer.param_groups:
            for p in group["params"]:
                if p in momenta and group["momentum"]:
                    gain = (1 - group["dampening"]) / (1 - group["momentum"])
                    states[p] = {"momentum_buffer": (gain * momenta[p]).detach().to(p)}
        return states
