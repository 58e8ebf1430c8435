//! Computes the expected parameters after a sequence of steps or rounds with known cohorts.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::plan::{ClientWeighting, Mode, Plan};

use super::{OracleModel, weighted_mean};
use crate::problem::{Problem, train};

/// Trains one step or round per cohort in a single process, and returns the final parameters. A round with an
/// empty cohort leaves the model unchanged but still counts as a round.
///
/// # Panics
/// Panics if the mode has no global steps or rounds, that is, if it is neither sync nor fedavg.
pub fn train_cohorts(plan: &Plan, problem: &dyn Problem, cohorts: &[Vec<(WorkerId, ClientId)>]) -> Vec<f32> {
    let mut model = OracleModel::from_plan(plan);
    let mut applied = 0_u64;
    for (number, cohort) in (0_u64..).zip(cohorts) {
        let step = Step(number);
        let compute_push = |&(worker, client): &(WorkerId, ClientId)| -> (u32, Vec<f32>) {
            match &plan.mode {
                Mode::Sync { .. } => {
                    let mut gradient = vec![0.0; model.parameters.len()];
                    problem.gradient(worker, step, &model.parameters, &mut gradient);
                    (problem.examples(worker, step), gradient)
                }
                Mode::Fedavg(fedavg) => {
                    let learning_rate = fedavg.local.rate as f32;
                    let weight = match fedavg.weights {
                        ClientWeighting::Examples => problem.client(client).examples,
                        ClientWeighting::Uniform => 1,
                    };
                    (weight, train(problem, client, step, learning_rate, &model.parameters).pseudo_gradient)
                }
                other => panic!("{other} has no global steps or rounds"),
            }
        };
        let pushes: Vec<(u32, Vec<f32>)> = cohort.iter().map(compute_push).collect();
        if pushes.is_empty() {
            continue;
        }
        let weighted: Vec<(u32, &[f32])> = pushes.iter().map(|(w, push)| (*w, push.as_slice())).collect();
        let learning_rate = match &plan.mode {
            Mode::Fedavg(fedavg) => plan.schedule.rate(number, fedavg.rounds),
            _ => plan.schedule.rate(applied, plan.examples_target().0),
        };
        model.step(&weighted_mean(&weighted), learning_rate);
        applied += pushes.iter().map(|(examples, _)| u64::from(*examples)).sum::<u64>();
    }
    model.parameters
}
