//! Works out what a rollback to a checkpoint loses, and where evaluation continues after it.

use windlass_common::ids::{Examples, Step};
use windlass_common::plan::{Cadence, Mode, Plan};
use windlass_common::records::Evaluation;
use windlass_common::wire::Status;

use crate::ui::format::pluralize;

/// What a rollback means for a script that has opened a process group.
pub(super) const PROCESS_GROUP_MESSAGE: &str =
    "all workers start again, and the script's own checkpoint decides where training continues";

/// Whether the run has rolled back since the status `before`, or has resumed from an earlier launch.
pub(super) fn has_happened(before: Option<&Status>, now: &Status) -> bool {
    now.checkpoints.lineage > before.map(|status| status.checkpoints.lineage).unwrap_or_default()
}

/// Whether the run has a checkpoint to return to, or will have one. `last` is its latest status.
pub(crate) fn can_roll_back(plan: &Plan, last: Option<&Status>) -> bool {
    let has_checkpoint = last.is_some_and(|status| status.checkpoints.newest.is_some());
    // A run that restarts together can always return to its beginning.
    plan.checkpoints.every != Cadence::Never || has_checkpoint || plan.restarts_together()
}

/// Whether a script takes the steps again that a rollback has undone. It does if it is restarted too, or if the
/// servers tell it which clients to train.
pub(super) fn scripts_repeat_lost_steps(plan: &Plan) -> bool {
    plan.restarts_together() || plan.training.share.is_none() && matches!(plan.mode, Mode::Fedavg(_))
}

/// Says where the run resumes and how much it has lost.
pub(super) fn message(before: Option<&Status>, now: &Status) -> String {
    if now.checkpoints.is_kept {
        return "resuming from the standbys; no completed step is lost".into();
    }
    let resuming = match now.checkpoints.newest {
        Some(checkpoint) => format!("resuming from checkpoint {}", checkpoint.number),
        None => "restarting from the beginning".to_owned(),
    };
    let unit = if now.rounds_target > 0 { "round" } else { "step" };
    let done = |status: &Status| if now.rounds_target > 0 { status.rounds } else { status.steps };
    let amount = |count: u64, examples: u64| {
        format!("{} ({})", pluralize(count, unit), pluralize(examples, "example"))
    };
    match before {
        Some(before) => {
            let lost = amount(
                done(before).saturating_sub(done(now)),
                before.examples.0.saturating_sub(now.examples.0),
            );
            format!("{resuming}; lost {lost}")
        }
        None if done(now) == 0 => resuming,
        None => format!("{resuming}, after {}", amount(done(now), now.examples.0)),
    }
}

/// Removes the evaluations of steps that will be computed again, so that the list stays in order.
pub(super) fn discard_evaluations(evaluations: &mut Vec<Evaluation>, now: &Status) {
    evaluations.retain(|evaluation| evaluation.examples < now.examples.0);
}

/// The next evaluation point. If only the final model is evaluated, point 0 (the initial model) is skipped.
pub(super) fn next_evaluation_point(
    plan: &Plan,
    evaluations: &[Evaluation],
    now: &Status,
    has_rolled_back: bool,
) -> u64 {
    let point = |position| plan.training.evaluation_point(position);
    if plan.training.evaluate_every > plan.goal().total() || !plan.has_snapshots() {
        return 1;
    }
    if has_rolled_back {
        // Shards offer the restored parameters as the last point that these have passed.
        return point(plan.goal().position(Step(now.rounds), now.examples));
    }
    let position =
        |last: &Evaluation| plan.goal().position(Step(last.step.unwrap_or(0)), Examples(last.examples));
    evaluations.last().map_or(0, |last| point(position(last)) + 1)
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::Lineage;

    use super::*;
    use crate::testing::{kept, plan_of_model, status};

    fn rolled_back(examples: u64, checkpoint: Option<u64>) -> Status {
        let mut status = status(examples, 100_000);
        status.checkpoints.lineage = Lineage(1);
        status.checkpoints.newest = checkpoint.map(|number| kept(number, examples));
        status
    }

    #[test]
    fn the_message_says_what_is_lost() {
        let (before, after) = (status(120_000, 200_000), rolled_back(76_800, Some(3)));
        assert!(has_happened(Some(&before), &after));
        assert!(!has_happened(Some(&before), &before) && !has_happened(None, &before));
        assert!(!has_happened(Some(&rolled_back(1, None)), &after));
        assert_eq!(
            message(Some(&before), &after),
            "resuming from checkpoint 3; lost 432 steps (43,200 examples)"
        );
        assert_eq!(message(None, &after), "resuming from checkpoint 3, after 768 steps (76,800 examples)");
        let in_rounds = Status { rounds: 5, rounds_target: 10, ..after };
        assert_eq!(message(None, &in_rounds), "resuming from checkpoint 3, after 5 rounds (76,800 examples)");
        let mut after = rolled_back(0, None);
        assert_eq!(
            message(Some(&before), &after),
            "restarting from the beginning; lost 1,200 steps (120,000 examples)"
        );
        assert_eq!(message(None, &after), "restarting from the beginning");
        after.checkpoints.is_kept = true;
        assert_eq!(message(Some(&before), &after), "resuming from the standbys; no completed step is lost");
    }

    #[test]
    fn evaluation_continues_where_the_run_does() {
        let mut plan = plan_of_model("softmax", 1, 1);
        plan.training.evaluate_every = 600;
        let at = |examples| Evaluation::new(&plan, examples, examples / 64, Default::default());
        let mut evaluations: Vec<Evaluation> = [0, 640, 1_216, 1_800].map(at).into();
        let now = rolled_back(1_216, Some(1));
        assert_eq!(next_evaluation_point(&plan, &evaluations, &now, false), 4);
        discard_evaluations(&mut evaluations, &now);
        assert_eq!(evaluations.iter().map(|e| e.examples).collect::<Vec<_>>(), [0, 640]);
        assert_eq!(
            next_evaluation_point(&plan, &evaluations, &now, true),
            2,
            "the checkpoint is evaluated again"
        );
        discard_evaluations(&mut evaluations, &rolled_back(0, None));
        assert!(evaluations.is_empty());
        assert_eq!(next_evaluation_point(&plan, &evaluations, &rolled_back(0, None), true), 0);
        assert_eq!(next_evaluation_point(&plan, &evaluations, &now, false), 0);
        let total = plan.goal().total();
        for (every, first) in [(total, 0), (total + 1, 1)] {
            plan.training.evaluate_every = every;
            assert_eq!(next_evaluation_point(&plan, &[], &now, false), first, "every {every} of {total}");
        }
    }
}
