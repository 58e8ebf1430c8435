"""Holds a script's connection to its run, from its first training until it exits."""

import atexit
import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from ._errors import if_script_joins, refused, warn
from ._runtime import _agreement, _exit, _opacus, _partition, _printed, _unrestored, _unseeded
from ._runtime._connection import Connection, ServerOptimizer, restarting
from ._runtime._imports import after_import
from ._runtime._launcher import Launcher, is_alone, launcher, on_append
from ._state import _local_tensors, _model_file, _random, _study_names, _tree
from ._state._evaluated_rows import EvaluatedRows, saved_rows
from ._state._layout import Flat
from ._state._progress import Loop
from ._state._replica import Kind, Replica
from ._state._tables import Tables, tables_file
from ._state._variables import Variables
from ._strategies import (
    Average,
    Gradients,
    LateValidation,
    PrivateSite,
    PrivateWorker,
    Site,
    Skipped,
    Strategy,
    Updates,
)
from ._strategies.base import STATE_DICT_FILE
from ._strategies.checkpoint import FINAL_STATE_FILE
from ._strategies.milestones import Validation
from ._windlass import Refused, RunEnded, WindlassError

_STRATEGIES: dict[str, type[Strategy]] = {"average": Average, "updates": Updates, "gradients": Gradients}


class Driver:
    """The way in which a script takes part in its run. By default, it calls a `join` function."""

    # Whether the script has opened a process group over the servers.
    is_rank = False
    # Whether it is such a rank, but need not wait for the others in every step.
    has_local_gradients = False

    def check_call(self, function: str) -> None:
        """Raises `Refused` if the script cannot use this function of the package."""

    def join_if_ready(self) -> None:
        """Joins the run on behalf of an unmodified script, if that has built a new model."""

    def log(self, metrics: dict[str, float]) -> None:
        """Reports custom metrics."""
        if (strategy := session.current) is not None:
            strategy.replica.wait_for_steps()
            strategy.log(metrics)
        elif session.client_log is not None:
            session.client_log(metrics)
        elif (strategy := session.latest) is not None and not strategy.launcher.is_private:
            # The script evaluates its final model. If the run has ended meanwhile, that is no error.
            with contextlib.suppress(RunEnded):
                strategy.log(metrics)

    def log_validation(self, validation: Validation) -> None:
        """Reports the result of a trainer's validation."""
        if (strategy := session.latest) is not None:
            strategy.replica.wait_for_steps()
            strategy.log_validation(validation)

    def await_epoch(self, is_last: bool) -> None:
        """Called by a trainer after the last step of an epoch or of its training, before it validates."""
        if (strategy := session.current) is not None:
            strategy.await_epoch(is_last)

    def rank_iterations(self, loop: Loop) -> Iterator[int]:
        """Runs a loop of `windlass.epochs` or `windlass.steps` for a rank, which resumes by its own code."""
        return iter(range(loop.count or 0))

    def deactivate(self) -> None:
        """Called before another driver takes over."""


D = TypeVar("D", bound=Driver)


