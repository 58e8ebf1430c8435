"""What the launcher tells a script about its run. cli/src/launcher/script/hello.rs is the other side."""

import dataclasses
from pathlib import Path


@dataclasses.dataclass(frozen=True, eq=False)
class Hello:
    """The launcher's first message."""

    rank: int
    size: int
    seed: int
    mode: str
    is_evaluator: bool
    # --sync-every, as either a number of steps or a time.
    every_steps: int | None
    every_seconds: int | None
    # Whether the run uses --in-flight 2.
    syncs_in_background: bool
    # The epochs of a federated round, unless the run uses --sync-every.
    local_epochs: int
    # For a site, the names of its study's variables, in order.
    study_variables: list[str]
    # The run directory, where a worker saves the state that it needs after a restart.
    directory: Path
    # Where the workers tell each other about the script's files, if each has a launcher of its own.
    journal_directory: str | None
    # The name of the run directory in the user's command.
    directory_name: str
    # A site's top directory, which all runs of its study share.
    site_directory: str | None
    # The round and the file of each model of a complete run, if a site only validates those.
    models_to_validate: list[tuple[int, str]]
    # Where a site of a federation saves the final model, if it does not share rank 0's directory.
    model_copy: str | None
    # In fedbuff and fedasync, `windlass compare` limits the updates of all clients to those of fedavg.
    client_updates: int | None
    # Whether the run is part of `windlass compare`.
    is_compared: bool
    # The strategy of a run that resumes.
    share: str | None
    # The setting that rules out averaging gradients, if there is one.
    averaging_obstacle: str | None
    partition: str
    # The number of data partitions. It exceeds `size` if more workers may join.
    clients: int
    # Whether the run uses --dp-clip.
    has_client_privacy: bool
    is_compressed: bool
    # False with --no-overlap.
    overlaps: bool
    # "required" with --overlap, "if_possible" under `windlass compare`, and otherwise "if_script_asks".
    overlap_request: str
    # Whether the run uses --balance.
    balances: bool
    keeps_checkpoints: bool
    # Whether every push waits for one from each other worker.
    is_lockstep: bool
    # The model of --init-from, or the result of a finished run that this launch extends.
    init_from: str | None
    extends: bool
    # Whether this script has found that it cannot skip completed work.
    starts_over: bool
    # What torchrun would report about this node and this process.
    local_rank: int
    local_size: int
    restarts: int
    restarts_max: int
    name: str
    # The node's GPUs, if this worker sees only some of them.
    all_gpus: str | None
    # The number of GPUs that a script with a process group sees, and the ordinal of this worker's own.
    gpu_count: int
    gpu_ordinal: int
    # Whether the run may start from the parameters of this process.
    sends_parameters: bool
    # Whether this process is a site of a study.
    is_site: bool
    # Whether the launcher can pool means before training.
    pools_setup: bool
    # The fewest rows whose statistics may leave a site.
    rows_min: int
    # The names that a site's script must declare.
    classes: list[str]
    features: list[str]
    # Whether this worker has a launcher of its own, under `windlass join`.
    is_node: bool
    # Whether a restart that the user has not asked for must leave the result unchanged.
    recovers_exactly: bool

    @property
    def must_resume_exactly(self) -> bool:
        """Whether this process comes from such a restart."""
        return self.recovers_exactly and self.restarts > 0 and not self.starts_over

    @property
    def workers_per_gpu(self) -> int:
        """The most workers that share one of this node's GPUs."""
        gpus = max(self.gpu_count, 1) if self.all_gpus is None else len(self.all_gpus.split(","))
        return -(-self.local_size // gpus)

    @property
    def is_federated(self) -> bool:
        """Whether each worker trains as a federated client."""
        return self.mode in ("fedavg", "fedbuff", "fedasync")

    @property
    def takes_local_steps(self) -> bool:
        """Whether the run uses --sync-every."""
        return self.every_steps is not None or self.every_seconds is not None

    @property
    def has_epoch_rounds(self) -> bool:
        """Whether the run is federated, and its rounds consist of whole epochs."""
        return self.is_federated and not self.takes_local_steps
