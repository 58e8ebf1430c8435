//! Adds client-level differential privacy to a plan.

use windlass_common::plan::{ClientPrivacy, ClientWeighting, Mode, Plan, UpdateRule};
use windlass_common::privacy::noise_for;
use windlass_common::records::PrivacySpent;
use windlass_process::{Failure, Outcome, remark_once};

use super::model_spec::ModelSpec;
use crate::args::{Flag, Given, PrivacyFlags};

/// Applies the flags to a plan that has its clients and its cohort. Without `--dp-noise`, the noise is a placeholder
/// until [`complete`] has run.
pub(super) fn draft(flags: PrivacyFlags, given: &Given, plan: &mut Plan) -> Outcome<()> {
    let (Mode::Fedavg(fedavg), false) = (&mut plan.mode, flags == PrivacyFlags::default()) else {
        return Ok(());
    };
    let Some(clip) = flags.dp_clip.filter(|_| flags.dp_epsilon.or(flags.dp_noise).is_some()) else {
        return Err(Failure::usage(
            "differential privacy requires `--dp-clip`, and `--dp-epsilon` or `--dp-noise`",
        )
        .with_hint("for example, pass `--dp-clip 0.3 --dp-epsilon 8`"));
    };
    let privacy = ClientPrivacy {
        clip,
        noise: flags.dp_noise.unwrap_or(1.0),
        sampling_rate: f64::from(fedavg.cohort) / f64::from(plan.clients.count),
        population: plan.study.map_or(plan.clients.count, |_| plan.cluster.workers),
        delta: flags.delta(),
        epsilon_max: flags.dp_epsilon,
    };
    if !given.has(Flag::ClientWeighting) {
        fedavg.weights = ClientWeighting::Uniform;
    }
    if privacy.is_sampled() && !given.has(Flag::Quorum) {
        fedavg.quorum = fedavg.cohort;
    }
    plan.aggregator.privacy = Some(privacy);
    Ok(())
}

/// Finds the noise for a checked plan that has its model and its rounds.
pub(super) fn complete(flags: PrivacyFlags, script: Option<&ModelSpec>, plan: &mut Plan) -> Outcome<()> {
    let Some(mut privacy) = plan.aggregator.privacy else { return Ok(()) };
    // Only a Flower app declares a cohort. Its strategy would learn the sample, and expects replies in every round.
    if privacy.is_sampled() && script.is_some_and(|script| script.cohort.is_some()) {
        return Err(Failure::usage("`--dp-clip` selects every client of a Flower app")
            .with_hint("use `--fraction 1`"));
    }
    if let (Some(epsilon), None) = (flags.dp_epsilon, flags.dp_noise) {
        let rounds = planned_rounds(plan).ok_or_else(|| {
            Failure::usage(
                "`--dp-epsilon` cannot choose the noise, because only the script knows the number of rounds",
            )
            .with_hint("add `--rounds`, or add `--dp-noise` to train until the budget is spent")
        })?;
        privacy.noise =
            noise_for(epsilon, privacy.delta, privacy.sampling_rate, rounds).ok_or_else(|| {
                Failure::usage(format!("no amount of noise gives {rounds} rounds an ε of {epsilon}"))
                    .with_hint("raise `--dp-epsilon`")
            })?;
    }
    if !privacy.allows(1) {
        let spent = PrivacySpent::after(1, &privacy);
        return Err(Failure::usage(format!("a single round would exceed `--dp-epsilon`, with {spent}"))
            .with_hint("raise it or `--dp-noise`"));
    }
    if privacy.delta * f64::from(privacy.population) >= 1.0 {
        remark_once(
            "warning: δ is at least 1 / clients, which allows some clients to be exposed [large-delta]\n\
             hint: lower `--dp-delta`",
        );
    }
    plan.aggregator.privacy = Some(privacy);
    script.into_iter().for_each(|script| fix_frozen_parameters(script, plan));
    Ok(())
}

/// Checks that a resumed run can afford the rounds that it has been extended by.
pub(crate) fn check_extension(before: &Plan, plan: &Plan) -> Outcome<()> {
    let rounds = planned_rounds(plan).filter(|&rounds| Some(rounds) > planned_rounds(before));
    match plan.aggregator.privacy.zip(rounds) {
        Some((privacy, rounds)) if !privacy.allows(rounds) => {
            let spent = PrivacySpent::after(rounds, &privacy);
            Err(Failure::usage(format!(
                "{rounds} rounds would exceed the run's `--dp-epsilon`, with at least {spent}"
            ))
            .with_hint("to leave room for extensions, start a run with `--dp-noise`"))
        }
        _ => Ok(()),
    }
}

fn planned_rounds(plan: &Plan) -> Option<u64> {
    plan.study_rounds().or_else(|| (!plan.is_open()).then(|| plan.goal().total()))
}

/// Takes frozen parameters away from the server's optimizer, so that they get no noise.
fn fix_frozen_parameters(script: &ModelSpec, plan: &mut Plan) {
    let model = &mut plan.model;
    for (index, variable) in model.variables.iter().enumerate() {
        if script.frozen.contains(&variable.name) {
            model
                .updates
                .resize(model.variables.len(), UpdateRule::Optimizer { rate: 1.0, weight_decay: None });
            model.updates[index] = UpdateRule::Change;
        }
    }
}