class Session:
    """A script's connection, its latest training, and its one active driver."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.connection: Connection | None = None
        self.latest: Strategy | None = None
        # Where metrics go while a function trains a federated client, for which there is no strategy.
        self.client_log: Callable[[dict[str, float]], None] | None = None

    @property
    def current(self) -> Strategy | None:
        """The strategy of the training in progress."""
        return None if self.latest is None or self.latest.is_finished else self.latest

    def activate(self, kind: type[D], *args: Any) -> D:
        """Replaces the driver with `kind(*args)`. Raises `Refused` if the two cannot be combined."""
        self.driver.check_call("torch.join")
        if kind.is_rank and self.latest is not None:
            raise refused(
                "the script opens a process group after Windlass has begun to train its model",
                hint="call init_process_group() first, and remove any call to windlass.torch.join()",
            )
        self.driver.deactivate()
        self.driver = driver = kind(*args)
        return driver


session = Session()


class _Declaration(NamedTuple):
    """The arguments of `begin` with which the first training joins the run."""

    share: str
    examples: int
    evaluate: Callable[[], Any] | None
    validate: Callable[[], Any] | None
    optimizer: ServerOptimizer | None


def begin(
    replica: Replica,
    share: str,
    *,
    examples: int = 0,
    own_examples: int = 0,
    evaluate: Callable[[], Any] | None = None,
    validate: Callable[[], Any] | None = None,
    optimizer: ServerOptimizer | None = None,
    resume: bool = True,
    local: _local_tensors.Patterns = (),
) -> Strategy:
    """Begins a training, and gives the replica the run's tensors. The previous training is finished first.

    The script must be running under the launcher. In the evaluator process, this does not return.

    Args:
        replica: This worker's model.
        share: The strategy, from `_strategies.choose`.
        examples: The examples in one epoch of all workers, or 0 if unknown.
        own_examples: In federated modes, the examples after which this worker's round ends. It is 0 if
            the adapter calls `Strategy.end_epoch`.
        evaluate: Evaluates the replica, after the parameters to evaluate have been written into it.
        validate: Evaluates the replica on held-out data, whenever it holds a new global model.
        optimizer: What the servers run, if `share` is "gradients".
        resume: Whether completed work is skipped after a restart.
        local: Patterns for the names of the tensors that stay with this worker.
    """
    session.driver.check_call("join")
    link = launcher()
    assert link is not None
    if link.is_site and session.latest is not None:
        raise refused(
            "a site can train only once, since the rounds of its study continue for the other sites",
            hint="use a single join() or fit(), and run any further training in a new study",
        )
    if link.is_site and evaluate is not None:
        evaluate = None
        warn(
            "ignored-argument",
            "evaluate= has no effect in a study",
            hint="pass validate= instead, which also works in a rehearsal and in a comparison",
        )
    if validate is not None and not link.is_federated:
        validate = None
        warn(
            "ignored-argument",
            f"validate= has no effect with `--mode {link.mode}`",
            hint="pass evaluate= for this mode",
        )
    _select_local(link, replica, local, evaluates=evaluate is not None)
    if link.study_variables:
        replica.study_names = _study_names.match(replica, link.study_variables)
    if (previous := session.current) is not None:
        previous.finish()
    _unseeded.separate()
    declaration = _Declaration(share, examples, evaluate, validate, optimizer)
    with replica.caching_reads():
        strategy = session.latest = _next_strategy(link, replica, declaration, resume)
        strategy.epoch_examples, strategy.validate = own_examples, validate
        _agreement.compare(link)
        strategy.begin()
    _agreement.compare(link)
    return strategy


def _select_local(
    link: Launcher, replica: Replica, patterns: _local_tensors.Patterns, evaluates: bool
) -> None:
    if session.latest is not None and (patterns or session.latest.replica.local):
        raise refused("a script that uses local= can train only once", hint="use a single join() or fit()")
    if patterns:
        if not link.is_federated:
            raise refused(
                f"local= requires a federated mode, but the run uses `--mode {link.mode}`",
                hint="use `--mode fedavg`, or remove local=",
            )
        if evaluates:
            raise refused(
                "evaluate= needs the whole model, but local= keeps a part of it on the workers",
                hint="pass validate= instead, which each worker calls on its own model",
            )
        replica.local = _local_tensors.matching(replica, patterns)
    # A description retains the initial values of `buffers="own"`, so that the organizer's model loads.
    if link.is_site and not link.is_described:
        replica.local = _local_tensors.unshared(replica)


def _next_strategy(link: Launcher, replica: Replica, declaration: _Declaration, resume: bool) -> Strategy:
    if link.models_to_validate:
        return LateValidation(link, replica)
    kind = Site if link.is_site else _STRATEGIES[declaration.share]
    if link.has_client_privacy:
        kind = PrivateSite if link.is_site else PrivateWorker
    if (connection := session.connection) is None:
        connection, starting_digest = _connect(link, replica, declaration)
        session.connection = connection
        kind.load_restart_point(connection, starting_digest, resume)
    elif (declaration.share, declaration.optimizer) != (connection.share, connection.optimizer):
        raise refused(
            "a later training needs another strategy, or another optimizer on the servers, than the first",
            hint=if_script_joins('pass share="updates" to every join()', otherwise="add `--sync-every 1`"),
        )
    training = 0 if session.latest is None else session.latest.progress.training + 1
    if training > 0 and link.has_client_privacy:
        raise refused(
            "`--dp-clip` does not support a second training, which would start from one worker's weights",
            hint="start another run with `--init-from RUN`",
        )
    is_skipped = connection.is_stopped or training < connection.resumed_training
    return (Skipped if is_skipped else kind)(connection, replica, training)


def _connect(link: Launcher, replica: Replica, declaration: _Declaration) -> tuple[Connection, str]:
    """Also returns the digest of the weights that the script has started with."""
    share, examples, evaluate, validate, optimizer = declaration
    variables = Variables(replica, share)
    starting_digest, untrained = (replica.digest(), "") if share == "average" else variables.digests(replica)
    starting_digest += replica.tables.digest()
    if link.init_from is not None:
        _load_initial_model(link, replica, variables, Path(link.init_from))
        untrained = untrained and variables.digests(replica)[1]
    if link.is_evaluator:
        _serve_evaluations(link, replica, variables, evaluate)
    state = {"tensors": variables.remainder(replica), "init_from": link.init_from, "digest": starting_digest}
    final_state = link.directory / FINAL_STATE_FILE
    if link.extends and final_state.exists():
        state = _tree.loads(final_state.read_bytes()) | {"tensors": state["tensors"]}
    initial_tables = "a model file" if link.init_from else replica.tables.digest()
    if replica.tables:
        state["tables"] = initial_tables
    options: dict[str, Any] = {"share": share, "examples": examples, "dtypes": variables.dtypes}
    options |= {"evaluates": evaluate is not None, "validates": validate is not None}
    options["host_bytes"] = replica.host_bytes(runs_optimizer=share != "gradients")._asdict()
    if optimizer is not None:
        options["optimizer"] = optimizer.spec
    if share != "average":
        options["frozen"] = [name for name in replica.names_of(Kind.FROZEN) if name in variables.places]
        options["updates"] = _update_rules(variables, optimizer, options["frozen"])
    if link.is_described:
        options["saved"] = _save_other_tensors(link, replica, variables)
    with _initial_tables_file(link, replica.tables) as file:
        options |= {"tables": replica.tables.declared(), "tables_file": file}
        client = link.join(
            variables.declared, variables.pieces(replica), untrained, _tree.dumps(state), **options
        )
    if replica.tables:
        replica.tables.connect(restarting(client.tables(), link), share == "average" and link.rank == 0)
    _exit.on_error = _start_over_if_skipping
    atexit.register(_leave, os.getpid())
    connection = Connection(link, client, variables, share, optimizer)
    connection.initial_tables = initial_tables
    connection.watch_run()
    return connection, starting_digest


@contextlib.contextmanager
def _initial_tables_file(link: Launcher, tables: Tables) -> Iterator[str | None]:
    """Provides the file that the servers' embedding tables start from, if the launcher needs one."""
    if not (tables and link.sends_parameters):
        yield None
    elif link.init_from is not None:
        # To extend a run, the launcher gives the script a copy of the result, but not of its tables.
        yield str(tables_file(link.directory / "model.safetensors" if link.extends else Path(link.init_from)))
    else:
        file = link.scratch / f"tables-{os.getpid()}.safetensors"
        _model_file.write(file, tables.tensors())
        yield str(file)
        file.unlink()


