"""Words the refusals of a site's script, or of one with `validate=`, that does not say where rounds end."""

from .._errors import refused
from .._runtime._launcher import Launcher
from .._runtime._plain_loops import loop_around_rounds, outermost_loop
from .._windlass import Refused


def _subject(link: Launcher) -> str:
    return "a site" if link.is_private else "a script that passes validate="


def plain_loop(link: Launcher) -> Refused:
    """Returns the error for a step outside `windlass.epochs`, `windlass.steps` and a trainer."""
    problem = (
        f"{_subject(link)} sends its update at the end of the body of windlass.epochs() or windlass.steps(), "
        "but the script trains outside such a loop"
    )
    place, line = outermost_loop() or ("", "")
    if "windlass.epochs(" in line or "windlass.steps(" in line:
        remedy = "iterate over it directly, after you have created the model and its optimizer"
        return refused(problem, hint=f"{remedy}; see {place}: `{line}`")
    if " in range(" in line and "," not in line.partition("range(")[2]:
        change = f"change {place} from `{line}` to `{line.replace('range(', 'windlass.epochs(', 1)}`"
    else:
        change = "write the loop over the rounds as `for epoch in windlass.epochs(count):`"
        change += f", in place of or around {place}: `{line}`" if line else ""
    return refused(
        problem,
        hint=f"import windlass, and {change}; each iteration is then a round, so if the script clips its "
        "update, every iteration must do that",
    )


def check_outermost(is_in_own_loop: bool) -> None:
    """Raises `Refused` if a site repeats its loop or its trainer, since any code after that is too late."""
    if (found := loop_around_rounds(is_in_own_loop)) is None:
        return
    inner = "windlass.epochs() or windlass.steps()" if is_in_own_loop else "a trainer"
    remedy = (
        "make that the loop over windlass.epochs(), and use range() for the inner one"
        if is_in_own_loop
        else "train once with all epochs, and do any clipping in a callback at the end of each epoch"
    )
    raise refused(
        f"the script runs {inner} within another loop, but a site would send its updates before the rest of "
        "that loop's body has run",
        hint=f"see {found[0]}: `{found[1]}`; {remedy}",
    )


def missing_end(link: Launcher) -> Refused:
    """Returns the error for a loop's body that has not passed its final arrays."""
    return refused(
        f"{_subject(link)} sends the arrays that the body of its loop ends with, but the script has not "
        "passed those to end_round()",
        hint="clip the arrays first if you need to, and make `arrays = run.end_round(arrays)` the last line "
        "of the loop's body; in JAX, `params = share.end_round(params)`",
    )


def _long_round_cause(link: Launcher) -> str:
    if link.takes_local_steps:
        return "`--sync-every`"
    return "`--local-epochs`" if link.local_epochs > 1 else "windlass.steps()"


def long_round(link: Launcher) -> Refused:
    """Returns the error for a round that would go on after the script has ended an iteration."""
    return refused(
        f"with {_long_round_cause(link)}, this site's update would add up several iterations of its loop, "
        "but the script has not allowed that",
        hint="if the script does not limit the change of each iteration, call "
        "windlass.declare(long_rounds=True) before it trains; otherwise take all steps of a round in one "
        "iteration of windlass.epochs()",
    )


def edit_within_round(link: Launcher) -> Refused:
    """Returns the error for an edit, such as clipping, that covers only a part of a round."""
    return refused(
        f"the script edits its parameters at the end of an iteration, but with {_long_round_cause(link)}, an "
        "update consists of several iterations, so it could exceed a limit that the edit sets",
        hint="take all steps of a round in one iteration of windlass.epochs()",
    )


def in_flight(link: Launcher) -> Refused:
    """Returns the error for a run that would change the model in the middle of a round."""
    return refused(
        f"{_subject(link)} begins each round with the global model, which `--in-flight 2` would delay",
        hint="use a run without that flag",
    )
