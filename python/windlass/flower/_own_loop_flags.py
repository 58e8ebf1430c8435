"""Rejects the flags that would have no effect on an app with its own loop."""

import tomllib
from pathlib import Path

from .._errors import refused
from .._runtime._launcher import Launcher
from ._plan import PLAN_FILE

_AGGREGATES = "the ServerApp aggregates the clients' exact replies itself, so omit the flag"
_SELECTS = "the ServerApp selects its clients and waits for them itself, so omit the flag"
_EVALUATES = "the ServerApp evaluates its own model, so omit the flag"
_SAVES = "the ServerApp saves and loads its own model, so omit the flag"
_BYPASSES = "its messages do not pass through the parameter servers, so omit the flag"
_EVALUATE_NEVER = (1 << 63) - 1
# The run directory has this file with `--checkpoints`.
_CHECKPOINT_LOCATION_FILE = "checkpoints.location"


def check_launch(connection: Launcher) -> None:
    """Checks what a worker knows before it joins."""
    _reject_first(
        ("`windlass compare`", connection.is_compared, "Windlass sees no metrics, so use `windlass flower`"),
        ("`--dp-clip`", connection.has_client_privacy, _AGGREGATES),
        ("`--init-from`", connection.init_from is not None, _SAVES),
        ("`--membership elastic`", connection.is_elastic, "clients stay on their worker, so omit the flag"),
        ("`--no-overlap`", not connection.overlaps, _BYPASSES),
    )


def check_plan(run_directory: Path) -> None:
    """Checks that the settings of the servers are their defaults."""
    plan = tomllib.loads((run_directory / PLAN_FILE).read_text())
    mode, schedule, cluster, emulation = (
        plan[key] for key in ("mode", "schedule", "cluster", "heterogeneity")
    )
    codecs, aggregation, clients = (
        plan.get("codecs", {}),
        plan.get("aggregation", {}),
        plan["clients"]["count"],
    )
    _reject_first(
        ("`--weight-max`", "weight_max" in aggregation, _AGGREGATES),
        ("`--aggregate`", bool(aggregation) or "aggregator" in plan, _AGGREGATES),
        ("`--optimizer`", plan["optimizer"]["name"] != "sgd", _AGGREGATES),
        ("`--weight-decay`", plan["optimizer"].get("weight_decay") != 0, _AGGREGATES),
        ("`--lr`", schedule["rate"] != 1, _AGGREGATES),
        ("`--schedule`", schedule["shape"]["name"] != "constant", _AGGREGATES),
        ("`--warmup`", schedule["warm_up"] != 0, _AGGREGATES),
        ("`--fraction` or `--cohort`", mode["cohort"] != clients, _SELECTS),
        ("`--sampler`", mode["sampler"]["name"] != "uniform", _SELECTS),
        ("`--client-weighting`", mode["weights"] != "examples", _AGGREGATES),
        ("`--round-deadline`", "deadline_ms" in mode, _SELECTS),
        ("`--straggler-work`", mode["local"]["straggler_work"] != "kept", _SELECTS),
        ("`--quorum`", mode["quorum"] != clients, _SELECTS),
        ("`--sync-every`", "interval" in plan["training"], _SELECTS),
        ("`--metric`", "metric" in plan, _EVALUATES),
        ("`--evaluate-every`", plan["training"]["evaluate_every"] != _EVALUATE_NEVER, _EVALUATES),
        ("`--checkpoint-every`", "adaptive" not in plan["checkpoints"], _SAVES),
        ("`--keep`", plan["checkpoints"]["keep"] != 2, _SAVES),
        ("`--checkpoints`", (run_directory / _CHECKPOINT_LOCATION_FILE).exists(), _SAVES),
        ("`--push-codec`", codecs.get("push", "f32") != "f32", _BYPASSES),
        ("`--pull-codec`", codecs.get("pull", "f32") != "f32", _BYPASSES),
        ("`--replicas`", "replicas" in cluster, _BYPASSES),
        ("`--slow-workers`", emulation["slow_workers"] != 0, _BYPASSES),
        ("`--step-time`", "step_time" in emulation, _BYPASSES),
        ("`--link-rate`", "link_rate" in emulation, _BYPASSES),
        ("`--link-latency`", "link_latency" in emulation, _BYPASSES),
        ("`--server-link-rate`", "server_link_rate" in emulation, _BYPASSES),
    )


def _reject_first(*settings: tuple[str, bool, str]) -> None:
    for name, is_set, hint in settings:
        if is_set:
            problem = f"{name} cannot be used with a Flower app that has its own loop or a `server_fn`"
            raise refused(problem, hint=hint)