def _save_other_tensors(link: Launcher, replica: Replica, variables: Variables) -> dict[str, str]:
    """Writes the part of the model file that a server does not train. Returns the variables of the rest."""
    saved = {key: name for key, name in replica.saved_names().items() if name in variables.places}
    _model_file.save(link.directory / STATE_DICT_FILE, replica, without=saved | replica.local_keys())
    return saved


def _load_initial_model(link: Launcher, replica: Replica, variables: Variables, path: Path) -> None:
    try:
        _model_file.load_into(replica, path, variables.names)
    except Refused:
        if link.extends:
            # The launcher rejects this declaration, and says how the model differs from the run's.
            link.join(variables.declared, variables.pieces(replica), "another model", share=link.share)
        raise


def _update_rules(
    variables: Variables, optimizer: ServerOptimizer | None, frozen: list[str]
) -> list[dict[str, Any]]:
    """Returns how the servers update each variable, or nothing if they update all in the same way."""
    settings = {name: {"rate": 1.0, "weight_decay": 0.0} for name in frozen}
    settings |= {} if optimizer is None else optimizer.settings
    rules = [
        {"by": "change"}
        if name in variables.statistics
        else {"by": "optimizer", **settings.get(name, {"rate": 1.0})}
        for name in variables.names
    ]
    return [] if not (variables.statistics or frozen) and all(rule == rules[0] for rule in rules) else rules


