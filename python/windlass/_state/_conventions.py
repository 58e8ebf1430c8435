"""Holds the rules that a resumed run retains from the version of Windlass that began it."""

import dataclasses


@dataclasses.dataclass
class Conventions:
    """The launcher derives these from the plan. All are false in a new run."""

    # The servers store no frozen parameters, however few there are.
    omits_all_frozen: bool = False
    # Tensors without elements are variables too.
    stores_empty_tensors: bool = False
    # The integer arrays of `windlass.join` are parameters.
    trains_integers: bool = False
    # The names of tensors include the prefix of `torch.compile`.
    retains_compiled_prefix: bool = False
    # The plan does not store its strategy, which a stricter rule for the servers' optimizers has chosen.
    has_fewer_server_optimizers: bool = False
    # A round of `--sync-every` does not end with an epoch, and the step of each optimizer counts.
    counts_rounds_by_steps_alone: bool = False
    # The workers of an unedited script have their own losses and generators, and count only their own steps.
    leaves_workers_apart: bool = False


# Those of this process's run, once it has connected to the launcher.
conventions = Conventions()
