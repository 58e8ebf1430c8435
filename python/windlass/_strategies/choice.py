"""Chooses the strategy for a script's model and the launcher's flags."""

from .._errors import if_script_joins, refused
from .._runtime._launcher import Launcher

USE_IN_FLIGHT = "remove `--overlap`; a new run in async or ssp can hide the exchange with `--in-flight 2`"


def use_updates() -> str:
    """Returns the hint for a script whose optimizer cannot run on the servers."""
    remedy = if_script_joins('pass share="updates" to join()', otherwise="add `--sync-every 1`")
    return f"{remedy}, which runs the optimizer on each worker"


def choose(
    launcher: Launcher,
    requested: str = "auto",
    *,
    average_obstacle: str | None,
    gradients_obstacle: str | None,
    overlap_obstacle: str | None = "it requires a PyTorch script",
    prefers_gradients: bool = False,
) -> str:
    """Returns "average", "gradients" or "updates".

    Args:
        launcher: The connection to the launcher.
        requested: The script's `share=`.
        average_obstacle: Why the script cannot average its gradients, or None if it can.
        gradients_obstacle: Why the servers cannot run the script's optimizer, or None if they can.
        overlap_obstacle: Why gradients cannot be pushed during the backward pass, or None if they can.
        prefers_gradients: Whether the script has embedding tables, or has asked to overlap its pushes.

    Raises:
        Refused: If the requested strategy, or that of a run that resumes, or `--overlap` is impossible.
    """
    if launcher.averaging_obstacle is not None:
        average_obstacle = f"the run uses {launcher.averaging_obstacle}"
    if launcher.takes_local_steps or launcher.is_federated:
        flag = "--sync-every" if launcher.takes_local_steps else f"--mode {launcher.mode}"
        gradients_obstacle = f"with `{flag}`, workers send updates"
    obstacles = {"average": average_obstacle, "gradients": gradients_obstacle, "updates": None}
    if requested != "auto" and requested not in obstacles:
        raise refused(
            f"join() got share={requested!r}", hint='use "auto", "average", "gradients" or "updates"'
        )
    share = launcher.share if requested == "auto" else requested
    if launcher.overlap_request == "required":
        other_share = 'the script uses share="updates"' if share == "updates" else None
        if obstacle := overlap_obstacle or gradients_obstacle or other_share:
            raise refused(f"`--overlap` is not possible: {obstacle}", hint=USE_IN_FLIGHT)
    if share is None:
        needs_servers = prefers_gradients or launcher.overlap_request == "required"
        if launcher.mode in ("async", "ssp") and not needs_servers:
            # One optimizer on the servers is far less robust to staleness than one on each worker.
            return "updates"
        return next(name for name, obstacle in obstacles.items() if obstacle is None)
    if (obstacle := obstacles[share]) is not None:
        hint = f'remove share="{share}" from join()' if requested == share else "start a new run"
        raise refused(f'share="{share}" is not possible: {obstacle}', hint=hint)
    return share