def _serve_evaluations(
    link: Launcher, replica: Replica, variables: Variables, evaluate: Callable[[], Any] | None
) -> None:
    if evaluate is None:
        raise refused(
            "only some processes passed evaluate= to join()", hint="pass it on every rank or on none"
        )

    def evaluate_snapshot(flat: Flat) -> Any:
        replica.write(variables.views(flat.copy()))
        if replica.tables:
            replica.tables.read_from(_rows_to_evaluate(link, replica.tables))
        return evaluate()

    link.serve_evaluations(variables.declared, variables.empty(), evaluate_snapshot)


def _rows_to_evaluate(link: Launcher, tables: Tables) -> EvaluatedRows:
    """The servers have the rows of a snapshot. They have exited when the final model is evaluated."""
    declared = tables.declared()
    if not link.has_snapshot_rows:
        return saved_rows(_model_file.read(tables_file(link.directory / "model.safetensors")), declared)
    dims = [settings["dim"] for settings in declared]
    return EvaluatedRows(lambda wanted: link.lookup_snapshot(wanted, dims))


def _start_over_if_skipping(error: str) -> None:
    """Skipped epochs are empty, which scripts do not expect: a mean loss, for example, divides by zero."""
    if (connection := session.connection) is not None and connection.is_skipping:
        connection.start_over(f"the script failed while it skipped completed work ({error})")
    if (strategy := session.current) is not None and strategy.progress.follows_empty_epoch:
        strategy.connection.start_over(
            f"the script failed after it resumed at the end of an epoch ({error})",
            hint="make the code after the batches work for an epoch without any",
        )


def _leave(process: int) -> None:
    """Finishes the last training and leaves the run. The other workers wait until this has happened."""
    connection = session.connection
    # Without its launcher, a worker leaves like any failed node. Aborting would end the run for the others.
    if connection is None or os.getpid() != process or connection.launcher.is_gone or connection.has_left:
        return
    try:
        if (strategy := session.current) is not None and _exit.failure is not None:
            return connection.abort(_exit.failure)
        if strategy is not None:
            strategy.finish_after_script()
        _start_over_if_skipping("it exited")
        if connection.launcher.partition not in ("iid", "own") and not _partition.is_applied:
            raise refused(
                f"`--partition {connection.launcher.partition}` had no effect on this script",
                hint=if_script_joins(
                    "partition the data with windlass.shard(), or pass a DataLoader to join()",
                    otherwise="partition the data with windlass.shard()",
                ),
            )
        connection.leave()
    except WindlassError as error:
        print(f"error: {error}", file=sys.stderr)
        with contextlib.suppress(WindlassError):
            connection.abort(str(error))


def log(**metrics: float) -> None:
    """Reports custom metrics to `windlass top`, TensorBoard (as `train/NAME`) and the run's `events.jsonl`.

    `windlass compare` ranks the modes by the accuracy or the loss that rank 0 logs. `log` does nothing
    without the launcher, or before the script has joined.

    Args:
        **metrics: Numbers by name.

    Raises:
        RunEnded: If the run has failed or the servers cannot be reached.

    Example:
        windlass.log(reward=12.5, grad_norm=0.3)
    """
    session.driver.log({name: float(value) for name, value in metrics.items()})


if not is_alone() and not _random.is_in_loader_process():
    _random.seed_unseeded_builtins()
    after_import("torch", lambda _: _random.seed_unseeded_torch())
    _opacus.install()
    _printed.follow()
    _unrestored.watch_appends(on_append)
